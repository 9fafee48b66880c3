"""decent/files/terminal.py: no text can control the terminal or forge a line, and ordinary text is unchanged."""

import unicodedata

from hypothesis import given
from hypothesis import strategies as st

from decent.files.terminal import printable


@given(st.text(st.characters(max_codepoint=255) | st.sampled_from("\u2028\u2029\udcff")))
def test_result_is_one_line_without_control_characters(text):
    result = printable(text)
    assert not {unicodedata.category(character) for character in result} & {"Cc", "Cs", "Zl", "Zp"}


def test_only_control_characters_change():
    ordinary = "C:\\naïve \u65e5\u672c\u3000\U0001f469\u200d\U0001f467"
    assert printable(ordinary) == ordinary
    assert printable("a\x1b[2J\r\n\u202e", keep="\n") == "a\\x1b[2J\\r\n\\u202e"
