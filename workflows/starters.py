"""Starts the workflow of a run: the one place that knows its id, policies and search attributes.

Starts the workflow that delivers to an endpoint: the one place that knows its policies.

Starts the workflow that keeps a lane of work pumping: the one place that knows its policies.
"""

from dataclasses import dataclass
from uuid import UUID

from temporalio.client import Client
from temporalio.common import (
    Priority,
    SearchAttributeKey,
    SearchAttributePair,
    TypedSearchAttributes,
    WorkflowIDConflictPolicy,
    WorkflowIDReusePolicy,
)

from runlane.core import names
from workflows.delivery import DeliverInput, DeliverWorkflow
from workflows.dispatcher import DispatchLimits
from workflows.run import RUN_STATUS, RunInput, RunWorkflow
from workflows.work_lane import WorkLane, WorkLaneInput

WORKSPACE = SearchAttributeKey.for_keyword(names.SA_WORKSPACE)
RUN_KIND = SearchAttributeKey.for_keyword(names.SA_RUN_KIND)


@dataclass(frozen=True, slots=True)
class RunToStart:
    """A run's row, as far as Temporal shows it."""

    run_id: UUID
    workspace_id: UUID
    summary: str
    kind: str


async def start_run_workflow(client: Client, run: RunToStart, limits: DispatchLimits) -> None:
    """Starts the run's workflow, or finds it running: a second call does nothing.

    A run that has ended may be started again; its workflow reads the rows and returns at once.

    Raises:
        temporalio.service.RPCError: Temporal does not answer or refuses.
    """
    await client.start_workflow(
        RunWorkflow.run,
        RunInput(str(run.run_id), str(run.workspace_id), limits),
        id=names.run_workflow_id(run.run_id),
        task_queue=names.CORE_QUEUE,
        id_reuse_policy=WorkflowIDReusePolicy.ALLOW_DUPLICATE,
        id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
        search_attributes=TypedSearchAttributes(
            [
                SearchAttributePair(WORKSPACE, str(run.workspace_id)),
                SearchAttributePair(RUN_KIND, run.kind),
                SearchAttributePair(RUN_STATUS, "accepted"),
            ]
        ),
        static_summary=run.summary,
    )


async def start_deliveries(client: Client, workflow_id: str, workspace_id: str) -> None:
    """Has one more turn made at an endpoint, by the workflow that runs there or by a new one. Repeatable.

    Its turns take their places in the name of the workspace: they inherit the key.

    Raises:
        temporalio.service.RPCError: Temporal does not answer or refuses.
    """
    await client.start_workflow(
        DeliverWorkflow.run,
        DeliverInput(str(names.parse_integration_id(workflow_id))),
        id=workflow_id,
        task_queue=names.CORE_QUEUE,
        id_reuse_policy=WorkflowIDReusePolicy.ALLOW_DUPLICATE,
        priority=Priority(fairness_key=workspace_id),
        start_signal=names.NUDGE_SIGNAL,
        static_summary="deliveries to an integration",
    )


async def request_poll(client: Client, lane: str, queue: str) -> None:
    """Has a pump run on the worker of a queue, by the workflow of the lane or by a new one. Repeatable.

    Raises:
        temporalio.service.RPCError: Temporal does not answer or refuses.
    """
    await client.start_workflow(
        WorkLane.run,
        WorkLaneInput(lane),
        id=names.work_lane_workflow_id(lane),
        task_queue=names.CORE_QUEUE,
        id_reuse_policy=WorkflowIDReusePolicy.ALLOW_DUPLICATE,
        start_signal=names.POLL_SIGNAL,
        start_signal_args=[queue],
        static_summary=f"work items of the lane {lane}",
    )
