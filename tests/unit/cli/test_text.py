"""Formatting of untrusted text and timestamps for the terminal."""

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.cli.output import Column, escape_controls, format_age, print_fields, print_rows


def test_plain_text_is_left_alone() -> None:
    assert escape_controls("Ünïcode [bold] 200 ✓") == "Ünïcode [bold] 200 ✓"


def test_none_is_shown_as_a_dash() -> None:
    assert escape_controls(None) == "-"


def test_control_characters_are_shown_by_name() -> None:
    assert escape_controls("\x1b]52;c;aGk=\x07") == "⟦ESC⟧]52;c;aGk=⟦BEL⟧"
    assert escape_controls("a\rb\nc\td\0") == "a⟦CR⟧b⟦LF⟧c⟦TAB⟧d⟦NUL⟧"


def test_invisible_characters_are_shown_by_code_point() -> None:
    assert escape_controls("a\u202eb\u200bc\x9b") == "a⟦U+202E⟧b⟦U+200B⟧c⟦U+009B⟧"
    assert escape_controls("\ud800") == "⟦U+D800⟧"


def test_field_keeps_its_lines_but_cannot_forge_another(capsys: pytest.CaptureFixture[str]) -> None:
    print_fields([("ERROR", "Boom\r\n\tat f\nSTATUS  done\r\x1b[1A\x85\n"), ("STATUS", None)])

    assert capsys.readouterr().out.splitlines() == [
        "ERROR   Boom",
        "            at f",
        "        STATUS  done⟦CR⟧⟦ESC⟧[1A⟦U+0085⟧",
        "STATUS  -",
    ]


def test_table_row_stays_on_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    print_rows([{"e": "a\r\nb\tc"}], [Column("ALL", "e"), Column("FIRST", "e", first_line_only=True)])

    assert capsys.readouterr().out == "ALL\tFIRST\na b⟦TAB⟧c\ta\n"


@given(st.text())
def test_escaped_text_is_printable(text: str) -> None:
    shown = escape_controls(text)

    assert shown.isprintable() or any(character.isspace() for character in shown)
    assert not any(ord(character) < 32 or 0x7F <= ord(character) < 0xA0 for character in shown)
    shown.encode()


@pytest.mark.parametrize(
    ("moment", "expected"),
    [
        ("2026-11-30T09:59:48Z", "12 s ago"),
        ("2026-11-30T09:57:00.5+00:00", "2 min ago"),
        ("2026-11-30T07:00:00+00:00", "3 h ago"),
    ],
)
def test_recent_time_is_shown_as_an_age(moment: str, expected: str) -> None:
    assert format_age(moment, datetime(2026, 11, 30, 10, tzinfo=UTC)) == expected


def test_old_or_future_time_is_shown_as_a_date() -> None:
    now = datetime(2026, 11, 30, 10, tzinfo=UTC)

    assert format_age("2026-11-02T10:00:00Z", now).startswith("2026-11-02")
    assert format_age("2026-12-05T10:00:00Z", now).startswith("2026-12-05")
