"""decent/files/terminal.py: no text can control the terminal or forge a line, and ordinary text is unchanged."""

import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.files.terminal import print_traceback, printable, without_secrets


@given(st.text(st.characters(max_codepoint=255) | st.sampled_from("\u2028\u2029\udcff")))
def test_result_is_one_line_without_control_characters(text):
    result = printable(text)
    assert not {unicodedata.category(character) for character in result} & {"Cc", "Cs", "Zl", "Zp"}


def test_only_control_characters_change():
    ordinary = "C:\\naïve \u65e5\u672c\u3000\U0001f469\u200d\U0001f467"
    assert printable(ordinary) == ordinary
    assert printable("a\x1b[2J\r\n\u202e", keep="\n") == "a\\x1b[2J\\r\n\\u202e"


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://user:p@ss@host:8/a", "https://host:8/a"),
        ("https://token@host/a?signature=1", "https://host/a"),
        ("https://host?mail=a@b&signature=1", "https://host"),
        ("s3://id:secret@bucket/a", "s3://bucket/a"),
        ("hf://datasets/owner/name@revision/a", "hf://datasets/owner/name@revision/a"),
    ],
)
def test_urls_lose_their_secrets(url, shown, capsys):
    assert without_secrets(f"cannot reach '{url}' as me@host") == f"cannot reach '{shown}' as me@host"

    print_traceback(OSError(url))
    assert capsys.readouterr().err == f"OSError: {shown}\n"
