"""Memory use of large merges."""

import gc
import tracemalloc
from collections.abc import Iterator, Sequence
from typing import overload

import pytest

from runlane.tools import Category
from runlane.tools.records import UrlRecord, digest
from tests.support.registry.merge_harness import MergeHarness

pytestmark = [pytest.mark.integration, pytest.mark.slow]

URLS = Category.URL_DISCOVERY
RECORD_COUNT = 30_000
MAX_PEAK_BYTES = 48 * 1024 * 1024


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
