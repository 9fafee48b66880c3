"""Tell whether the quotes in a TSV table enclose cells, as in CSV, or are ordinary text, as most programs write them.

Nothing in a table declares this, and its first quote may stand anywhere. A row with a lone quote is evidence of no
quoting, or else of damage. So it is weighed against the rows whose quotes are as CSV has them.
"""

import csv
import itertools
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator

from data.prepare.headers import Row

# A quote in the middle of a cell. A program that quotes its cells would have doubled it.
LONE_QUOTE = re.compile(r'(?<=[^\t\r\n"])"(?=[^\t\r\n"])')

# The evidence of one row for quoting.
_LONE = -10
_ENCLOSED = 1  # Ordinary text also has whole cells in quotes, such as "Yes."
_DOUBLED = 10
_DECISIVE = 1000  # At this sum, the remaining rows are not examined.

_MAX_SPOOL_BYTES_IN_MEMORY = 2**20


def with_quoting(lines: Iterator[str], header: Row) -> Iterator[str]:
    """Yield the lines below a header as CSV's rules read them: if the table has no quoting, it is added."""
    for first_line in lines:
        if '"' in first_line:
            break
        yield first_line
    else:
        return

    # A file in an archive cannot be read twice, so the lines wait in a spool until the quoting is known.
    with tempfile.SpooledTemporaryFile(
        _MAX_SPOOL_BYTES_IN_MEMORY, "w+", encoding="utf-8", errors="surrogatepass", newline=""
    ) as spool:
        try:
            is_quoted = _is_quoted(_record(itertools.chain([first_line], lines), spool.write), header)
        except Exception:  # --skip-bad keeps the rows in front of corrupt data.
            spool.seek(0)
            yield from spool
            raise

        spool.seek(0)
        for line in itertools.chain(spool, lines):
            yield line if is_quoted else _add_quoting(line, header)


def _record(lines: Iterable[str], store: Callable[[str], object]) -> Iterator[str]:
    for line in lines:
        store(line)
        yield line


def _is_quoted(lines: Iterator[str], header: Row) -> bool:
    """Return whether a table is to be read with quoting. Consume only as many lines as that takes."""
    n_tabs = len(header.names) - 1
    row_lines: list[str] = []
    rows = csv.reader(_record(lines, row_lines.append), delimiter="\t", skipinitialspace=header.has_spaces, strict=True)

    evidence = 0
    while abs(evidence) < _DECISIVE:
        row_lines.clear()
        try:
            cells = next(rows)
        except StopIteration:
            break
        except csv.Error:
            cells = None

        text = "".join(row_lines)
        if '"' not in text:
            continue

        # A cell with a tab or a line break needs its quotes, even if they are damaged.
        spans_delimiters = len(row_lines) > 1 or text.count("\t") > n_tabs
        if spans_delimiters and any(line.count("\t") != n_tabs for line in row_lines if line.strip()):
            return True

        if cells is None or LONE_QUOTE.search(text):
            evidence += _LONE
        elif text.count('"') > "".join(cells).count('"'):
            evidence += _DOUBLED if '"' in "".join(cells) else _ENCLOSED
    return evidence >= 0


def _add_quoting(line: str, header: Row) -> str:
    if '"' not in line:
        return line

    cells = line.rstrip("\r\n").replace('"', '""').split("\t")
    if header.has_spaces:
        cells = [cell.lstrip(" ") for cell in cells]
    return "\t".join(f'"{cell}"' for cell in cells) + "\n"
