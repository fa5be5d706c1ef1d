"""Cancelling and rerunning all runs that match a filter."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from lanes.tasks.backlogs import advance_operations
from runlane.cli.errors import ExitCode
from runlane.registry.bulk import run_operations
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.registry.manual_runs import Flow
from tests.support.registry.orders import list_runs, place_order
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration
PATH = "/v1/run-operations"


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_operations, "CHUNK_SIZE", 1)


async def begin(caller: Caller, action: str, **filters: object) -> str:
    response = await caller.http.post(PATH, json={"action": action, "filter": filters, "reason": "Recall"})
    assert response.status_code == 202, response.text
    return response.headers["location"]


async def finish(api: ApiHarness, caller: Caller, path: str) -> tuple[int, int, dict[str, str]]:
    """Return the numbers of matched and changed runs, and the error code of each skipped one."""
    await asyncio.gather(*(advance_operations(api.pool, asyncio.Event()) for _ in range(2)))
    operation = (await caller.http.get(path)).json()
    skipped = (await caller.http.get(f"{path}/skipped")).json()["items"]
    assert operation["finished_at"]
    assert operation["skipped"] == len(skipped)
    assert "audit" not in operation
    return operation["matched"], operation["changed"], {run["run_id"]: run["code"] for run in skipped}


async def list_open(caller: Caller) -> list[str]:
    return sorted(run["key"] for run in await list_runs(caller) if not run["closed_at"])


@pytest.mark.usefixtures("small_chunks")
async def test_cancel_takes_only_the_runs_that_matched(api: ApiHarness, caller: Caller) -> None:
    *_, last = [await place_order(caller, n, sku="lamp") for n in range(3)]
    await place_order(caller, 8, sku="desk")
    async with api.caller("theirs") as other:
        foreign = await place_order(other, 1, sku="lamp")
        path = await begin(caller, "cancel", search="lamp")
        await place_order(caller, 9, sku="lamp")
        await caller.http.post(f"/v1/runs/{last}/cancel")

        assert await finish(api, caller, path) == (3, 2, {last: "run.closed"})
        assert await finish(api, caller, await begin(caller, "cancel", id=[foreign])) == (0, 0, {})
        assert await list_open(other) == ["checkout/1"]
    assert await list_open(caller) == ["checkout/8", "checkout/9"]
    audited = """SELECT count(*) FROM outbox WHERE attributes ? 'actorid'
        AND data ->> 'action' = 'run.cancel' AND data ->> 'reason' = 'Recall'"""
    assert await api.pool.fetchval(audited) == 2


@pytest.mark.usefixtures("small_chunks")
async def test_each_run_is_repeated_once_despite_a_crash(api: ApiHarness, caller: Caller) -> None:
    *_, last = [await place_order(caller, n) for n in range(4)]
    await finish(api, caller, await begin(caller, "cancel", workflow="checkout"))
    await place_order(caller, 3)

    path = await begin(caller, "rerun", workflow="checkout")
    async with api.pool.acquire() as conn:
        await (transaction := conn.transaction()).start()
        assert await run_operations.advance(conn)
        await transaction.rollback()

    assert await finish(api, caller, path) == (4, 3, {last: "run.key_taken"})
    assert await list_open(caller) == [f"checkout/{n}" for n in range(4)]


@pytest.mark.usefixtures("small_chunks")
async def test_background_chunks_have_the_rights_of_the_request(flow: Flow) -> None:
    api, caller, failed = flow.runs.api, flow.runs.caller, []
    for _ in range(2):
        await flow.start(a=echo())
        await flow.crash()
        await flow.advance()
        failed.append(flow.id)
    await flow.start(a=echo())
    await flow.post("cancel")

    async with api.caller_in(caller.workspace_id, ["runs:read", "runs:write"], "analyst") as analyst:
        assert_problem(await flow.post("rerun", analyst), 403, "run.tasks")
        path = await begin(analyst, "rerun_failed", workflow="t")

    assert await finish(api, caller, path) == (2, 0, dict.fromkeys(failed, "run.tasks"))
    assert await finish(api, caller, await begin(caller, "rerun_failed", workflow="t")) == (2, 2, {})


async def test_unconfirmed_unfiltered_and_blind_requests_change_nothing(
    api: ApiHarness, caller: Caller
) -> None:
    await place_order(caller, 1)
    body: Any = {"action": "cancel", "filter": {"search": "checkout"}}
    plan = (await caller.http.post(f"{PATH}?plan=true", json=body)).json()
    await place_order(caller, 2)

    response = await caller.http.post(PATH, json=body | {"max_runs": plan["matched"]})
    assert_problem(response, 409, "run_operation.more_matches")
    assert_problem(await caller.http.post(PATH, json=body | {"filter": {"id": []}}), 422, "filter.empty")
    async with api.caller_in(caller.workspace_id, ["runs:write"], "blind") as blind:
        assert_problem(await blind.http.post(f"{PATH}?plan=true", json=body), 403, "key.permission")
    assert (await caller.http.get(PATH)).json()["items"] == []

    await begin(caller, "cancel", search="checkout", until=plan["until"])
    assert await list_open(caller) == ["checkout/2"]


@pytest.mark.checks_route_event("POST /v1/run-operations/{run_operation_id}/abort")
@pytest.mark.usefixtures("small_chunks")
async def test_abort_spares_the_remaining_runs(api: ApiHarness, caller: Caller) -> None:
    for n in range(2):
        await place_order(caller, n)
    path = await begin(caller, "cancel", workflow="checkout")

    for _ in range(2):
        assert (await caller.http.post(f"{path}/abort")).json()["is_aborted"]

    assert await finish(api, caller, path) == (2, 1, {})
    assert (
        await api.pool.fetchval("SELECT count(*) FROM outbox WHERE data->>'action' = 'runs.bulk.abort'") == 1
    )


async def test_commands_find_count_cancel_and_rerun(flow: Flow, tmp_path: Path) -> None:
    api, caller = flow.runs.api, flow.runs.caller
    for n in (1007, 1008):
        flow.id = await place_order(caller, n)
        await flow.advance()
    async with served(api.app) as url:
        run = Terminal(url, caller.key, tmp_path, api.settings).run
        _, row = (await run("run", "list", "1007", "--kind", "workflow")).out.splitlines()
        assert "checkout/1007" in row
        assert "Step review: Waiting for approval" in row

        for arguments in ([], [flow.id, "--kind", "workflow"], ["--kind", "workflow", "--search", ""]):
            assert (await run("run", "cancel", *arguments, "--yes")).code
        unconfirmed = await run("run", "cancel", "--waits-for", "approval")
        assert (unconfirmed.code, "would cancel 2 runs" in unconfirmed.err) == (ExitCode.USAGE, True)
        assert (
            "Cancelled 2 of 2 runs." in (await run("run", "cancel", "--waits-for", "approval", "--yes")).err
        )

        newer_id = await place_order(caller, 1008)
        rerun = await run("run", "rerun", "--status", "cancelled", "--failed", "--yes")
    assert "Reran 1 of 2 runs. Skipped 1." in rerun.err
    assert "\tcheckout/1008\t" in rerun.out
    assert newer_id in rerun.out
