"""Any tool output becomes a storable record or is counted as malformed."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.core.json_values import sanitize_json
from runlane.scanning.tools import RECORD_PARSERS, Category, MalformedRecord, parse_records
from runlane.scanning.tools.urls import MalformedUrl, parse_url
from runlane_sdk._values.json_limits import MAX_DEPTH

pytestmark = pytest.mark.slow

SCALARS = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.integers(min_value=10**4_000, max_value=10**5_000)
    | st.floats(allow_nan=True, allow_infinity=True)
    | st.text()
    | st.text(alphabet=st.characters(categories=["Cs", "Cc", "Lu"]))
    | st.sampled_from(
        ["http://a.test/", "127.0.0.1", "a.test", "tcp", "high", "link", "2020-01-01", "f" * 64]
    )
)
FIELD_NAMES = (
    *(
        "name",
        "records",
        "A",
        "port",
        "protocol",
        "address",
        "banner",
        "tls",
        "url",
        "status",
        "title",
        "headers",
    ),
    *("redirects", "technologies", "depth", "found_in", "check", "severity", "evidence", "references", "cwe"),
    *("not_after", "san", "body_sha256", "final_url", "version"),
)
KEYS = st.text() | st.sampled_from(FIELD_NAMES)
ANY_JSON = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner), max_leaves=30)


def nesting_depth(value: Any) -> int:
    if isinstance(value, dict):
        return 1 + max(map(nesting_depth, value.values()), default=0)
    if isinstance(value, list):
        return 1 + max(map(nesting_depth, value), default=0)
    return 0


@given(ANY_JSON)
def test_sanitizing_is_idempotent_and_gives_storable_json(value: Any) -> None:
    cleaned = sanitize_json(value)

    text = json.dumps(cleaned, allow_nan=False, ensure_ascii=False)
    assert "\x00" not in text.encode("utf-8").decode()
    assert json.loads(text) == cleaned
    assert nesting_depth(cleaned) <= MAX_DEPTH
    assert sanitize_json(cleaned) == cleaned


@given(ANY_JSON)
def test_every_parser_returns_a_record_or_raises_malformed_record(value: Any) -> None:
    for category in Category:
        try:
            first = RECORD_PARSERS[category](value)
        except MalformedRecord:
            continue
        assert RECORD_PARSERS[category](value) == first, category


@given(category=st.sampled_from(Category), values=st.lists(ANY_JSON, max_size=10))
def test_every_raw_record_is_either_kept_or_counted(category: Category, values: list[Any]) -> None:
    parsed = parse_records(category, values)

    assert len(parsed.records) + sum(parsed.reasons.values()) == len(values)
    assert len(parsed.reasons) <= min(sum(parsed.reasons.values()), 11)


PARTS = st.text(alphabet=st.characters(exclude_categories=["Cs"]), max_size=20)


@given(path=PARTS, query=PARTS, port=st.integers(0, 70_000) | st.none())
def test_url_normalization_is_idempotent(path: str, query: str, port: int | None) -> None:
    authority = "a.test" if port is None else f"a.test:{port}"
    try:
        once = str(parse_url(f"http://{authority}/{path}?{query}"))
    except MalformedUrl:
        return
    assert str(parse_url(once)) == once
    assert once.isascii()
