"""data/prepare/quoting.py: the quotes of a TSV table are text or enclose cells, wherever the first one stands."""

import io

import pytest

from data.prepare.records import read_table

pytestmark = pytest.mark.extended

HEADER = "id\ttext\n"
PLAIN = ["A river."] * 50


def write(cells):
    return HEADER + "".join(f"1\t{cell}\n" for cell in cells)


def read(cells):
    """Return the text of each row, or None if it is refused. The head of the file shows no quote."""
    found = read_table(io.StringIO(write(cells)), "text", head=HEADER)
    return [None if isinstance(content, Exception) else content for _, content in found]


@pytest.mark.parametrize(
    "cells",
    [
        ['"No," said the cook.'],
        ['"It is never closed.', *PLAIN],
        ['"It begins here', "and more", 'and "ends" here'],
        ['"Yes."', *PLAIN, '"No," said the cook.', '"Yes."'],
        ['"Yes."', *PLAIN, 'a "b" c'],
        ['"a ""b"""', 'a "b" c', '"No," said the cook.'],
        ['"No," said the cook.'] * 200 + ['"Yes."'],
    ],
)
def test_table_without_quoting_is_read_whole(cells):
    assert read(PLAIN + cells) == PLAIN + cells


@pytest.mark.parametrize(
    ("cells", "texts"),
    [
        (['"Yes."'], ["Yes."]),
        (['"a ""b"""'] * 200 + ['"Yes."'], ['a "b"'] * 200 + ["Yes."]),
        (['a "b" c', 'a "b" c', '"a\nb"'], ['a "b" c', 'a "b" c', "a\nb"]),
        (['a "b" c', 'a "b" c', '"a\tb"'], ['a "b" c', 'a "b" c', "a\tb"]),
    ],
)
def test_quotes_that_enclose_cells_are_removed(cells, texts):
    assert read(PLAIN + cells) == PLAIN + texts


@pytest.mark.parametrize("damaged", ['"a "b" c"', '"It is cut off'])
@pytest.mark.parametrize("sound", [['"a ""b"""'], ['"a\nb"'], ['"a, b"'] * 20])
def test_damaged_row_of_a_quoted_table_is_refused(sound, damaged):
    assert read([*PLAIN, *sound, damaged]) == [*read(PLAIN + sound), None]
    assert None in read([*PLAIN, damaged, "A river.", *sound, *sound, *sound])


def test_rows_in_front_of_corrupt_data_are_read():
    def read_until_corrupt():
        yield from io.StringIO(write([*PLAIN, '"Yes."', "A mill."]))
        raise EOFError

    texts = []
    with pytest.raises(EOFError):
        texts.extend(text for _, text in read_table(read_until_corrupt(), "text", head=HEADER))
    assert texts == [*PLAIN, "Yes.", "A mill."]
