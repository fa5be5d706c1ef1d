"""Properties of record deduplication, chunking and coverage parsing."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random
from uuid import UUID

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from runlane.core.errors import Defect
from runlane.inventory.merging.merge import MERGERS
from runlane.inventory.merging.observations import (
    MergeJob,
    MergeTracker,
    Observation,
    can_prove_absence,
    check_coverage,
    chunks,
    columns,
    deduplicate,
    port_coverage,
    read_prefix,
    zone_coverage,
)
from runlane.scanning.tools import Category
from runlane.scanning.tools.portlists import MalformedPorts, parse_ports
from runlane.scanning.tools.records import PortRecord, UrlRecord
from tests.support.registry.merge_harness import discard_events

pytestmark = pytest.mark.ci

NIL = UUID(int=0)
BASE = MergeJob(
    job_id=NIL,
    attempt=1,
    workspace_id=NIL,
    run_id=NIL,
    target_id=None,
    asset_id=None,
    service_id=None,
    tool_id="portprobe",
    observed_at=datetime(2026, 12, 1, tzinfo=UTC),
    complete=True,
    reachable=True,
    coverage={},
    records=(),
)


def job(number: int, minute: int = 0) -> MergeJob:
    return replace(BASE, job_id=UUID(int=number), observed_at=BASE.observed_at + timedelta(minutes=minute))


jobs = st.builds(job, st.integers(1, 4), st.integers(0, 3))
seen = st.lists(st.tuples(st.sampled_from("ab"), jobs, st.integers(0, 3)))
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=8,
)
names = st.sampled_from(
    [
        "address",
        "ports",
        "protocol",
        "zone",
        "method",
        "prefix",
        "url",
        "checks",
        "addresses",
        "inconclusive",
        "host",
        "port",
        "profile",
    ]
)
coverages = st.dictionaries(names, json_values)
ports = st.integers(1, 65_535)


def rank(record: int) -> tuple[object, ...]:
    return (record,)


@given(seen, st.randoms(use_true_random=False))
def test_deduplication_is_order_independent(rows: list[tuple[str, MergeJob, int]], rng: Random) -> None:
    shuffled = list(rows)
    rng.shuffle(shuffled)

    def summarize(unique: dict[str, Observation[int]]) -> dict[str, tuple[object, ...]]:
        return {
            key: (
                observed.record,
                observed.newest.observed_at,
                observed.oldest.observed_at,
                observed.oldest.job_id,
            )
            for key, observed in unique.items()
        }

    assert summarize(deduplicate(rows, rank)) == summarize(deduplicate(shuffled, rank))


@given(seen)
def test_deduplication_keeps_the_newest_record_and_oldest_job(rows: list[tuple[str, MergeJob, int]]) -> None:
    unique = deduplicate(rows, rank)

    assert unique.keys() == {key for key, _, _ in rows}
    for key, observed in unique.items():
        reports = [(one, record) for name, one, record in rows if name == key]
        newest = max(one.observed_at for one, _ in reports)
        assert observed.newest.observed_at == newest
        assert observed.record == max(record for one, record in reports if one.observed_at == newest)
        assert observed.oldest.observed_at == min(one.observed_at for one, _ in reports)


def port_record(number: int) -> PortRecord:
    return PortRecord(number, "tcp", "127.0.0.1", None, None)


@given(st.lists(st.integers(0, 7), max_size=5), st.integers(1, 5))
def test_chunks_hold_every_record_once_in_order(counts: list[int], size: int) -> None:
    given_jobs = [
        replace(job(n), records=[port_record(p + 1) for p in range(c)]) for n, c in enumerate(counts)
    ]

    found = list(chunks(given_jobs, PortRecord, size))

    assert all(0 < len(chunk) <= size for chunk in found)
    assert [pair for chunk in found for pair in chunk] == [(j, r) for j in given_jobs for r in j.records]


def test_record_of_another_category_is_a_defect() -> None:
    with pytest.raises(Defect):
        list(chunks([replace(BASE, records=[port_record(1)])], UrlRecord))


@given(st.lists(st.tuples(st.integers(), st.text()), min_size=1))
def test_columns_are_the_transposed_rows(rows: list[tuple[object, ...]]) -> None:
    first, second = columns(rows)

    assert list(zip(first, second, strict=True)) == rows


@given(st.integers(0, 9), st.integers(0, 9), st.integers(0, 9))
def test_summary_adds_up(new: int, outside: int, rest: int) -> None:
    one = replace(BASE, records=[port_record(1)] * (new + outside + rest))
    tracker = MergeTracker([one], discard_events)
    for _ in range(new):
        tracker.count_new(one)
    tracker.count_outside(one, outside)

    summary = tracker.summaries()[one.job_id]

    assert (summary.new, summary.outside, summary.updated) == (new, outside, rest)
    assert summary.records == new + outside + rest


@given(coverages)
def test_coverage_parsers_never_raise(coverage: dict[str, object]) -> None:
    readable: dict[str, object] = {
        "address": "127.0.0.1",
        "ports": "1",
        "zone": "a.test",
        "method": ["axfr"],
        "prefix": "http://a.test/",
        "url": "http://a.test/",
        "checks": ["x"],
    }
    for given_coverage in (coverage, readable | coverage):
        for read in (port_coverage, zone_coverage, check_coverage):
            read(given_coverage)
        read_prefix(given_coverage.get("prefix"))


@given(st.lists(st.tuples(ports, ports).map(sorted).map(tuple), min_size=1, max_size=8), ports)
def test_port_ranges_contain_exactly_the_listed_ports(ranges: list[tuple[int, int]], number: int) -> None:
    text = ",".join(f"{low}-{high}" if low != high else str(low) for low, high in ranges)

    coverage = port_coverage({"address": "127.0.0.1", "ports": text})

    assert coverage is not None
    inside = any(low <= number <= high for low, high in ranges)
    assert any(low <= number <= high for low, high in coverage.ports) == inside
    borders = [border for span in coverage.ports for border in span]
    assert borders == sorted(borders)
    assert all(
        low > high + 1 for (_, high), (low, _) in zip(coverage.ports, coverage.ports[1:], strict=False)
    )


@given(st.sets(ports, min_size=1, max_size=50))
def test_port_list_and_string_are_equivalent(numbers: set[int]) -> None:
    text = ", ".join(map(str, numbers))

    as_text = port_coverage({"address": "127.0.0.1", "ports": text})
    as_list = port_coverage({"address": "127.0.0.1", "ports": list(numbers)})

    assert as_text == as_list is not None


@given(
    st.text("0123456789-, x", max_size=12) | st.lists(st.integers(-1, 70_000) | st.text("09-, ", max_size=5))
)
@example("1 - 5")
@example("1-5 ,7")
def test_scan_option_and_coverage_parse_ports_identically(value: object) -> None:
    coverage = port_coverage({"address": "127.0.0.1", "ports": value})

    if coverage is None:
        with pytest.raises(MalformedPorts):
            parse_ports(value)
    else:
        assert parse_ports(value) == [n for low, high in coverage.ports for n in range(low, high + 1)]


@pytest.mark.parametrize(
    "value", ["", "0", "1-", "-1", "2-1", "65536", "1,x", "1-2-3", "٣", [True], [1.0], {}]
)
def test_malformed_ports_give_no_coverage(value: object) -> None:
    assert port_coverage({"address": "127.0.0.1", "ports": value}) is None


def test_coverage_address_is_normalized() -> None:
    coverage = port_coverage({"address": "::ffff:127.0.0.1", "ports": "1"})

    assert coverage is not None
    assert coverage.addresses == ("127.0.0.1",)
    assert coverage.ports == ((1, 1),)


@pytest.mark.parametrize(
    "prefix", ["http://a.test/x", "http://a.test/?q", "ftp://a.test/", "a.test", 5, None]
)
def test_prefix_must_be_a_directory_url(prefix: object) -> None:
    assert read_prefix(prefix) is None


def test_prefix_is_normalized() -> None:
    assert read_prefix("HTTP://A.test:80") == "http://a.test/"


@pytest.mark.parametrize(
    ("complete", "reachable", "expected"),
    [(True, True, True), (True, False, False), (False, True, False), (False, False, False)],
)
def test_absence_requires_a_complete_and_reachable_result(
    complete: bool, reachable: bool, expected: bool
) -> None:
    assert can_prove_absence(replace(BASE, complete=complete, reachable=reachable)) is expected


def test_every_category_has_a_merge() -> None:
    assert MERGERS.keys() == set(Category)
