# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Prepares a rerun on the current release, to which an open or failed run hands over its work.

`plan_handover` selects the steps, and `step_fit` judges the stored values. This module ends an open run,
and refuses a handover that would lose an effect or a refusal. `rerun` then stores the new run.

Source: `docs/guides/workflows/deploy.md`, "Move a run to the current release".
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.core.errors import Conflict, Invalid
from runlane.core.validation import raising_refused
from runlane.db.connection import Connection
from runlane.db.tables import job_histories
from runlane.registry.compatibility.step_fit import RunData, RunFit, declare
from runlane.registry.compatibility.stored_runs import CodeLoader
from runlane.registry.definitions.model import Definition
from runlane.registry.definitions.service import ResolvedDefinition, read_definition
from runlane.registry.jobs import task_jobs
from runlane.registry.jobs.workflow_jobs import REFUSED
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.guards import COMPLETED
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.runs import cancel, sent_values
from runlane.registry.runs.lookups import LockedRun, load_input, lock_run
from runlane.registry.runs.run_states import load_steps
from runlane.work import large_values
from runlane.work.declared_types import Misfit, Reader
from runlane.work.large_values import Holder
from runlane_sdk._engine.arguments import INPUT, get_input_key
from runlane_sdk._engine.handovers import NO_FIT, PastWork, list_discarded, plan_handover
from runlane_sdk._engine.rerun_plans import RerunPlan
from runlane_sdk._engine.reruns import EndedRun, Rerun, RerunRequest, decide_handover
from runlane_sdk._engine.run_state import StopRequest
from runlane_sdk._engine.step_graph import Step, WorkflowTool, list_undone
from runlane_sdk._values.large_values import MAX_INLINE_INPUT_BYTES, Splitter

# An approval counts by its latest decision, in this run or in one that it repeats.
_PAST_WORK: Final = f"""
SELECT coalesce(array_agg(step_id) FILTER (WHERE has_completed), '{{}}') AS completed,
  coalesce(array_agg(step_id) FILTER (WHERE decision = '{REFUSED}'), '{{}}') AS refused
FROM (
  SELECT j.step_id,
    bool_or(j.tool_id <> '{WorkflowTool.APPROVAL}' AND j.run_id = coalesce(s.copied_from, s.run_id)
            AND (j.status = {COMPLETED} OR j.child_id IS NOT NULL)) AS has_completed,
    (array_agg(coalesce(j.reason, '') ORDER BY j.id DESC) FILTER (
      WHERE j.tool_id = '{WorkflowTool.APPROVAL}' AND (j.status = {COMPLETED} OR j.reason = '{REFUSED}')))[1]
      AS decision
  FROM jobs j JOIN run_steps s ON (s.run_id, s.step_id) = ($2, j.step_id)
  WHERE j.workspace_id = $1 AND j.run_id = ANY ($3::uuid[] || $2::uuid) GROUP BY j.step_id) steps
"""

_UNFINISHED_CHILDREN: Final = f"""
SELECT id FROM job_histories
WHERE workspace_id = $1 AND parent_id = $2 AND status <> '{RunStatus.COMPLETED}' AND {run_links.IS_LAST}
"""


@dataclass(frozen=True, slots=True)
class Handover:
    """A run as its rerun on another release takes it over, with that release's definition."""

    run: LockedRun
    definition: Definition
    rerun: Rerun


async def end_open_run(conn: Connection, run: LockedRun, audit: AuditContext) -> LockedRun:
    """Cancel a locked run and its children without compensating them, and return the ended run.

    Raises:
        Conflict: `run.busy` if one of their tasks is running.
    """
    await _lock_idle_tree(conn, run.workspace_id, run.id)
    reason = "It goes on in a rerun on the current release."
    await cancel.cancel_run(
        conn, run.workspace_id, run.id, replace(audit, reason=reason), StopRequest.HAND_OVER
    )
    return await lock_run(conn, run.workspace_id, run.id)


async def _lock_idle_tree(conn: Connection, workspace_id: UUID, run_id: UUID) -> None:
    """Keep the tasks of a run and its descendants from starting."""
    await task_jobs.copy_run_outcomes(conn, run_id, None)
    steps = await load_steps(conn, run_id)
    for step in (step for step in steps if step.task and step.is_open):
        if (await task_jobs.lock_live_jobs(conn, workspace_id, run_id, step.step_id)).started:
            detail = (
                f"Step '{step.step_id}' of run '{run_id}' is running, and its outcome would be lost. Try "
                "again when it has ended. To keep further steps from starting, use `runlane run pause`."
            )
            raise Conflict(detail, code="run.busy")
    for child_id in await run_links.lock_open_runs(conn, workspace_id, job_histories.c.parent_id == run_id):
        await _lock_idle_tree(conn, workspace_id, child_id)


async def prepare(
    conn: Connection, run: LockedRun, ended: EndedRun, target: ResolvedDefinition, request: RerunRequest
) -> Handover:
    """Decide what a rerun with the `target` definition keeps and repeats.

    Raises:
        Conflict: `run.no_fit` if the run, or a child that the rerun would resume, cannot be handed over;
            those of `decide_handover`.
    """
    definition, past = await _load_target(conn, run, target.definition)
    with raising_refused():
        rerun = decide_handover(ended, definition, past, request)
    moved = await _fit_values(conn, run, ended.steps, replace(target, definition=definition), rerun.plan)
    await _check_children(conn, run, target.release)
    return Handover(moved, await read_definition(conn, run.workspace_id, moved.definition), rerun)


async def _load_target(conn: Connection, run: LockedRun, target: Definition) -> tuple[Definition, PastWork]:
    known = {"*", *(step.step_id for step in target.steps)}
    overrides = {step_id: each for step_id, each in run.overrides.items() if step_id in known}
    (row,) = await conn.fetch(_PAST_WORK, run.workspace_id, run.id, run.earlier_runs)
    own = await read_definition(conn, run.workspace_id, run.definition)
    return replace(target, on=()).with_config(overrides), PastWork(own, row["completed"], row["refused"])


async def _check_children(conn: Connection, parent: LockedRun, release: str | None) -> None:
    """Refuse now what would otherwise fail the new run when it comes to resume a child."""
    workflows = (await CodeLoader(conn, parent.workspace_id).load(release)).workflows
    for (child_id,) in await conn.fetch(_UNFINISHED_CHILDREN, parent.workspace_id, parent.id):
        child = await lock_run(conn, parent.workspace_id, child_id)
        if not (document := workflows.get(str(child.definition["name"]))):
            continue  # Its parent has compensated it, or the parent's own handover is refused.
        target = await read_definition(conn, child.workspace_id, document)
        steps = await load_steps(conn, child_id)
        try:
            definition, past = await _load_target(conn, child, target)
            with raising_refused():
                plan, _ = plan_handover(steps, definition, past)
            await _fit_values(conn, child, steps, ResolvedDefinition(definition, release=release), plan)
        except Conflict as error:
            raise Conflict(
                f"Its child '{child_id}' cannot be moved. {error.detail}", code=error.code
            ) from None
        await _check_children(conn, child, release)


async def _fit_values(
    conn: Connection, run: LockedRun, steps: Sequence[Step], target: ResolvedDefinition, plan: RerunPlan
) -> LockedRun:
    """Return the run with the target's definition, or raise `run.no_fit` if its values do not fit that."""
    repeated = plan.repeated
    loader = CodeLoader(conn, run.workspace_id)
    stored = await loader.expand((await loader.load_runs([run.id]))[run.id])
    run = replace(run, input=await load_input(conn, run))
    code = await loader.load(target.release)
    document = _keep_options(target.definition.as_json(), run.definition, repeated)
    discarded = list_undone(steps) | list_discarded(steps, plan)
    results = {
        key: each for key, each in stored.results.items() if key in document["jobs"] and key not in discarded
    }
    added = {key: each for key, each in stored.added_defaults.items() if key not in repeated}
    standing = {
        key: [job for job in jobs if job.is_completed or key not in repeated] for key, jobs in results.items()
    }
    where = _INPUT
    try:
        values = _fit_input(run, stored, document, [key for key in standing if standing[key]])
        remaining = [key for key in document["jobs"] if key in repeated]
        data = RunData(
            document,
            target.release,
            values,
            remaining,
            standing,
            added_defaults=added,
            outputs=stored.outputs,
        )
        fit = RunFit(data, code, loader.releases)
        for step_id in standing:
            where = f"The result of step '{step_id}'"
            fit.check_result(step_id)
        for step_id, misfit in fit.list_misfits():
            where = f"Step '{step_id}'"
            raise misfit
        if run.chain_id:
            await sent_values.fit_unread(conn, run, target.definition, target.release)
    except Misfit as misfit:
        detail = f"{where} does not fit the release {target.release}. {misfit} {_REMEDY}"
        if where == _INPUT and code.converts(document["name"], INPUT):
            detail = f"{where} needs a conversion, so the run cannot move. {_KEEP_STEPS}"
        raise Conflict(detail, code=NO_FIT) from None
    except Invalid as error:
        raise Conflict(f"{error.detail} {_REMEDY}", code=NO_FIT) from None
    return replace(
        run,
        definition=document,
        definition_id=target.definition_id,
        definition_version=target.version,
        release=target.release,
        input=await _store_input(conn, run, values),
        added_defaults=added,
    )


async def _store_input(conn: Connection, run: LockedRun, values: dict[str, object]) -> dict[str, object]:
    splitter = Splitter(MAX_INLINE_INPUT_BYTES)
    stored = splitter.split_input(values)
    await large_values.store(conn, Holder(run.workspace_id, run.id), splitter.texts)
    return stored


_INPUT: Final = "The run's input"
_KEEP_STEPS: Final = (
    "The current release can execute its own steps. If it has failed, rerun it with `--failed`."
)
_REMEDY: Final = (
    "Deploy code that can read or convert it, repeat the step that has written it with `--from`, or go on "
    "with a worker of the run's own release."
)


def _fit_input(
    run: LockedRun, stored: RunData, document: Mapping[str, Any], begun: Sequence[str]
) -> dict[str, object]:
    """Return the input of the new run. The elements that a fan-out has begun with must stay as they are."""
    own = declare(run.definition.get("input_schema"))
    wanted = declare(document.get("input_schema"))
    Reader().read(dict(stored.input or {}), own, wanted, "input")
    if wanted.accepts(run.input):
        return own.model.defaults | run.input
    values: dict[str, object] = Reader().read(run.input, own, wanted, "input")
    for step_id in begun:
        key = get_input_key(document["jobs"][step_id].get("for_each"))
        if key and values.get(key) != run.input.get(key):
            raise Misfit(f"input.{key}", f"would change, although step {step_id!r} has run for its elements.")
    return values


def _keep_options(document: dict[str, Any], old: Mapping[str, Any], repeated: set[str]) -> dict[str, Any]:
    """Give the kept steps, and their compensations, the fixed arguments with which they have run."""
    for step_id, step in document["jobs"].items():
        source = step.get("undoes", step_id)
        if "signature" in step and "config" in step and source not in repeated and source in old["jobs"]:
            used = old["jobs"][source].get("config", {})
            step["config"] = {name: used.get(name, each) for name, each in step["config"].items()}
    return document
