"""Functions that start Runlane's workflows, each with its workflow id, policies and search attributes.

They are safe to repeat, and raise `RPCError` if Temporal is unavailable or rejects the request.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

import structlog
from temporalio.client import Client
from temporalio.common import (
    Priority,
    SearchAttributeKey,
    SearchAttributePair,
    TypedSearchAttributes,
    WorkflowIDConflictPolicy,
    WorkflowIDReusePolicy,
)
from temporalio.service import RPCError, RPCStatusCode

from runlane.core import names
from runlane.core.config import DispatchLimits
from runlane.db.commands import RunLabel
from workflows.delivery import DeliverInput, DeliverWorkflow
from workflows.display import to_keyword, to_keywords, to_summary
from workflows.run import LIMITS_MEMO, RUN_KIND, RunInput, RunWorkflow
from workflows.timeline import RUN_STATUS

log = structlog.get_logger(__name__)

WORKSPACE = SearchAttributeKey.for_keyword(names.SA_WORKSPACE)
DEFINITION = SearchAttributeKey.for_keyword(names.SA_DEFINITION)
PARENT_RUN = SearchAttributeKey.for_keyword(names.SA_PARENT_RUN)
RUN_KEY = SearchAttributeKey.for_keyword(names.SA_RUN_KEY)
CHAIN = SearchAttributeKey.for_keyword(names.SA_CHAIN)
TARGETS = SearchAttributeKey.for_keyword_list(names.SA_TARGETS)


@dataclass(frozen=True, slots=True)
class RunToStart:
    """A run whose workflow is to be started, with the attributes to show in Temporal's UI."""

    run_id: UUID
    workspace_id: UUID
    kind: str
    label: RunLabel = field(default_factory=RunLabel)


async def start_run_workflow(
    client: Client, run: RunToStart, limits: DispatchLimits, console_url: str = "", *, with_key: bool = False
) -> None:
    """Start the workflow of a run, unless that workflow is already running.

    If the run has already finished, the new workflow ends immediately. With `console_url`, the
    workflow's summary links to the run's page. `with_key` adds the run's key, if Temporal has that attribute.
    """
    summary = re.sub(r"[\\`*\[\]<>]", r"\\\g<0>", run.label.summary)  # Temporal's UI renders Markdown.
    link = f"[Open in Runlane]({console_url}{names.CONSOLE_PATH}/runs/{run.run_id})" if console_url else ""
    linked = {PARENT_RUN: run.label.parent_id, CHAIN: run.label.chain_id}
    attributes: list[SearchAttributePair[Any]] = [
        SearchAttributePair(WORKSPACE, str(run.workspace_id)),
        SearchAttributePair(RUN_KIND, run.kind),
        SearchAttributePair(DEFINITION, to_keyword(run.label.definition)),
        SearchAttributePair(TARGETS, to_keywords(run.label.targets)),
        SearchAttributePair(RUN_STATUS, "accepted"),
        *(SearchAttributePair(key, str(run_id)) for key, run_id in linked.items() if run_id),
    ]
    static_summary = to_summary(summary, f" · {link}" if summary and link else link)
    if with_key and run.label.key:
        key = SearchAttributePair(RUN_KEY, to_keyword(run.label.key))
        try:
            return await _start_run(client, run, limits, [*attributes, key], static_summary)
        except RPCError as error:
            if error.status is not RPCStatusCode.INVALID_ARGUMENT:
                raise
            log.warning(
                "run_key_not_sent", remedy=f"Register the search attribute {names.SA_RUN_KEY} (Keyword)."
            )
    return await _start_run(client, run, limits, attributes, static_summary)


async def _start_run(
    client: Client,
    run: RunToStart,
    limits: DispatchLimits,
    attributes: Sequence[SearchAttributePair[Any]],
    summary: str,
) -> None:
    await client.start_workflow(
        RunWorkflow.run,
        RunInput(str(run.run_id), str(run.workspace_id), to_summary(run.label.summary)),
        id=names.run_workflow_id(run.run_id),
        task_queue=names.CORE_QUEUE,
        id_reuse_policy=WorkflowIDReusePolicy.ALLOW_DUPLICATE,
        id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
        search_attributes=TypedSearchAttributes(attributes),
        request_eager_start=True,
        memo={LIMITS_MEMO: limits},
        static_summary=summary,
    )


async def start_deliveries(client: Client, workflow_id: str, workspace_id: str) -> None:
    """Start the workflow that sends an integration's pending messages, or signal it if it is running.

    Its activities use the workspace as their Temporal fairness key, so that one tenant cannot starve others.
    """
    await client.start_workflow(
        DeliverWorkflow.run,
        DeliverInput(str(names.parse_integration_id(workflow_id))),
        id=workflow_id,
        task_queue=names.CORE_QUEUE,
        id_reuse_policy=WorkflowIDReusePolicy.ALLOW_DUPLICATE,
        priority=Priority(fairness_key=workspace_id),
        start_signal=names.NUDGE_SIGNAL,
        static_summary="Send deliveries to an integration",
    )
