"""Parsing and encoding of the probe line protocol."""

import json

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools.outcomes import COVERAGE_DROPPED, MAX_COVERAGE_BYTES, JobReason
from runlane.scanning.worker.lines import (
    MAX_ERROR_CHARS,
    DoneLine,
    InvalidLine,
    RecordLine,
    TickLine,
    encode_cancel,
    encode_jobs,
    parse_line,
)


def done(**fields: object) -> bytes:
    return orjson.dumps({"job": "a", "done": fields})


def test_record_is_kept_as_json_text() -> None:
    assert parse_line(b'{"job": "a", "record": {"port": 80}}') == RecordLine("a", b'{"port":80}')


def test_tick_is_parsed() -> None:
    assert parse_line(b'{"tick": 3}') == TickLine()


@pytest.mark.parametrize(
    ("reported", "outcome"),
    [
        ("completed", Outcome.COMPLETED),
        ("failed", Outcome.TOOL_FAILED),
        ("fatal", Outcome.FATAL),
        ("cancelled", None),
    ],
)
def test_probe_outcome_maps_to_attempt_outcome(reported: str, outcome: Outcome | None) -> None:
    line = parse_line(
        done(outcome=reported, error=None, complete=True, reachable=True, coverage={"ports": "80"})
    )

    assert line == DoneLine("a", outcome, None, complete=True, reachable=True, coverage={"ports": "80"})


def test_unknown_outcome_is_a_tool_failure() -> None:
    line = parse_line(done(outcome="sideways"))

    assert isinstance(line, DoneLine)
    assert line.outcome is Outcome.TOOL_FAILED


def test_oversized_coverage_is_dropped_and_the_result_is_not_complete() -> None:
    line = parse_line(done(outcome="completed", complete=True, coverage={"x": "y" * MAX_COVERAGE_BYTES}))

    assert isinstance(line, DoneLine)
    assert (line.complete, line.coverage) == (False, {})
    assert (line.reason, line.error) == (JobReason.INCOMPLETE, COVERAGE_DROPPED)


def test_long_error_is_truncated() -> None:
    line = parse_line(done(outcome="failed", error="e" * 10_000))

    assert isinstance(line, DoneLine)
    assert line.error == "e" * MAX_ERROR_CHARS


@given(st.binary() | st.recursive(st.none() | st.text() | st.integers(), st.lists).map(repr).map(str.encode))
def test_any_bytes_are_read_without_an_error(line: bytes) -> None:
    assert parse_line(line) is not None


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.text(st.characters(codec="utf-8")),
    lambda inner: (
        st.lists(inner) | st.dictionaries(st.sampled_from(["outcome", "error", "coverage", "x"]), inner)
    ),
)


@given(st.sampled_from(["record", "done", "tick"]), JSON)
def test_any_json_under_a_known_key_parses_without_error(key: str, value: object) -> None:
    assert parse_line(json.dumps({"job": "a", key: value}).encode()) is not None


@given(JSON)
def test_non_object_line_is_invalid(value: object) -> None:
    assert parse_line(json.dumps([value]).encode()) == InvalidLine()


def test_deeply_nested_values_are_dropped() -> None:
    deep = b'{"a":' * 900 + b"{}" + b"}" * 900

    assert parse_line(b'{"job":"a","record":%b}' % deep) == InvalidLine()
    reported = parse_line(b'{"job":"a","done":{"outcome":"completed","complete":true,"coverage":%b}}' % deep)
    assert reported == DoneLine("a", Outcome.COMPLETED, COVERAGE_DROPPED, reason=JobReason.INCOMPLETE)


def test_job_line_joins_common_options_and_the_attempt() -> None:
    text = encode_jobs(
        [ClaimedJob("a", 2, {"host": "h"}), ClaimedJob("b", 1, {"host": "i"})], {"ports": "80"}
    )

    lines = [orjson.loads(line) for line in text.splitlines()]
    assert lines == [
        {"job": "a", "target": {"host": "h"}, "options": {"attempt": 2, "ports": "80"}},
        {"job": "b", "target": {"host": "i"}, "options": {"attempt": 1, "ports": "80"}},
    ]


def test_job_line_without_options_is_valid_json() -> None:
    assert orjson.loads(encode_jobs([ClaimedJob("a", 1, {})], {}))["options"] == {"attempt": 1}


def test_cancel_line_names_the_job() -> None:
    assert orjson.loads(encode_cancel("a")) == {"cancel": "a"}
