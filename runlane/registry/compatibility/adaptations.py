"""The worker function that decides whether a step of another release's run can be executed, and how.

Source: `docs/guides/workflows/deploy.md`, "Change a model or a signature".
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.core.offload import run_in_thread
from runlane.db.connection import Connection, Record
from runlane.registry.compatibility.step_fit import Code, Document, JobRef, RunFit, get_task_name
from runlane.registry.compatibility.stored_runs import CodeLoader, FanOuts, has_large_values, read_signal
from runlane.registry.jobs.item_lookup import FROM_ITEM_JOB
from runlane.work import large_values
from runlane.work.declared_types import Misfit
from runlane.work.functions import CallContext
from runlane_sdk._engine.arguments import RESULT
from runlane_sdk._transport.protocol import UNREADABLE
from runlane_sdk.steps import Adaptation

_JOB: Final = f"""
SELECT j.run_id, j.step_id, j.subject_id, j.spec, h.definition, w.release
{FROM_ITEM_JOB}
JOIN work_items w ON w.workspace_id = $1 AND w.id = $2
"""

_UNREAD_VALUE: Final = "SELECT value, release FROM sent_values WHERE workspace_id = $1 AND id = $2"
# The earlier defaults win. A run that already has these is not locked.
_MARK: Final = """
WITH marked AS (
  UPDATE job_histories SET added_defaults = coalesce(added_defaults, '{}')
    || jsonb_build_object($3::text, $4::jsonb || coalesce(added_defaults -> $3, '{}'))
  WHERE workspace_id = $1 AND id = $2
    AND (added_defaults IS NULL OR NOT coalesce(added_defaults -> $3, '{}') @> $4)
)
SELECT parent_id FROM job_histories WHERE workspace_id = $1 AND id = $2
"""


async def mark_as_mixed(
    conn: Connection, workspace_id: UUID, run_id: UUID, step_id: str = "", added: Mapping[str, object] = {}
) -> UUID | None:
    """Note that a run holds values of another release, and return its parent.

    From then on, the workers of its own release also ask whether its steps fit.
    """
    parent_id: UUID | None = await conn.fetchval(_MARK, workspace_id, run_id, step_id, dict(added))
    return parent_id


async def find_job(conn: Connection, context: CallContext) -> Record:
    if not (job := await conn.fetchrow(_JOB, context.workspace_id, context.item_id)):
        raise Invalid("This item is not a step of a run.", code="step.none")
    return job


async def adapt_step(context: CallContext, _item_id: UUID) -> Adaptation:
    """Return how the worker that has claimed a step runs it, or raise `Invalid` (`work.unreadable`)."""
    workspace_id = context.workspace_id
    async with context.pool.acquire() as conn:
        job = await find_job(conn, context)
        run_id = job["run_id"]
        step_id = job["step_id"]
        loader = CodeLoader(conn, workspace_id)
        code = await loader.load(job["release"])
        fan_outs = _list_fan_outs(job["definition"], step_id, code, job["subject_id"])
        run = (await loader.load_runs([run_id], fan_outs))[run_id]
        if "is_unread" in job["spec"]:  # It compensates a signal that no step has received.
            ((attached, release),) = await conn.fetch(_UNREAD_VALUE, workspace_id, job["subject_id"])
            await loader.load(release)
            signal = read_signal(job["subject_id"], attached, release or run.release)
            run = replace(
                run, results={**run.results, job["definition"]["jobs"][step_id]["undoes"]: [signal]}
            )
        if has_large_values(run):
            may_convert = run.outputs or code.conversions.get(job["definition"]["name"])
            sources = None if may_convert else _list_judged_sources(job["definition"], step_id, code)
            run = await loader.expand(run, sources)
        spec = await large_values.load(conn, workspace_id, job["spec"])
        fit = RunFit(run, code, loader.releases)
        try:
            adaptation, added = await run_in_thread(
                workspace_id, lambda: fit.adapt(step_id, JobRef(job["subject_id"], spec))
            )
        except Misfit as misfit:
            raise Invalid(_describe_refusal(job["release"], run.release, misfit), code=UNREADABLE) from None
        if added or fit.has_other_types(step_id):
            # Each run is marked in its own transaction, because others lock a parent before its child.
            ancestor_id = await mark_as_mixed(conn, workspace_id, run_id, step_id, added)
            while ancestor_id:
                ancestor_id = await mark_as_mixed(conn, workspace_id, ancestor_id)
    return adaptation


def _list_judged_sources(definition: Document, step_id: str, code: Code) -> set[str] | None:
    """Return what a step takes, if it has kept its types. Otherwise its readers count too, so return None."""
    step = definition["jobs"][step_id]
    task = code.tasks.get(get_task_name(step) or "")
    if task and task.types.signature != step["signature"]:
        return None
    sources = set(step.get("arguments", {}).values())
    return sources | {step["undoes"]} if RESULT in sources else sources


def _list_fan_outs(definition: Document, step_id: str, code: Code, subject_id: UUID) -> FanOuts:
    steps = definition["jobs"]
    step = steps[step_id]
    versions = [step, *code.workflows.get(definition["name"], {}).get("jobs", {}).values()]
    whole = {
        name for each in versions if each["run"] == step["run"] for name in each.get("arguments", {}).values()
    }
    undone = step.get("undoes", step_id)
    return FanOuts(whole, {undone, steps[undone].get("for_each", undone)}, subject_id)


def _describe_refusal(release: str, own: str | None, misfit: Misfit) -> str:
    worker = f"a worker of {own}" if own and own != release else "a worker with the code that wrote this data"
    return (
        f"The release {release} cannot run this step. {misfit} Deploy code that can read or convert the "
        f"value, or start {worker}."
    )
