"""Sanitizing of tool output for storage: size, depth, numbers and text."""

import json
from typing import Any

import pytest

from runlane.core.json_values import MAX_ITEMS, MAX_STRING_BYTES, MAX_TOTAL_BYTES, clean_text, sanitize_json
from runlane_sdk._values.json_limits import MAX_DEPTH


def test_nul_and_lone_surrogates_become_replacement_characters() -> None:
    assert sanitize_json({"a\x00": "b\ud800\udc00c\x00"}) == {"a\ufffd": "b\ufffd\ufffdc\ufffd"}


@pytest.mark.parametrize("number", [float("nan"), float("inf"), float("-inf")])
def test_non_finite_numbers_become_null(number: float) -> None:
    assert sanitize_json([number]) == [None]


def test_integers_beyond_64_bit_become_text() -> None:
    assert sanitize_json([2**63 - 1, -(2**63), 2**63, -(2**63) - 1]) == [
        2**63 - 1,
        -(2**63),
        "9223372036854775808",
        "-9223372036854775809",
    ]


def test_an_integer_too_long_to_print_does_not_raise() -> None:
    assert sanitize_json(10**100_000) == "integer of 332193 bits"


def test_deep_nesting_is_truncated_without_recursion_error() -> None:
    value: Any = 1
    for _ in range(100_000):
        value = [value]

    cut = json.dumps(sanitize_json(value))

    assert cut == "[" * MAX_DEPTH + "null" + "]" * MAX_DEPTH


def test_long_strings_are_truncated_at_a_character_boundary() -> None:
    text = sanitize_json("é" * MAX_STRING_BYTES)

    assert isinstance(text, str)
    assert len(text.encode()) == MAX_STRING_BYTES
    assert set(text) == {"é"}


def test_long_lists_and_objects_are_truncated() -> None:
    assert sanitize_json([0] * (MAX_ITEMS + 1)) == [0] * MAX_ITEMS
    many = sanitize_json({str(n): n for n in range(MAX_ITEMS + 1)})
    assert isinstance(many, dict)
    assert len(many) == MAX_ITEMS


def test_total_size_is_limited() -> None:
    value = sanitize_json([["x" * 60_000] * 100] * 100)

    assert len(json.dumps(value)) < MAX_TOTAL_BYTES * 1.01


def test_non_json_values_become_null() -> None:
    assert sanitize_json([b"x", {1}, object(), (1, 2)]) == [None, None, None, [1, 2]]


def test_clean_text_keeps_ordinary_text() -> None:
    assert clean_text("plain — text", 100) == "plain — text"
    assert clean_text("日本", 4) == "日"
