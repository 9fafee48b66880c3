"""decent/files/lines.py: two nodes that write one file."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.files.atomic import LINES, flush
from decent.files.lines import LineFile
from tests.support.faults.reads import NthRead, failing_reads

pytestmark = pytest.mark.extended


@given(st.lists(st.tuples(st.permutations([0, 1]), st.booleans()), min_size=1, max_size=8))
def test_twins_leave_each_line_once_although_uploads_are_lost(tmp_path_factory, rounds):
    path = tmp_path_factory.mktemp("twins") / "records"
    path.write_text("earlier\n")
    twins = [LineFile(path, has_other_writers=True) for _ in range(2)]

    for number, (order, stale_copy_arrives) in enumerate(rounds):
        if stale_copy_arrives:
            path.write_text("earlier\n")
        for node in order:
            twins[node].append(f"{number} from {'a' if node else 'the other'} node")
            flush(LINES)

    assert [line.split()[0] for line in path.read_text().splitlines()] == ["earlier", *map(str, range(len(rounds)))]


@pytest.mark.parametrize("n", range(4))
def test_twin_keeps_the_earlier_lines_although_a_read_fails(tmp_path, n):
    path = tmp_path / "records"
    path.write_text("earlier\n")
    fault = NthRead(n, path)
    with failing_reads(fault):
        LineFile(path, has_other_writers=True).append("ours")
        flush(LINES)

    assert fault.struck
    assert path.read_text() == "earlier\nours\n"


def test_single_writer_keeps_the_lines_of_others(tmp_path):
    path = tmp_path / "log"
    file = LineFile(path)
    path.write_text("a note\n")
    file.append("ours")
    flush(LINES)
    assert path.read_text() == "a note\nours\n"
