"""Memory use and query cost of large merges."""

import gc
import tracemalloc
from collections.abc import Iterator, Sequence
from typing import overload

import pytest

from runlane.inventory.merging.merge import merge
from runlane.scanning.tools import Category
from runlane.scanning.tools.records import UrlRecord, digest
from tests.support.registry.merge_harness import MergeHarness, discard_events
from tests.support.scanner.scan_records import ORIGIN, finding

pytestmark = [pytest.mark.integration, pytest.mark.slow]

URLS = Category.URL_DISCOVERY
RECORD_COUNT = 10_000
MAX_PEAK_BYTES = 16 * 1024 * 1024


class LazyUrls(Sequence[UrlRecord]):
    """Records generated on demand, like those of a large staged result."""

    def __len__(self) -> int:
        return RECORD_COUNT

    @overload
    def __getitem__(self, index: int) -> UrlRecord: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[UrlRecord]: ...
    def __getitem__(self, index: int | slice) -> UrlRecord | Sequence[UrlRecord]:
        if isinstance(index, slice):
            return [self[i] for i in range(RECORD_COUNT)[index]]
        if index >= RECORD_COUNT:
            raise IndexError(index)
        # Each URL appears twice, in different chunks.
        url = f"http://app.lab.test:8080/{'p' * 60}/{index % (RECORD_COUNT // 2)}"
        return UrlRecord(digest(url), url, "app.lab.test", 8080, 200, "text/html", 1, "link")

    def __iter__(self) -> Iterator[UrlRecord]:
        return (self[index] for index in range(RECORD_COUNT))


async def test_large_result_merges_in_bounded_memory(merge_harness: MergeHarness) -> None:
    job = merge_harness.job_from_records(URLS, LazyUrls())

    merged = await merge_harness.merge(URLS, job)

    summary = merged.summaries[job.job_id]
    assert (summary.records, summary.new, summary.duplicate) == (
        RECORD_COUNT,
        RECORD_COUNT // 2,
        RECORD_COUNT // 2,
    )
    assert len(merged.envelopes) == RECORD_COUNT // 2
    del merged

    gc.collect()
    tracemalloc.start()
    try:
        again = await merge_harness.merge(URLS, job)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    # The second merge emits no events, so the peak excludes the events that the harness collects.
    assert again.envelopes == []
    assert peak < MAX_PEAK_BYTES


async def test_closing_ports_reads_a_linear_number_of_rows(merge_harness: MergeHarness) -> None:
    ports, findings, count = Category.PORTS_SCANNER, Category.VULNERABILITIES, 1_000
    raws = ({"port": 8_000 + n, "protocol": "tcp", "address": "127.7.0.3"} for n in range(count))
    await merge_harness.merge(ports, merge_harness.job(ports, *raws))
    await merge_harness.merge(
        findings, merge_harness.job(findings, *(finding(url=f"{ORIGIN}{n}") for n in range(count)))
    )
    coverage = {"address": "127.7.0.3", "ports": "1-65535"}
    rows_read = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables"

    async with merge_harness.pool.acquire() as conn, conn.transaction():
        before = await conn.fetchval(rows_read)
        await merge(
            conn,
            ports,
            [merge_harness.job(ports, minute=n, coverage=coverage) for n in (1, 2)],
            discard_events,
        )

        assert await conn.fetchval(rows_read) - before < 100 * count
        assert await conn.fetchval("SELECT count(rechecked_at) FROM vulnerabilities") == count
