"""Each reason why a run waits belongs to one step and has a code, whatever its text says."""

from typing import Any
from uuid import UUID

import pytest

from runlane.registry.lifecycle import metrics
from runlane.registry.runs.advance import AdvanceRequest
from runlane.registry.scan_jobs import dispatch
from tests.support.registry.manual_runs import Flow
from tests.support.registry.run_changes import advance_run
from tests.support.registry.task_steps import Runs, echo

pytestmark = [pytest.mark.integration, pytest.mark.core]

WARNING = "No worker has this version; paused; the tool noop is disabled; step x awaits approval"


async def list_reasons(flow: Flow) -> list[tuple[str, str]]:
    return [(each["code"], each["step_id"]) for each in (await flow.runs.get(flow.id))["blocked_reasons"]]


async def list_waits(flow: Flow) -> set[str]:
    found = set()
    for wait in ("approval", "repair", "resume"):
        response = await flow.runs.caller.http.get("/v1/runs", params={"waits_for": wait})
        found |= {wait} if response.raise_for_status().json()["items"] else set()
    return found


async def advance(flow: Flow, *scans: str) -> None:
    """Advance the run, and then ask for batches of its scan steps."""
    run_id = UUID(flow.id)
    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        await advance_run(conn, AdvanceRequest(run_id, "test"))
        if scans:
            ids = run_id, flow.runs.caller.workspace_id
            call = dispatch.DispatchRequest(*ids, f"run/{run_id}", "test", "test", 1, dict.fromkeys(scans, 1))
            await dispatch.next_batches(conn, call)


async def test_each_step_keeps_its_own_reasons(runs: Runs) -> None:
    flow = Flow(runs)
    steps: dict[str, Any] = {"scan": {"run": "noop"}, "gate": {"run": "approval"}, "work": echo()}
    flow.id = await runs.start(steps, scope={"targets": [await runs.api.add_target(runs.caller)]})
    await flow.advance()
    await runs.api.pool.execute("UPDATE run_steps SET warning = $1 WHERE step_id = 'work'", WARNING)

    await advance(flow)
    assert await list_reasons(flow) == [("approval", "gate"), ("task", "work")]
    assert await list_waits(flow) == {"approval", "repair"}
    scan = next(step for step in (await runs.get(flow.id))["steps"] if step["step_id"] == "scan")
    assert "blocked" not in scan["status_text"]

    await advance(flow, "scan")
    await advance(flow)
    assert await list_reasons(flow) == [("no_worker", "scan"), ("approval", "gate"), ("task", "work")]
    run = await runs.get(flow.id)
    assert run["blocked_reason"] == "; ".join(each["text"] for each in run["blocked_reasons"])

    await runs.post(f"runs/{flow.id}/steps/scan/cancel")
    await advance(flow)
    assert await list_reasons(flow) == [("approval", "gate"), ("task", "work")]


async def test_metrics_count_a_pause_as_blocked_but_not_an_approval(runs: Runs) -> None:
    flow = Flow(runs)
    await flow.start(gate={"run": "approval"})
    await flow.advance()
    assert [row["state"] for row in await runs.api.pool.fetch(metrics._OPEN_RUNS)] == ["running"]

    await flow.post("pause")
    await flow.advance()

    assert [row["state"] for row in await runs.api.pool.fetch(metrics._OPEN_RUNS)] == ["blocked"]
    assert await list_reasons(flow) == [("paused", "gate")]
