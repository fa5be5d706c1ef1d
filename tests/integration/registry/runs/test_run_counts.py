"""Counts of runs over time, and of those that need a person."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from runlane.db.connection import Pool
from runlane.registry.inspection import run_counts
from runlane.registry.inspection.listing import count_by_status
from runlane.registry.inspection.queries import RunFilter
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.cli import Terminal
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = [pytest.mark.integration, pytest.mark.ci]

_INSERT: Final = """
INSERT INTO job_histories (workspace_id, name, definition, status, created_at, closed_at)
SELECT $1, 'r', '{}', (ARRAY['completed', 'failed', 'cancelled'])[1 + n % 3],
  now() - $2::interval * (n / 100.0) ^ 3, now()
FROM generate_series(1, 100) AS n
"""


@pytest.mark.breaks_invariants
@pytest.mark.parametrize("age", [timedelta(minutes=3), timedelta(hours=30), timedelta(days=900)], ids=str)
async def test_each_interval_equals_the_list_that_it_opens(
    pool: Pool, workspace_id: UUID, age: timedelta
) -> None:
    await pool.execute(_INSERT, workspace_id, age)
    now = datetime.now(UTC)
    async with pool.acquire() as conn:
        for filters in (RunFilter(), RunFilter(since=now - age / 2, until=now - age / 9)):
            intervals = await run_counts.count_over_time(conn, workspace_id, filters)

            assert len(intervals) <= run_counts.MAX_INTERVALS + 1
            assert [each.since for each in intervals[1:]] == [each.until for each in intervals[:-1]]
            assert run_counts.add_up(intervals) == await count_by_status(conn, workspace_id, filters)
            for each in intervals:
                listed = RunFilter(since=each.since, until=each.until)
                assert each.counts == await count_by_status(conn, workspace_id, listed)
        for empty in (RunFilter(until=datetime.min.replace(tzinfo=UTC)), RunFilter(since=now + age)):
            assert await run_counts.count_over_time(conn, workspace_id, empty) == []


@pytest.mark.breaks_invariants
async def test_days_begin_at_the_readers_midnight(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute(_INSERT, workspace_id, timedelta(days=45))
    zone = ZoneInfo("Asia/Kolkata")
    async with pool.acquire() as conn:
        intervals = await run_counts.count_over_time(conn, workspace_id, RunFilter(), zone)

    assert {f"{each.since.astimezone(zone):%H:%M}" for each in intervals} == {"00:00"}


async def test_status_names_the_runs_that_failed_or_need_a_person(
    api: ApiHarness, caller: Caller, flow: Flow, tmp_path: Path
) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        assert "runlane run list" not in (await terminal.run("status")).out
        await flow.start(charge=echo())
        await flow.crash()
        await flow.advance()
        await flow.start(gate={"run": "approval"})
        await flow.advance()

        shown = " ".join((await terminal.run("status")).out.split())

        assert "AWAITING APPROVAL 1 (runlane run list --waits-for approval) FAILED THIS WEEK 1 (" in shown
        assert "BLOCKED" not in shown
        failed = await terminal.run("run", "list", "--status", "failed", "--since", "7d")
        assert len(failed.out.splitlines()) == 2


async def test_status_names_the_workflows(
    api: ApiHarness, caller: Caller, flow: Flow, tmp_path: Path
) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        assert "WORKFLOWS" not in (await terminal.run("status")).out
        for name in "jihgfedcba":
            await flow.save(name, {"charge": echo()})

        shown = " ".join((await terminal.run("status")).out.split())

    assert "WORKFLOWS a, b, c, d, e, f, g, h and 2 more (runlane workflow list)" in shown
