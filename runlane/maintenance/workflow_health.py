"""Detection and termination of run workflows that cannot progress.

Temporal retries a failing workflow task forever and lists its workflow as running. A new workflow has no
history to replay, and adopts the run from its rows.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import batched
from typing import Final
from uuid import UUID

from google.protobuf.timestamp_pb2 import Timestamp
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import (
    PendingWorkflowTaskState,
    WorkflowExecutionStatus,
    WorkflowTaskFailedCause,
)
from temporalio.api.history.v1 import HistoryEvent
from temporalio.api.workflowservice.v1 import (
    DescribeWorkflowExecutionRequest,
    DescribeWorkflowExecutionResponse,
    GetWorkflowExecutionHistoryReverseRequest,
    ListWorkflowExecutionsRequest,
)
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from runlane.core import names
from runlane.core.redaction.scrub import scrub_excerpt
from runlane.db import parking
from runlane.db.connection import Connection
from runlane.registry.lifecycle.states import RUNS, RunStatus

MAX_FAILURES: Final = 3
"""Consecutive failures that count as a problem. Fewer also happen on a busy or restarting worker."""
MAX_TASK_WAIT: Final = timedelta(minutes=1)
CLOSE_GRACE: Final = timedelta(seconds=10)
"""A workflow that ended this recently may have closed its run after the caller read the run."""
EXPLAIN_TIMEOUT_S: Final = 3.0
MAX_CONCURRENT_CHECKS: Final = 8
LIST_PAGE_SIZE: Final = 1_000
_RECENT_EVENTS: Final = 100
_TEMPORAL_IDENTITY: Final = "history-service"
_MAX_REASON_CHARS: Final = 300


@dataclass(frozen=True, slots=True)
class WorkflowProblem:
    """The reason why a run's workflow cannot progress. Tenants read it, so it quotes no error message."""

    cause: str
    remedy: str = ""
    """Empty if the remedy is a new workflow."""
    stuck_execution: str = ""
    """The Temporal run id of the workflow that must be terminated first."""

    @property
    def needs_new_workflow(self) -> bool:
        return not self.remedy

    def describe(self, run_id: UUID) -> str:
        replace = f"Replace it with `runlane run resume {run_id}`, or wait a minute for the recovery sweep."
        return f"The run's workflow {self.cause}. {self.remedy or replace}"


MISSING: Final = WorkflowProblem("does not exist in Temporal")
WAITING: Final = WorkflowProblem(
    "is waiting for a core worker", "Check that `runlane admin serve core` is running."
)
"""This also happens under load, so it is not parked. A missing worker has its own health check."""

LOOP: Final = parking.Loop("run workflows")
"""Under this name the sweep parks the runs with a problem, which the health check of that name reads."""


async def list_running(client: Client) -> set[UUID]:
    """Return the runs whose workflows Temporal lists as running. Raises `RPCError` if it is unavailable.

    The listing is eventually consistent, so confirm with `find_problem` before acting on it.
    """
    # `Client.list_workflows` would also decode the search attributes of each.
    request = ListWorkflowExecutionsRequest(
        namespace=client.namespace,
        query=f"WorkflowType = '{names.RUN_WORKFLOW}' AND ExecutionStatus = 'Running'",
        page_size=LIST_PAGE_SIZE,
    )
    run_ids = set()
    while True:
        page = await client.workflow_service.list_workflow_executions(request, retry=True)
        for each in page.executions:
            with suppress(ValueError):  # Runlane did not start a workflow with another form of id.
                run_ids.add(UUID(each.execution.workflow_id.removeprefix(names.RUN_PREFIX)))
        if not page.next_page_token:
            return run_ids
        request.next_page_token = page.next_page_token


async def record_problems(
    conn: Connection, checked: Sequence[UUID], problems: Mapping[UUID, WorkflowProblem]
) -> None:
    """Park the runs that have a problem, and unpark the rest of those that were checked."""
    faults = {run_id: problem for run_id, problem in problems.items() if problem is not WAITING}
    await parking.unpark(conn, LOOP, [run_id for run_id in checked if run_id not in faults])
    for run_id, problem in faults.items():
        await parking.park(conn, LOOP, run_id, problem.describe(run_id))


async def find_problem(client: Client, run_id: UUID) -> WorkflowProblem | None:
    """Check the workflow and the shards of an open run. Raises `RPCError` if Temporal is unavailable."""
    workflow = await _describe(client, names.run_workflow_id(run_id))
    if workflow is None:
        return MISSING
    info = workflow.workflow_execution_info
    if info.status == WorkflowExecutionStatus.WORKFLOW_EXECUTION_STATUS_TERMINATED:
        return WorkflowProblem(await _describe_termination(client, workflow))
    if info.HasField("close_time"):
        return WorkflowProblem("ended before the run did") if _age(info.close_time) > CLOSE_GRACE else None
    shards = [await _describe(client, child.workflow_id) for child in workflow.pending_children]
    executions = [workflow, *filter(None, shards)]
    for execution in executions:
        if failure := await _find_task_failure(client, execution):
            cause = failure if execution is workflow else f"has a shard that {failure}"
            return WorkflowProblem(cause, stuck_execution=info.execution.run_id)
    return next(filter(None, map(_find_worker_problem, executions)), None)


async def find_problems(
    client: Client, run_ids: Sequence[UUID], budget_s: float
) -> dict[UUID, WorkflowProblem | None]:
    """Apply `find_problem` to runs in order, for about `budget_s`. Return the results of those it reached."""
    clock = asyncio.get_running_loop().time
    until = clock() + budget_s
    results: dict[UUID, WorkflowProblem | None] = {}
    for group in batched(run_ids, MAX_CONCURRENT_CHECKS, strict=False):
        found = await asyncio.gather(*(find_problem(client, run_id) for run_id in group))
        results.update(zip(group, found, strict=True))
        if clock() > until:
            break
    return results


async def explain_workflow(
    client: Client, run_id: UUID, status: RunStatus, created_at: datetime
) -> str | None:
    """Return why a run's workflow cannot progress or could not be checked, or None if it is healthy."""
    if status in RUNS.terminal:
        return None
    try:
        async with asyncio.timeout(EXPLAIN_TIMEOUT_S):
            problem = await find_problem(client, run_id)
    except RPCError, RuntimeError, TimeoutError:  # A client that has never connected raises RuntimeError.
        return "Temporal did not respond, so the run's workflow was not checked. Run `runlane doctor`."
    if problem is MISSING and status is RunStatus.ACCEPTED:  # A core worker has yet to start it.
        problem = WAITING if datetime.now(UTC) - created_at > MAX_TASK_WAIT else None
    return problem.describe(run_id) if problem else None


async def terminate_if_stuck(client: Client, run_id: UUID) -> None:
    """Terminate a run's workflow with its shards, if the tasks of one of them keep failing. Idempotent.

    Raises:
        RPCError: Temporal is unavailable.
    """
    problem = await find_problem(client, run_id)
    if problem and problem.stuck_execution:
        # Naming the execution protects a replacement that another process has just started.
        handle = client.get_workflow_handle(names.run_workflow_id(run_id), run_id=problem.stuck_execution)
        try:
            await handle.terminate(reason=f"Runlane terminated this workflow because it {problem.cause}.")
        except RPCError as error:
            if error.status is not RPCStatusCode.NOT_FOUND:
                raise


async def _describe(client: Client, workflow_id: str) -> DescribeWorkflowExecutionResponse | None:
    request = DescribeWorkflowExecutionRequest(
        namespace=client.namespace, execution=WorkflowExecution(workflow_id=workflow_id)
    )
    try:
        return await client.workflow_service.describe_workflow_execution(request, retry=True)
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise
        return None


async def _list_recent_events(
    client: Client, workflow: DescribeWorkflowExecutionResponse
) -> Sequence[HistoryEvent]:
    """Return the end of a workflow's history, newest first."""
    request = GetWorkflowExecutionHistoryReverseRequest(
        namespace=client.namespace,
        execution=workflow.workflow_execution_info.execution,
        maximum_page_size=_RECENT_EVENTS,
    )
    response = await client.workflow_service.get_workflow_execution_history_reverse(request, retry=True)
    return response.history.events


async def _describe_termination(client: Client, workflow: DescribeWorkflowExecutionResponse) -> str:
    """Quote the reason only if Temporal itself gave it. An operator's is not meant for tenants."""
    for event in await _list_recent_events(client, workflow):
        termination = event.workflow_execution_terminated_event_attributes
        if termination.identity == _TEMPORAL_IDENTITY:
            return f"was terminated by Temporal ({scrub_excerpt(termination.reason, _MAX_REASON_CHARS)})"
    return "was terminated"


async def _find_task_failure(client: Client, workflow: DescribeWorkflowExecutionResponse) -> str | None:
    if not workflow.HasField("pending_workflow_task"):
        return None
    # Both counts are needed: a signal resets the task's attempt, and the history omits repeated attempts.
    causes = []
    for event in await _list_recent_events(client, workflow):
        if event.HasField("workflow_task_completed_event_attributes"):
            break
        if event.HasField("workflow_task_failed_event_attributes"):
            causes.append(event.workflow_task_failed_event_attributes.cause)
    if WorkflowTaskFailedCause.WORKFLOW_TASK_FAILED_CAUSE_NON_DETERMINISTIC_ERROR in causes:
        return "cannot be replayed by this version of Runlane (nondeterminism error)"
    if max(len(causes), workflow.pending_workflow_task.attempt - 1) >= MAX_FAILURES:
        return "keeps failing its workflow task (see the core worker's log)"
    return None


def _find_worker_problem(workflow: DescribeWorkflowExecutionResponse) -> WorkflowProblem | None:
    task = workflow.pending_workflow_task
    is_waiting = task.state == PendingWorkflowTaskState.PENDING_WORKFLOW_TASK_STATE_SCHEDULED
    if is_waiting and _age(task.scheduled_time) > MAX_TASK_WAIT:
        return WAITING
    for activity in workflow.pending_activities:  # A batch has only one attempt.
        if activity.attempt > MAX_FAILURES:
            return WorkflowProblem(
                f"keeps retrying the activity {activity.activity_type.name}",
                "Read its last failure in Temporal's UI, under Pending Activities.",
            )
    return None


def _age(time: Timestamp) -> timedelta:
    return datetime.now(UTC) - time.ToDatetime(UTC)
