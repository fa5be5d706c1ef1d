# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Stores the outputs of an application's conversions, and finds the approvals that these outdate.

The original value is never touched. `step_fit` offers it to a worker together with the stored outputs, and
the worker names the ones that it is about to use. `runs.repeated_approvals` asks an outdated approval again.

Source: `docs/guides/workflows/deploy.md`, "Convert stored values".
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection, Record, encode_json
from runlane.registry.compatibility.adaptations import find_job, mark_as_mixed
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.guards import COMPLETED
from runlane.registry.lifecycle.states import StepStatus
from runlane.work import large_values
from runlane.work.functions import CallContext
from runlane.work.large_values import Holder
from runlane.work.model import keep_floats
from runlane_sdk._engine.arguments import INPUT, get_input_key
from runlane_sdk._engine.step_graph import UNSUCCESSFUL, Condition, WorkflowTool, find_upstream
from runlane_sdk._values.large_values import Splitter
from runlane_sdk.steps import ConversionUse, ConversionVerdict

MIN_RECHECK_S: Final = 1.0
MAX_RECHECK_S: Final = 60.0
"""A step that waits for an approval asks again after a tenth of the time so far, within these bounds."""

_LOCK_RUN: Final = """
SELECT definition -> 'jobs' FROM job_histories WHERE workspace_id = $1 AND id = $2 FOR NO KEY UPDATE
"""
_STEPS: Final = f"""
SELECT step_id, tool_id, status, condition, closed_at,
  ARRAY(SELECT needs FROM run_needs WHERE run_id = s.run_id AND step_id = s.step_id) AS needs,
  extract(epoch FROM clock_timestamp() - opened_at)::float8 AS age_s,
  (SELECT min(completed_at) FROM jobs
   WHERE run_id = CASE WHEN s.copied_from IS NULL THEN s.run_id ELSE s.copied_from END
     AND step_id = s.step_id AND s.step_id = $3 AND status = {COMPLETED}) AS has_result_since,
  (SELECT CASE WHEN status = {COMPLETED} THEN completed_at END FROM jobs
   WHERE run_id = s.run_id AND step_id = s.step_id AND s.tool_id = '{WorkflowTool.APPROVAL}'
   ORDER BY generation DESC LIMIT 1) AS approved_at,
  EXISTS (SELECT FROM conversions WHERE run_id = s.run_id AND s.step_id = ANY (outdated_approvals)
            AND cardinality(outdated_approvals) > 0) AS is_outdated
FROM run_steps s WHERE workspace_id = $1 AND run_id = $2
"""
_STORED: Final = "SELECT id FROM conversions WHERE workspace_id = $1 AND run_id = $2 AND original = $3"
_DELETE_UNUSED: Final = """
DELETE FROM conversions WHERE workspace_id = $1 AND run_id = $2 AND original = $3 AND NOT is_used
RETURNING value = $4::text::jsonb AS is_same, outdated_approvals
"""
_INSERT: Final = """
INSERT INTO conversions (workspace_id, run_id, source, original, value, snapshot, release, is_changed,
                         outdated_approvals)
VALUES ($1, $2, $3, $4, $5::text::jsonb, $6, $7, $8, $9) RETURNING id
"""
_MARK_USED: Final = (
    "UPDATE conversions SET is_used = true WHERE workspace_id = $1 AND id = ANY ($2) AND NOT is_used"
)
_INHERIT: Final = """
INSERT INTO conversions (workspace_id, run_id, source, original, value, snapshot, release, is_changed,
                         is_used)
SELECT workspace_id, $3, source, original, value, snapshot, release, is_changed, is_used
FROM conversions WHERE workspace_id = $1 AND run_id = $2 ORDER BY id
"""


@dataclass(frozen=True, slots=True)
class _Place:
    """A locked run, and its step that executes the attempt or leads to the run that does."""

    run_id: UUID
    step_id: str
    documents: dict[str, Any]

    @property
    def child_source(self) -> str:
        """Where the step's children get their inputs."""
        step = self.documents[self.step_id]
        source = str(step.get("for_each") or step.get("config", {}).get("input", ""))
        return INPUT if get_input_key(source) else source


async def use_conversions(context: CallContext, uses: list[ConversionUse]) -> ConversionVerdict:
    """Store the new outputs among `uses`, and say whether the running attempt may go on with them all."""
    workspace_id = context.workspace_id
    async with context.pool.acquire() as conn, conn.transaction():
        job = await find_job(conn, context)
        line = [
            *await run_links.list_ancestors(conn, workspace_id, job["run_id"]),
            (job["run_id"], job["step_id"]),
        ]
        places = [
            _Place(run_id, step_id, await conn.fetchval(_LOCK_RUN, workspace_id, run_id))
            for run_id, step_id in line
        ]
        for use in uses:
            stored = await query.fetch_values(conn, _STORED, workspace_id, job["run_id"], use.name)
            if set(stored) != set(use.known):  # Another attempt has converted it meanwhile.
                return ConversionVerdict(is_stale=True)
        ids = [
            use.version.id or await _store(conn, workspace_id, places, use, job["release"]) for use in uses
        ]
        for place in places:
            await mark_as_mixed(conn, workspace_id, place.run_id)
        verdict = await _check_approvals(conn, workspace_id, places)
        if verdict == ConversionVerdict():
            await conn.execute(_MARK_USED, workspace_id, ids)
        return verdict


async def _store(
    conn: Connection, workspace_id: UUID, places: Sequence[_Place], use: ConversionUse, release: str
) -> UUID:
    """Store an output in its run. A child's input is also shown to the approvers in its ancestors."""
    splitter = Splitter()

    def split() -> tuple[str, str | None]:
        text = keep_floats(encode_json(splitter.split(use.version.value)))
        return text, splitter.split_snapshot(use.version.snapshot)

    try:
        text, snapshot = await run_in_thread(workspace_id, split)
    except ValueError as error:
        raise Invalid(f"The converted value cannot be stored. {error}", code="step.conversion") from None
    copies = [(places[-1], use.source, use.name)]
    for place in reversed(places[:-1]):
        if copies[-1][1] != INPUT or not place.child_source:
            break
        copies.append((place, place.child_source, f"child/{places[-1].run_id}"))
    ids = []
    for place, source, name in copies:
        replaced = await conn.fetch(_DELETE_UNUSED, workspace_id, place.run_id, name, text)
        outdated = {step_id for row in replaced for step_id in row["outdated_approvals"]}
        if not replaced[0]["is_same"] if replaced else use.version.is_changed:
            steps = await _load_steps(conn, workspace_id, place.run_id, source)
            outdated.update(_list_witnesses(steps, source))
        await large_values.store(conn, Holder(workspace_id, place.run_id), splitter.texts)
        values = (source, name, text, snapshot, release, use.version.is_changed, sorted(outdated))
        ids.append(await conn.fetchval(_INSERT, workspace_id, place.run_id, *values))
    own_id: UUID = ids[0]
    return own_id


async def _load_steps(
    conn: Connection, workspace_id: UUID, run_id: UUID, source: str = ""
) -> dict[str, Record]:
    return {row["step_id"]: row for row in await conn.fetch(_STEPS, workspace_id, run_id, source)}


def _is_ordinary(step: Record) -> bool:
    return step["condition"] in (Condition.SUCCESS, Condition.ANY)


def _list_witnesses(steps: dict[str, Record], source: str) -> Iterator[str]:
    """Yield the approvals that were given for the value of `source`, and that guard an unfinished step."""
    needs = {step_id: step["needs"] for step_id, step in steps.items()}
    above = {step_id: find_upstream(needs, step_id) for step_id in steps}
    for step_id, approval in steps.items():
        if not approval["approved_at"]:
            continue
        guarded = [step for key, step in steps.items() if step_id in above[key]]
        if not any(_is_ordinary(step) and not step["closed_at"] for step in guarded):
            continue
        since = source != INPUT and steps[source]["has_result_since"]
        is_covered = any(source in above[step["step_id"]] for step in guarded)
        if source == INPUT or (is_covered and since and since <= approval["approved_at"]):
            yield step_id


async def _check_approvals(
    conn: Connection, workspace_id: UUID, places: Sequence[_Place]
) -> ConversionVerdict:
    """Hold an attempt back while an approval above it is being asked again, in its run or in an ancestor."""
    verdict = ConversionVerdict()
    for place in reversed(places):
        steps = await _load_steps(conn, workspace_id, place.run_id)
        if not _is_ordinary(steps[place.step_id]):  # It cleans up, whatever was decided.
            break
        for step_id in find_upstream({key: step["needs"] for key, step in steps.items()}, place.step_id):
            step = steps[step_id]
            if step["tool_id"] != WorkflowTool.APPROVAL:
                continue
            if StepStatus(step["status"]) in UNSUCCESSFUL:
                return ConversionVerdict(refused_by=step_id)
            if step["is_outdated"] or not step["closed_at"]:
                age_s = 0 if step["is_outdated"] else step["age_s"]
                verdict = ConversionVerdict(wait_s=min(max(age_s / 10, MIN_RECHECK_S), MAX_RECHECK_S))
    return verdict


async def inherit(conn: Connection, workspace_id: UUID, run_id: UUID, rerun_id: UUID) -> None:
    """Give a rerun the outputs of its original."""
    await conn.execute(_INHERIT, workspace_id, run_id, rerun_id)
