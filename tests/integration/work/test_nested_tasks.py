"""A task acts only in its item's workspace, and leaves nothing for the next one."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.processes.queue_worker import build_functions
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from runlane.work.model import keep_floats
from runlane_sdk._values.round_trip import as_stored
from tests.support.paths import ROOT
from tests.support.waiting import until
from tests.support.work import nested_tasks
from tests.support.work.work_queue_harness import another_workspace, item
from tests.support.work.work_runner_harness import RunnerHarness, program_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
async def runner(
    pool: Pool, workspace_id: UUID, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> RunnerHarness:
    """An application whose folder contains a profile, as under `runlane up`."""
    (tmp_path / ".runlane").mkdir()
    (tmp_path / ".runlane/cli.json").write_text('{"api_url": "http://127.0.0.1:1", "api_key": "ambient"}')
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    program = replace(program_of(nested_tasks), directory=tmp_path)
    async with pool.acquire() as conn:
        await register_kinds(conn, program.kinds)
    return RunnerHarness(pool, workspace_id, program, tmp_path)


@pytest.fixture
async def other(runner: RunnerHarness) -> RunnerHarness:
    return replace(runner, workspace_id=(await another_workspace(runner.pool)).workspace_id)


@asynccontextmanager
async def worker(runner: RunnerHarness, settings: Settings, slots: int = 1) -> AsyncIterator[None]:
    async with runner.executor(slots, functions=build_functions()) as executor:
        claims = asyncio.create_task(executor.claim_forever("general"))
        try:
            yield
        finally:
            claims.cancel()


async def run(runner: RunnerHarness, kind: str, **payload: object) -> Any:
    """Run a task and return its error or else its result."""
    item_id = await runner.enqueue("", kind, payload=json.dumps(payload, default=str))

    async def has_ended() -> bool:
        return any(await runner.queue.outcomes(item_id))

    await until(has_ended)
    details = await runner.details(item_id)
    return details["last_error"] or details["result"]


async def test_task_enqueues_and_reads_results_in_its_own_workspace(
    runner: RunnerHarness, other: RunnerHarness, settings: Settings
) -> None:
    async with worker(runner, settings, slots=2):
        for tenant in (runner, other):
            found = [await run(tenant, "ask", how=how) for how in ("direct", "thread", "client")]
            assert [*found, await run(tenant, "ask_async")] == [str(tenant.workspace_id)] * 4
    children = "SELECT count(*) FROM work_item_details WHERE provenance ? 'parent'"
    assert await runner.pool.fetchval(children) == 10


async def test_task_cannot_reach_an_item_of_another_workspace(
    runner: RunnerHarness, other: RunnerHarness, settings: Settings
) -> None:
    (foreign,) = await other.queue.add(item())
    async with worker(runner, settings):
        assert "not found" in await run(runner, "read_item", item=foreign)
        assert str(foreign) in await run(runner, "depend", item=foreign)
    assert await runner.pool.fetchval("SELECT count(*) FROM work_item_edges") == 0


async def test_calls_that_cannot_go_through_the_worker_fail(
    runner: RunnerHarness, settings: Settings
) -> None:
    async with worker(runner, settings):
        for kind in ("list_runs", "load_profile_in_subprocess"):
            assert "Client(api_url, api_key)" in await run(runner, kind)
        for how in ("fork", "spawn"):
            assert "Only a running task's own process" in await run(runner, "ask", how=how)


async def test_task_stops_waiting_for_an_item_that_needs_its_slot(
    runner: RunnerHarness, settings: Settings
) -> None:
    async with worker(runner, settings):
        assert "keeps its worker slot" in await run(runner, "ask", how="impatient")


async def test_context_variable_does_not_reach_the_next_task(
    runner: RunnerHarness, other: RunnerHarness, settings: Settings
) -> None:
    async with worker(runner, settings):
        assert [await run(tenant, "set_tenant") for tenant in (runner, other)] == ["imported"] * 2


async def test_result_that_would_change_fails_its_item(runner: RunnerHarness, settings: Settings) -> None:
    async with worker(runner, settings):
        for kind in ("return_secret", "return_numbered"):
            assert "The result would change" in await run(runner, kind)


async def test_round_trip_check_predicts_what_postgresql_stores(pool: Pool) -> None:
    text = json.dumps(
        {
            "bb": [1e300, 1e19, -1e19, 2.0**60, 1e15, 1e-9, 1.0],
            "ä": {"b": 1, "a": 2},
            "c": None,
            "aaa": '\\"1e+17',
        }
    )

    assert as_stored(text) == json.dumps(await pool.fetchval("SELECT $1::text::jsonb", keep_floats(text)))
