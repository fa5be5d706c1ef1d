from typing import Any

import pytest

from runlane_sdk._values.text import shorten


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("abcde", {}, "abcde"),
        ("abcdef", {}, "abcd…"),
        ("abcdef", {"marker": "..."}, "ab..."),
        ("abcde", {"count_marker": False}, "abcde"),
        ("abcdef", {"count_marker": False}, "abcde…"),
    ],
)
def test_only_text_over_the_limit_is_cut_and_marked(
    text: str, options: dict[str, Any], expected: str
) -> None:
    assert shorten(text, 5, **options) == expected
