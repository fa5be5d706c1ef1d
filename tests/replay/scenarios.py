"""Replay scenarios, each of which exercises one workflow path on real servers with as few jobs as
possible.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Final
from uuid import UUID, uuid4

import pytest
from temporalio.worker import Worker

from activities.deliveries import DeliveryActivities, SenderResources
from activities.schedules import ScheduleActivities
from activities.sweeps import SweepActivities, SweepBuckets
from runlane.alerts.integrations.transports.registry import build_transports
from runlane.bridge.bus.audit import AuditContext, StepIdentity
from runlane.core import names
from runlane.core.config import DispatchLimits
from runlane.core.crypto import Keyring
from runlane.core.outcomes import Outcome
from runlane.maintenance.model import SweepConfig, SweepPart
from runlane.processes.temporal_workers import RUNNER
from runlane.registry.definitions.model import parse_definition
from runlane.registry.definitions.service import save_definition
from runlane.registry.jobs import admission
from runlane.registry.runs import approvals, received_values
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from runlane.work.model import ClaimRef
from tests.support.bus.receivers import LOOPBACK, sender
from tests.support.registry.examples import EXAMPLES, Example, running_examples
from tests.support.registry.run_harness import Gate, RunHarness, graph
from tests.support.registry.task_steps import define, echo, fake_queue_worker, lanes
from tests.support.scanner.scan_host import FakeResult
from tests.support.waiting import WAIT_S
from tests.support.work.work_queue_harness import QueueHarness
from workflows.schedule_firing import FiringInput, ScheduleFiringWorkflow
from workflows.starters import start_deliveries
from workflows.sweeps import SweepInput, SweepWorkflow


@dataclass(frozen=True, slots=True)
class Execution:
    """A workflow execution; the latest one if `run_id` is None."""

    workflow_id: str
    run_id: str | None = None


@dataclass(frozen=True, slots=True)
class ScenarioResult:
    """A scenario's final status, and the executions to store by history name."""

    status: object
    executions: Mapping[str, Execution]


@dataclass(frozen=True, slots=True)
class Scenario:
    """A function that runs a scenario with its own workers, its history names and its expected status."""

    play: Callable[[RunHarness], Awaitable[ScenarioResult]]
    histories: tuple[str, ...]
    status: str


def _completed(step_id: str, job: ClaimedJobRow) -> FakeResult:
    return FakeResult()


async def _run_completed(harness: RunHarness) -> ScenarioResult:
    async with harness.workers(), harness.host(_completed):
        run_id = await harness.start(
            graph(a=[], b=["a"], c=["a"]),
        )
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_completed")


async def _background_admission(harness: RunHarness) -> ScenarioResult:
    """The request admits one chunk, the workflow a second, and a background activity the rest."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(admission, "CHUNK_SIZE", 2)
        async with harness.workers(), harness.host(_completed):
            run_id = await harness.start(graph(a=[]), count=7)
            status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_background_admission")


async def _step_failed(harness: RunHarness) -> ScenarioResult:
    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(Outcome.FATAL, error="no such thing") if step_id == "a" else FakeResult()

    async with harness.workers(), harness.host(tool):
        run_id = await harness.start(graph(a=[], b=["a"], side=[]))
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_step_failed_dependents_skipped")


async def _worker_lost(harness: RunHarness) -> ScenarioResult:
    """The first attempt times out and the second is also lost, which causes a back-off."""

    async def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        if job.attempt == 1:
            await asyncio.Event().wait()
        return FakeResult(None) if job.attempt == 2 else FakeResult()

    async with harness.workers(heartbeat_s=1), harness.host(tool):
        run_id = await harness.start(graph(a=[]))
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_worker_lost")


async def _worker_disconnected(harness: RunHarness) -> ScenarioResult:
    gate = Gate()
    async with harness.workers(), harness.host(gate.tool, slots=1) as host:
        run_id = await harness.start(graph(a=[]))
        await gate.entered()
        await harness.lose(host)
        async with harness.host(gate.tool):
            status = await harness.wait_for_result(run_id)
        gate.open()
    return _run_result(run_id, status, "run_worker_disconnected")


async def _disconnected_then_delayed(harness: RunHarness) -> ScenarioResult:
    """A batch is cancelled and the workflow then waits for its job, which any disconnect can lead to."""
    gate = Gate()

    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(None) if job.attempt == 2 else FakeResult()

    async with harness.workers(), harness.host(gate.tool, slots=1) as host:
        run_id = await harness.start(graph(a=[]))
        await gate.entered()
        await harness.lose(host)
        async with harness.host(tool):
            status = await harness.wait_for_result(run_id)
        gate.open()
    return _run_result(run_id, status, "run_worker_disconnected_then_delayed")


async def _tool_failed(harness: RunHarness) -> ScenarioResult:
    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(Outcome.TOOL_FAILED, error="exit status 1") if job.attempt == 1 else FakeResult()

    async with harness.workers(), harness.host(tool):
        run_id = await harness.start(graph(a=[]))
        await harness.until_timer(run_id)
        await harness.end_back_off(run_id)
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_tool_failed_then_retried")


async def _cancelled(harness: RunHarness) -> ScenarioResult:
    gate = Gate()
    async with harness.workers(), harness.host(gate.tool):
        run_id = await harness.start(graph(a=[], b=["a"]))
        await gate.entered()
        await harness.cancel(run_id)
        gate.open()
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_cancelled_while_running")


async def _cancelled_in_temporal(harness: RunHarness) -> ScenarioResult:
    gate = Gate()
    async with harness.workers(), harness.host(gate.tool):
        run_id = await harness.start(graph(a=[], b=["a"]))
        await gate.entered()
        await harness.handle(run_id).cancel()
        await harness.until("SELECT closed_at IS NOT NULL FROM job_histories WHERE id = $1", run_id)
        gate.open()
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_cancelled_in_temporal")


async def _sharded(harness: RunHarness) -> ScenarioResult:
    small = replace(harness, limits=DispatchLimits(window=1, budget=2, open_shards=1))
    async with harness.workers(), harness.host(_completed):
        run_id = await small.start(graph(a=[]), count=5)
        status = await harness.wait_for_result(run_id)
    result = _run_result(run_id, status, "run_sharded_step")
    shard = Execution(names.shard_workflow_id(run_id, "a", 0))
    return replace(result, executions={**result.executions, "step_shard": shard})


async def _results_grouped(harness: RunHarness) -> ScenarioResult:
    """In step `a`, the wait for more results ends early. In step `b`, it times out."""
    gate, started = Gate(), list[str]()

    async def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        started.append(step_id)
        if started.count(step_id) == 1:
            await (asyncio.sleep(0.3) if step_id == "a" else gate.tool(step_id, job))
        return FakeResult()

    waiting = replace(harness, limits=DispatchLimits(finalize_wait_s=1))
    async with harness.workers(), harness.host(tool):
        run_id = await waiting.start(graph(a=[], b=["a"]), count=2)
        await harness.until(
            "SELECT count(*) = 3 FROM jobs WHERE run_id = $1 AND status = 'completed'", run_id
        )
        gate.open()
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_results_grouped")


async def _hosts_flow(harness: RunHarness) -> ScenarioResult:
    """In an urgent run, one host passes step `b` while the other is still in step `a`."""
    gate = Gate()

    async def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return await gate.tool(step_id, job) if job.spec["host"] == "h2.lab.test" else FakeResult()

    steps = {"a": {"run": "portprobe", "tolerance": "50%"}, "b": {"run": "udpcheck", "needs": ["a"]}}
    async with harness.workers(), harness.host(tool):
        run_id = await harness.begin(parse_definition({"name": "test", "jobs": steps}), count=2)
        await harness.value("UPDATE jobs SET priority = 1 WHERE run_id = $1", run_id)
        await harness.relay()
        await harness.until(
            "SELECT count(*) = 2 FROM jobs WHERE run_id = $1 AND status = 'completed'", run_id
        )
        gate.open()
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_hosts_flow")


async def _resumed(harness: RunHarness) -> ScenarioResult:
    """The workflow is terminated during a batch, and a new one adopts the run."""
    gate = Gate()
    async with harness.workers(), harness.host(gate.tool):
        run_id = await harness.start(graph(a=[], b=["a"]))
        await gate.entered()
        await harness.handle(run_id).terminate("test")
        await harness.start_again(run_id)
        await harness.until("SELECT attempt = 2 FROM jobs WHERE run_id = $1 AND step_id = 'a'", run_id)
        gate.open()
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_resumed_after_termination")


async def _reset(harness: RunHarness) -> ScenarioResult:
    """The workflow is reset to its first task during a batch, and adopts the run again."""
    gate = Gate()
    async with harness.workers(), harness.host(gate.tool):
        run_id = await harness.start(graph(a=[], b=["a"]))
        await gate.entered()
        await harness.reset(run_id)
        await harness.until("SELECT attempt = 2 FROM jobs WHERE run_id = $1 AND step_id = 'a'", run_id)
        gate.open()
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_reset")


async def _merge_failed(harness: RunHarness) -> ScenarioResult:
    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(records=[{"name": f"bad.{job.spec['host']}"}])

    async with harness.workers(), harness.host(tool):
        async with harness.broken_merge():
            run_id = await harness.start(graph("dnsprobe", a=[]))
            await harness.until_timer(run_id)
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_merge_failed_then_retried")


async def _steps_completed(harness: RunHarness) -> ScenarioResult:
    """A scan, a task, a wait and an approval. The step for failures is skipped."""
    steps = define(
        scan={"run": "noop"},
        task=echo("scan"),
        pause={"run": "wait", "needs": ["task"], "config": {"duration": "1s"}},
        gate={"run": "approval", "needs": ["pause"]},
        alert=echo("gate", when="failure"),
    )
    async with harness.workers(), harness.host(_completed), fake_queue_worker(harness), lanes(harness):
        run_id = await harness.start(steps)
        await harness.until(
            "SELECT blocked_reasons::text ~ 'approval' FROM job_histories WHERE id = $1", run_id
        )
        async with harness.pool.acquire() as conn, conn.transaction():
            gate = StepIdentity(harness.workspace_id, run_id, "gate")
            await approvals.decide(conn, gate, AuditContext(), is_approved=True)
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_task_wait_approval_with_codes")


async def _steps_failed(harness: RunHarness) -> ScenarioResult:
    """A task fails and an approval times out. Both clean-up steps run."""
    steps = define(
        task=echo(fails=True),
        gate={"run": "approval", "config": {"timeout": "1s"}},
        alert=echo("task", when="failure"),
        unlock=echo("task", "gate", when="always"),
    )
    async with harness.workers(), fake_queue_worker(harness):
        run_id = await harness.start(steps)
        async with lanes(harness):
            status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_failed_then_cleaned_up_attended")


async def _steps_cancelled(harness: RunHarness) -> ScenarioResult:
    """The workflow is cancelled in Temporal during a wait, and still runs the clean-up step."""
    steps = define(pause={"run": "wait", "config": {"duration": "1h"}}, unlock=echo("pause", when="always"))
    async with harness.workers(), fake_queue_worker(harness):
        run_id = await harness.start(steps)
        await harness.until_timer(run_id)
        await harness.handle(run_id).cancel()
        async with lanes(harness):
            status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_cancelled_then_cleaned_up_attended")


async def _slow_clean_up(harness: RunHarness) -> ScenarioResult:
    """After a cancellation, the workflow waits for a clean-up step that outlasts its local activity."""
    slow = echo("pause", when="always", holds=True)
    steps = define(pause={"run": "wait", "config": {"duration": "1h"}}, slow=slow)
    async with harness.workers(), fake_queue_worker(harness), lanes(harness):
        run_id = await harness.start(steps)
        await harness.until_timer(run_id)
        await harness.handle(run_id).cancel()
        await _complete_slow_step(harness, run_id)
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_cancelled_then_cleaned_up_slowly")


async def _complete_slow_step(harness: RunHarness, run_id: UUID) -> None:
    """Complete the task of the step `slow` once the workflow has handed it over to the lanes process."""
    await harness.until(
        "SELECT s.is_slow FROM run_steps s JOIN jobs j USING (run_id, step_id) "
        "WHERE s.run_id = $1 AND j.step_id = 'slow' AND j.status = 'in_progress'",
        run_id,
    )
    held = "SELECT workspace_id, id, lease_token FROM work_items WHERE label = $1 AND status = 'running'"
    (ref,) = await harness.pool.fetch(held, names.run_subject(run_id))
    await QueueHarness(harness.pool, harness.workspace_id).complete(ClaimRef(*ref))


async def _steps_attended(harness: RunHarness) -> ScenarioResult:
    """Two quick tasks, a value that is received, and a task that outlasts its local activity."""
    steps = define(
        first=echo(),
        second=echo("first"),
        payment={"run": "receive", "needs": ["second"]},
        slow=echo("payment", holds=True),
        last=echo("slow"),
    )
    async with harness.workers(), fake_queue_worker(harness), lanes(harness):
        run_id = await harness.start(steps)
        await harness.until_timer(run_id)
        async with harness.pool.acquire() as conn, conn.transaction():
            payment = StepIdentity(harness.workspace_id, run_id, "payment")
            await received_values.send_value(conn, payment, 5, AuditContext())
        await _complete_slow_step(harness, run_id)
        status = await harness.wait_for_result(run_id)
    return _run_result(run_id, status, "run_quick_received_slow")


async def _linked(harness: RunHarness) -> ScenarioResult:
    """A child whose end calls off a wait, in the first run of a chain."""
    jobs = {
        "called": {"run": "child", "config": {"workflow": "test"}},
        "later": {"run": "wait", "config": {"duration": "1d"}, "unless": "called"},
        "again": echo("called", value={}),
    }
    chain = parse_definition({"name": "chain", "jobs": jobs, "repeat": {"step": "again", "burst": 2}})
    async with harness.workers(), fake_queue_worker(harness), lanes(harness):
        async with harness.pool.acquire() as conn, conn.transaction():
            await save_definition(
                conn, harness.workspace_id, define(only=echo()), AuditContext(may_enqueue=True)
            )
        run_id = await harness.start(chain)
        status = await harness.wait_for_result(run_id)
        await harness.until("SELECT count(*) > 0 FROM pauses WHERE workspace_id = $1", harness.workspace_id)
        await harness.cancel(run_id)
    return _run_result(run_id, status, "run_child_then_next_run")


async def _sweep(harness: RunHarness) -> ScenarioResult:
    """A sweep has two parts, and the second takes several iterations."""
    buckets = SweepBuckets(harness.storage, harness.storage)
    activities = SweepActivities(harness.pool, harness.temporal, buckets, SweepConfig())
    parts = Worker(harness.temporal, task_queue=names.SWEEP_QUEUE, activities=[activities.sweep])
    async with harness.workers(), parts:
        handle = await harness.temporal.start_workflow(
            SweepWorkflow.run,
            SweepInput("recorded", [SweepPart.LATE_NUDGES, SweepPart.OLD_ROWS]),
            id=names.sweep_schedule_id("recorded"),
            task_queue=names.CORE_QUEUE,
        )
        result = await asyncio.wait_for(handle.result(), WAIT_S)
    status = "completed" if result.parts.keys() == {SweepPart.LATE_NUDGES, SweepPart.OLD_ROWS} else "failed"
    return ScenarioResult(status, {"sweep_two_parts": Execution(handle.id)})


async def _buffered_firing(harness: RunHarness) -> ScenarioResult:
    """A firing is buffered until the previous run ends."""
    spec = {"cron": "0 0 1 1 *", "time_zone": "UTC", "jitter_s": 0, "overlap": "buffer_one",
            "catch_up_s": 60, "ends_at": None}  # fmt: skip
    definition = graph(a=[]).as_json()
    target_id = await harness.value(
        "INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'domain', 'lab.test') RETURNING id",
        harness.workspace_id,
    )
    run = {
        "definition": definition,
        "scope": {"targets": [str(target_id)]},
        "config": {},
        "priority": "normal",
    }
    schedule_id = await harness.value(
        "INSERT INTO schedules (workspace_id, name, run, spec) VALUES ($1, 'recorded', $2, $3) RETURNING id",
        harness.workspace_id, run, spec,
    )  # fmt: skip
    first_at, second_at = (datetime(2026, month, 1, tzinfo=UTC) for month in (1, 2))
    worker = Worker(
        harness.temporal,
        task_queue=names.CORE_QUEUE,
        workflows=[ScheduleFiringWorkflow],
        activities=[ScheduleActivities(harness.pool).decide_firing],
        workflow_runner=RUNNER,
    )
    async with worker:
        start = partial(
            harness.temporal.start_workflow, ScheduleFiringWorkflow.run, task_queue=names.CORE_QUEUE
        )
        first = await start(FiringInput(str(schedule_id), first_at), id=f"schedule/{schedule_id}/fire-1")
        ran = await asyncio.wait_for(first.result(), WAIT_S)
        second = await start(FiringInput(str(schedule_id), second_at), id=f"schedule/{schedule_id}/fire-2")
        await harness.until("SELECT EXISTS (SELECT FROM schedule_firings WHERE outcome = 'buffered')")
        await harness.cancel(UUID(ran.run_id))
        firing = await asyncio.wait_for(second.result(), WAIT_S)
    return ScenarioResult(firing.outcome, {"firing_buffered": Execution(second.id)})


async def _delivered(harness: RunHarness) -> ScenarioResult:
    """The delivery workflow runs once for an integration that no longer exists."""
    async with sender() as (client, _):
        outbound = SenderResources(client, build_transports(LOOPBACK), Keyring())
        worker = Worker(
            harness.temporal,
            task_queue=names.DELIVERY_QUEUE,
            activities=[DeliveryActivities(harness.pool, outbound).deliver],
        )
        workflow_id = f"{names.DELIVER_PREFIX}{uuid4()}"
        async with harness.workers(), worker:
            await start_deliveries(harness.temporal, workflow_id, str(harness.workspace_id))
            handle = harness.temporal.get_workflow_handle(workflow_id)
            attempts = await asyncio.wait_for(handle.result(), WAIT_S)
    return ScenarioResult(
        "completed" if attempts == 0 else "failed", {"deliver_once": Execution(workflow_id)}
    )


def _history_name(example: Example) -> str:
    """Name an example's history. Those without the suffix are from before tasks had local activities."""
    return f"run_example_{example.name}_attended"


async def _example(example: Example, harness: RunHarness) -> ScenarioResult:
    async with running_examples(harness):
        run_id = await example.play(harness)
    return _run_result(run_id, await harness.wait_for_result(run_id), _history_name(example))


def _run_result(run_id: UUID, status: object, name: str) -> ScenarioResult:
    return ScenarioResult(status, {name: Execution(names.run_workflow_id(run_id))})


PATH_SCENARIOS: Final = (
    Scenario(_run_completed, ("run_completed",), "completed"),
    Scenario(_background_admission, ("run_background_admission",), "completed"),
    Scenario(_step_failed, ("run_step_failed_dependents_skipped",), "failed"),
    Scenario(_worker_lost, ("run_worker_lost",), "completed"),
    Scenario(_worker_disconnected, ("run_worker_disconnected",), "completed"),
    Scenario(_disconnected_then_delayed, ("run_worker_disconnected_then_delayed",), "completed"),
    Scenario(_tool_failed, ("run_tool_failed_then_retried",), "completed"),
    Scenario(_cancelled, ("run_cancelled_while_running",), "cancelled"),
    Scenario(_cancelled_in_temporal, ("run_cancelled_in_temporal",), "cancelled"),
    Scenario(_sharded, ("run_sharded_step", "step_shard"), "completed"),
    Scenario(_results_grouped, ("run_results_grouped",), "completed"),
    Scenario(_hosts_flow, ("run_hosts_flow",), "completed"),
    Scenario(_resumed, ("run_resumed_after_termination",), "completed"),
    Scenario(_reset, ("run_reset",), "completed"),
    Scenario(_merge_failed, ("run_merge_failed_then_retried",), "completed"),
    Scenario(_steps_completed, ("run_task_wait_approval_with_codes",), "completed"),
    Scenario(_steps_failed, ("run_failed_then_cleaned_up_attended",), "failed"),
    Scenario(_steps_cancelled, ("run_cancelled_then_cleaned_up_attended",), "cancelled"),
    Scenario(_slow_clean_up, ("run_cancelled_then_cleaned_up_slowly",), "cancelled"),
    Scenario(_steps_attended, ("run_quick_received_slow",), "completed"),
    Scenario(_linked, ("run_child_then_next_run",), "completed"),
    Scenario(_sweep, ("sweep_two_parts",), "completed"),
    Scenario(_buffered_firing, ("firing_buffered",), "ran"),
    Scenario(_delivered, ("deliver_once",), "completed"),
)
SCENARIOS: Final = (
    *PATH_SCENARIOS,
    *(Scenario(partial(_example, each), (_history_name(each),), each.status) for each in EXAMPLES),
)
