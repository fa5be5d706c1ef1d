"""A loop that works page by page reaches its last page. Each test makes the pages small."""

import asyncio
import math
from datetime import timedelta
from functools import partial
from typing import Any
from uuid import UUID, uuid4

import pytest
from temporalio.testing import ActivityEnvironment
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from activities.runs import RunActivities, StepRef
from api.streaming import feed_hub
from lanes.tasks import backlogs, summaries
from runlane.alerts.notifications.feeds import BUS_FEED
from runlane.core import names
from runlane.db.connection import Pool
from runlane.db.listener import listening, run_on_notify
from runlane.inventory.statistics.summaries import rebuild_all
from runlane.maintenance import workflow_health
from runlane.maintenance.model import SweepPart
from runlane.registry.fleet import presence
from runlane.registry.jobs import step_warnings
from runlane.registry.policies.exclusions import skip_jobs
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.inboxes import failed, sequence_events
from tests.support.factories import insert_target
from tests.support.guards import commit, count_events
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.registry.manual_runs import Flow
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.registry.task_steps import echo
from tests.support.waiting import until
from workflows.sweeps import SweepInput, SweepWorkflow

pytestmark = pytest.mark.integration

ELEMENTS = [1, 2, 3, 4, 5]
EACH = echo() | {"for_each": "list"}


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    for constant in (
        "activities.sweeps.PAGE_SIZE",
        "runlane.bridge.bus.outbox.INSERT_CHUNK",
        "runlane.registry.jobs.admission.CHUNK_SIZE",
        "runlane.registry.jobs.elements.MAX_SOURCE_JOBS",
        "runlane.registry.jobs.undo_jobs.MAX_SOURCE_JOBS",
        "runlane.registry.runs.task_steps.BATCH_JOBS",
        "runlane.registry.jobs.step_warnings.REVIEW_BATCH_STEPS",
        "runlane.work.admin.CHUNK_SIZE",
    ):
        monkeypatch.setattr(constant, 2)


async def test_every_element_is_processed_passed_on_and_undone(flow: Flow) -> None:
    await flow.start(
        ELEMENTS,
        charge=EACH,
        mail=echo() | {"for_each": "charge"},
        last=echo("mail"),
        refund=echo() | {"undoes": "charge", "for_each": "charge"},
    )

    charged = await flow.complete("receipt")
    mailed = await flow.complete()
    await flow.crash()
    refunded = await flow.complete()

    assert len(charged) == len(mailed) == len(refunded) == len(ELEMENTS)
    assert await flow.state() == ("failed", [])


async def test_cancellation_reaches_the_item_of_every_element(flow: Flow, pool: Pool) -> None:
    await flow.start(ELEMENTS, charge=EACH)
    await flow.advance()

    await flow.post("cancel")

    assert await pool.fetchval("SELECT count(*) FROM work_items WHERE status = 'cancelled'") == len(ELEMENTS)


async def test_one_pass_reviews_and_advances_every_step(flow, pool, monkeypatch):
    monkeypatch.setattr(step_warnings, "MIN_REVIEW_AGE", timedelta(0))
    flow.id = await flow.runs.start({name: echo() for name in "abcde"})
    items = await flow.claim()
    await pool.execute("UPDATE run_steps SET warning = 'outdated'")

    await commit(pool, step_warnings.review_all)
    assert await pool.fetchval("SELECT count(*) FROM run_steps WHERE warning = 'outdated'") == 0

    await flow.queue.complete(*(each.ref for each in items))
    await backlogs.TaskStepLoop(pool).run_pass()
    assert await pool.fetchval("SELECT count(*) FROM commands WHERE payload ? 'step'") == 5
    await flow.advance()
    assert await count_events(pool, "job.completed") == 5


async def test_every_job_of_a_scan_is_admitted_and_can_be_skipped(
    idle_harness: RunHarness, pool: Pool
) -> None:
    run_id = await idle_harness.begin(graph(a=[]), 7)

    await ActivityEnvironment().run(RunActivities(pool, heartbeat_s=30).admit_rest, StepRef(str(run_id), "a"))
    await commit(pool, partial(skip_jobs, job_ids=await pool.fetchval("SELECT array_agg(id) FROM jobs")))

    assert await count_events(pool, "job.skipped") == 7


async def test_plan_counts_every_job(api: ApiHarness, caller: Caller) -> None:
    targets = [await api.add_target(caller, f"{name}.lab.test") for name in "abcdefg"]
    body = {"definition": graph(a=[]).as_json(), "scope": {"targets": targets}}

    plan = (await caller.http.post("/v1/runs?plan=true", json=body)).json()

    assert plan["steps"][0]["jobs"] == 7


async def test_worker_is_told_of_every_cancelled_job(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(presence, "MAX_JOBS_PER_MESSAGE", 2)
    rows: Any = [{"worker_id": "w", "id": uuid4(), "attempt": 1} for _ in ELEMENTS]
    messages: list[str | None] = []

    async with pool.acquire() as conn, listening(conn, names.CONTROL_CHANNEL, messages.append):
        await presence.notify_workers(conn, rows)

        await until(lambda: all(str(row["id"]) in str(messages) for row in rows))


async def test_one_wake_up_announces_the_scan_of_every_target(
    idle_harness: RunHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def wake_once(_pool: Pool, _channel: str, step: Any, *_: object) -> None:
        await step()

    monkeypatch.setattr("runlane.registry.scan_jobs.events.TARGETS_PER_CHUNK", 2)
    monkeypatch.setattr(backlogs, "run_on_notify", wake_once)
    await dispatched_run(pool, idle_harness.workspace_id, RunShape("dnsprobe", jobs_each=5))

    await backlogs.run_scan_events(pool, asyncio.Event())

    assert await count_events(pool, "target.scan.started") == 5


async def test_sweep_workflow_deletes_every_page_of_old_rows(
    sweeps: SweepHarness, workspace_id: UUID
) -> None:
    await sweeps.pool.execute(
        """INSERT INTO commands (workspace_id, kind, workflow_id, done_at)
           SELECT $1, 'nudge', n::text, '2020-01-01' FROM generate_series(1, 5) n""",
        workspace_id,
    )
    request = SweepInput("rows", [SweepPart.OLD_ROWS])

    async with Worker(
        sweeps.temporal,
        task_queue=names.SWEEP_QUEUE,
        workflows=[SweepWorkflow],
        activities=[sweeps.activities.sweep],
        workflow_runner=UnsandboxedWorkflowRunner(),
    ):
        await sweeps.temporal.execute_workflow(
            SweepWorkflow.run, request, id="rows", task_queue=names.SWEEP_QUEUE
        )

    assert await sweeps.pool.fetchval("SELECT count(*) FROM commands") == 0


async def test_loop_with_more_pages_does_not_wait_for_a_notification(pool: Pool) -> None:
    stop = asyncio.Event()
    pages = list(ELEMENTS)

    async def step() -> bool:
        pages.pop()
        if not pages:
            stop.set()
        return True

    loop = asyncio.create_task(run_on_notify(pool, "pages", step, timedelta(hours=1), stop))
    try:
        await until(lambda: not pages)
    finally:
        stop.set()
        await loop


async def test_every_workflow_is_examined(sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workflow_health, "MAX_CONCURRENT_CHECKS", 2)
    run_ids = [uuid4() for _ in ELEMENTS]

    assert list(await workflow_health.find_problems(sweeps.temporal, run_ids, math.inf)) == run_ids


async def test_every_stale_summary_is_refreshed(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(summaries, "PAGE_SIZE", 2)
    for name in "abc":
        await insert_target(pool, workspace_id, "domain", f"{name}.test")
    await commit(pool, rebuild_all)

    await summaries.update_summaries(pool)

    assert await summaries.refresh_stale(pool) == 0


async def test_one_poll_of_the_live_feed_catches_up(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed_hub, "CHUNK_SIZE", 2)
    hub = feed_hub.FeedHub(pool, BUS_FEED)
    await sequence_events(pool, [failed(workspace_id) for _ in ELEMENTS])

    await hub._advance()

    assert hub._position == len(ELEMENTS)
