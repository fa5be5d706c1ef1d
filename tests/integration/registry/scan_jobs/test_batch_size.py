"""A tool that is slow to start gets fewer, larger batches."""

from dataclasses import replace
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.registry.scan_jobs import dispatch
from runlane.scanning.catalog import TOOLS
from tests.support.registry.dispatched_run import RunShape, dispatched_run


@pytest.mark.parametrize(("min_batch", "sizes"), [(1, [1, 1, 1, 1]), (3, [3, 1]), (12, [4])])
async def test_batches_have_the_minimum_size_of_their_tool(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch, min_batch: int, sizes: list[int]
) -> None:
    monkeypatch.setattr(dispatch, "TOOLS", {"noop": replace(TOOLS["noop"], min_batch=min_batch)})

    await dispatched_run(pool, workspace_id, RunShape(batches=4, max_jobs_each=100))

    assert [row["size"] for row in await pool.fetch("SELECT size FROM dispatches ORDER BY 1 DESC")] == sizes
