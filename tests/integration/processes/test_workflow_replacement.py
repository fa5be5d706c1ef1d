"""After an upgrade, unfinished work gets new Temporal workflows, once."""

import asyncio

import pytest
from temporalio.client import WorkflowExecutionStatus

from runlane.core import names
from runlane.db.connection import open_connection
from runlane.maintenance.model import SWEEPS
from runlane.processes.workflow_replacement import replace_workflows
from tests.support.bus.delivery_harness import UNREACHABLE_URL, cancelled, open_delivery_harness
from tests.support.registry.run_harness import Gate, graph
from tests.support.registry.sweep_jobs import completed
from tests.support.waiting import until
from workflows import sweep_schedules

pytestmark = pytest.mark.integration

RUNNING = WorkflowExecutionStatus.RUNNING
TERMINATED = WorkflowExecutionStatus.TERMINATED


async def record_upgrade(database):
    async with open_connection(database.owner) as conn:
        await conn.execute("INSERT INTO upgrades (version) VALUES ('next')")


async def describe(harness, workflow_id, run_id=None):
    return await harness.temporal.get_workflow_handle(workflow_id, run_id=run_id).describe()


async def wait_until_listed(harness, count):
    async def is_listed():
        return (await harness.temporal.count_workflows("ExecutionStatus = 'Running'")).count == count

    await until(is_listed)


@pytest.mark.core
async def test_open_run_continues_in_a_new_workflow_without_repeating_finished_jobs(idle_harness, database):
    harness = idle_harness
    gate = Gate()

    def tool(step_id, job):
        return (gate.tool if step_id == "b" else completed)(step_id, job)

    async with harness.workers(), harness.host(tool):
        run_id = await harness.start(graph(a=[], b=["a"]))
        await gate.entered()
        old = await harness.handle(run_id).describe()
        await record_upgrade(database)

        await asyncio.gather(*(replace_workflows(harness.pool, harness.temporal) for _ in range(2)))
        await harness.relay()
        new = await harness.handle(run_id).describe()
        await replace_workflows(harness.pool, harness.temporal)
        gate.open()

        assert await harness.wait_for_result(run_id) == "completed"
    assert (await describe(harness, old.id, old.run_id)).status is TERMINATED
    assert (await harness.handle(run_id).describe()).run_id == new.run_id != old.run_id
    assert await harness.value("SELECT array_agg(attempt) FROM jobs WHERE step_id = 'a'") == [1]
    assert await harness.value("SELECT count(*) FROM parked_units") == 0


async def test_nothing_is_replaced_without_an_upgrade(idle_harness):
    run_id = await idle_harness.start(graph(a=[]))

    await replace_workflows(idle_harness.pool, idle_harness.temporal)

    assert (await idle_harness.handle(run_id).describe()).status is RUNNING


async def test_interrupted_sender_starts_again_at_once(idle_harness, settings, database):
    harness = idle_harness
    async with open_delivery_harness(settings, harness.pool, harness.workspace_id) as deliveries:
        await deliveries.add_webhook(UNREACHABLE_URL)
        await deliveries.enqueue(cancelled(harness.workspace_id))
    workflow_id = await harness.value("SELECT workflow_id FROM commands WHERE kind = 'deliver'")
    await harness.relay()
    old = await describe(harness, workflow_id)
    await wait_until_listed(harness, 1)
    await record_upgrade(database)

    await replace_workflows(harness.pool, harness.temporal)
    await harness.relay()

    assert (await describe(harness, workflow_id, old.run_id)).status is TERMINATED
    assert (await describe(harness, workflow_id)).status is RUNNING


async def test_sweep_ends_without_an_alert_but_a_new_firing_and_others_workflows_stay(idle_harness, database):
    harness = idle_harness
    sweep = SWEEPS["frequent"]
    schedule_id = names.sweep_schedule_id(sweep.name)
    await harness.temporal.create_schedule(schedule_id, sweep_schedules.build_schedule(sweep))
    sweep_id = await sweep_schedules.run_now(harness.temporal, sweep)
    await harness.temporal.get_schedule_handle(schedule_id).pause()
    kept = {
        "firing": (names.SCHEDULE_FIRING_WORKFLOW, names.CORE_QUEUE),
        "other type": ("Checkout", names.CORE_QUEUE),
        "other queue": (names.SWEEP_WORKFLOW, "shop"),
    }
    for workflow_id, (workflow_type, queue) in kept.items():
        await harness.temporal.start_workflow(workflow_type, id=workflow_id, task_queue=queue)

    async def is_listed():
        listed = {each.id async for each in harness.temporal.list_workflows()}
        return listed >= {sweep_id, *kept}

    await until(is_listed)
    await record_upgrade(database)

    await replace_workflows(harness.pool, harness.temporal)

    assert (await describe(harness, sweep_id)).status is TERMINATED
    assert [(await describe(harness, each)).status for each in kept] == [RUNNING] * 3
    state = await sweep_schedules.read_schedule(harness.temporal, sweep)
    assert not await sweep_schedules.has_failed(harness.temporal, state)
