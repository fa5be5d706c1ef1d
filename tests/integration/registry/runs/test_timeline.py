"""A step's time is divided into queued, running, back-off and waiting."""

from datetime import timedelta
from uuid import UUID

import pytest

from runlane.registry.inspection.timeline import load_timeline
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = [pytest.mark.integration, pytest.mark.ci]


async def read_phases(flow: Flow) -> dict[str, list[str]]:
    """Return each step's phases, after checking that its spans cover its time without a gap."""
    await flow.advance()
    workspace_id = flow.runs.caller.workspace_id
    async with flow.runs.api.app.state.resources.transaction(workspace_id) as conn:
        timeline = await load_timeline(conn, workspace_id, UUID(flow.id))
        steps = await conn.fetch("SELECT * FROM run_steps WHERE run_id = $1", flow.id)
    for step in steps:
        if spans := timeline.get(step["step_id"]):
            assert [span.start for span in spans] == [step["opened_at"], *(span.end for span in spans[:-1])]
            assert step["closed_at"] in (None, spans[-1].end)
    return {step_id: [span.phase.value for span in spans] for step_id, spans in timeline.items()}


async def test_retried_task_and_approval_show_their_phases(flow: Flow) -> None:
    await flow.start(reserve={"run": "task:steps.reserve"}, gate={"run": "approval", "needs": ["reserve"]})
    assert await read_phases(flow) == {"reserve": ["queued"]}
    (item,) = await flow.claim()
    assert await read_phases(flow) == {"reserve": ["queued", "running"]}
    await flow.queue.fail(item.ref, transient=True, delay=timedelta(minutes=20))
    assert await read_phases(flow) == {"reserve": ["queued", "running", "back_off"]}
    await flow.post("steps/reserve/retry")
    assert await read_phases(flow) == {"reserve": ["queued", "running", "back_off", "queued"]}
    await flow.complete()

    ended = {"reserve": ["queued", "running", "back_off", "queued", "running", "queued"], "gate": ["waiting"]}
    assert await read_phases(flow) == ended
    assert await flow.queue.archive() == 1
    assert await read_phases(flow) == ended


async def test_fan_out_is_running_while_any_element_is(flow: Flow) -> None:
    await flow.start([1, 2], each=echo() | {"for_each": "list"})
    first, second = await flow.claim()
    await flow.queue.fail(first.ref, transient=True, delay=timedelta(minutes=20))
    assert (await read_phases(flow))["each"] == ["queued", "running"]

    await flow.queue.complete(second.ref)

    assert (await read_phases(flow))["each"] == ["queued", "running", "back_off"]


async def test_step_without_its_attempts_does_not_look_queued(flow: Flow) -> None:
    await flow.start(charge=echo())
    await flow.complete()
    await flow.advance()

    await flow.runs.api.pool.execute("DELETE FROM jobs; UPDATE job_histories SET jobs_pruned_at = now()")

    assert await read_phases(flow) == {"charge": ["unknown"]}


async def test_snoozes_count_as_waiting_even_if_their_attempts_are_pruned(flow: Flow) -> None:
    await flow.start(poll=echo())
    for _ in range(2):
        await flow.queue.make_due()
        (item,) = await flow.claim()
        await flow.queue.fail(item.ref, delay=timedelta(minutes=20), snooze_limit=timedelta(days=1))
    assert await read_phases(flow) == {"poll": ["queued", "running", "waiting", "running", "waiting"]}

    await flow.runs.api.pool.execute("DELETE FROM work_attempts WHERE attempt = 1")

    assert await read_phases(flow) == {"poll": ["waiting", "running", "waiting"]}


async def test_cancelled_scan_step_is_running_only_if_a_worker_claimed_a_job(flow: Flow) -> None:
    api, caller = flow.runs.api, flow.runs.caller
    flow.id = await api.start_run(caller, await api.add_target(caller))
    step_id = await api.pool.fetchval("SELECT step_id FROM jobs")
    assert (await read_phases(flow))[step_id] == ["queued"]
    await flow.post("cancel")
    assert (await read_phases(flow))[step_id] == ["queued"]

    await api.pool.execute("UPDATE jobs SET attempt = 1")
    assert (await read_phases(flow))[step_id] == ["running"]
    await api.pool.execute("UPDATE jobs SET attempt = 0")  # The invariants would miss the attempt's row.
