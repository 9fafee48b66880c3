"""scripts/common/markdown_table.py"""

import pytest

from scripts.common.markdown_table import markdown

pytestmark = pytest.mark.extended


def test_bar_in_a_cell_or_a_heading_starts_no_column():
    assert markdown([{"run": "a|b", "|x|": 1}]).splitlines() == [
        r"| run  | \|x\| |",
        r"| ---- | ----: |",
        r"| a\|b |     1 |",
    ]
