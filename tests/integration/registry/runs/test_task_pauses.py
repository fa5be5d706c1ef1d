"""Pauses and the work items of task steps."""

from datetime import timedelta

import pytest

from runlane.db.connection import open_pool
from runlane.work.claims import PLANNER_SETTINGS
from tests.support.registry.task_steps import Runs, echo
from tests.support.work.counting_worker import BACKLOG, CountingWorker
from tests.support.work.work_queue_harness import item, time_until_due

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("is_toolset", [False, True])
async def test_pause_holds_queued_tasks_and_retries_until_it_ends(runs: Runs, is_toolset: bool) -> None:
    run_id = await runs.start({"a": echo(), "b": echo()})
    (running,) = await runs.claim(1)
    await runs.start({"a": echo(value="other run")})
    await runs.claim(0)
    plain = {"kind": "steps.echo", "payload": {"value": "no step"}}
    await runs.post("work-items", items=[plain, plain | {"label": "run/7"}])

    if is_toolset:
        pause = await runs.post("pauses", toolset="workflow")
    else:
        pause = await runs.post(f"runs/{run_id}/pause")
    await runs.queue.fail(running.ref, transient=True)
    await runs.queue.make_due()

    unaffected = ["no step", "no step"] + ([] if is_toolset else ["other run"])
    assert sorted(str(each.payload.get("value")) for each in await runs.claim()) == unaffected
    held = (await runs.caller.http.get(f"/v1/work-items/{running.id}")).json()
    assert held["warning"].startswith("Its run is paused.")
    async with runs.api.pool.acquire() as conn:
        idle = await time_until_due(conn, "fake", "general", ["steps.echo"], horizon=timedelta(hours=1))
    assert idle is not None
    assert idle > timedelta(0)

    await runs.caller.http.delete(f"/v1/pauses/{pause['id']}")
    assert len(await runs.claim()) == (3 if is_toolset else 2)


@pytest.mark.parametrize("is_toolset", [False, True])
async def test_claims_do_not_read_paused_items(runs, database, is_toolset):
    run_id = await runs.start({"a": echo()})
    pause = await (
        runs.post("pauses", toolset="workflow") if is_toolset else runs.post(f"runs/{run_id}/pause")
    )
    paused = await runs.queue.add(*[item(label=f"run/{run_id}")] * BACKLOG)

    async with await open_pool(database.system, size=1, planner=PLANNER_SETTINGS) as own:
        worker = CountingWorker(own)
        await worker.claim()
        await worker.assert_passes_over_backlog(runs.queue, item())
        await runs.caller.http.delete(f"/v1/pauses/{pause['id']}")
        assert [each.id for each in await worker.claim()] == paused[:3]


async def test_pauses_of_scans_and_of_other_workspaces_hold_no_task(runs: Runs) -> None:
    await runs.start({"a": echo()})
    await runs.post("pauses")
    await runs.post("pauses", toolset="probe")
    async with runs.api.caller("theirs") as other:
        (await other.http.post("/v1/pauses", json={"toolset": "workflow"})).raise_for_status()

    assert len(await runs.claim()) == 1
