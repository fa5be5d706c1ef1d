# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Loads the `RunTree` from which `forecasts` predicts what a run and its children will do."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final
from uuid import UUID

from runlane.core.errors import Refused
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.db.rehearsals import rehearse
from runlane.registry.jobs import child_jobs
from runlane.registry.lifecycle.guards import COMPLETED
from runlane.registry.lifecycle.states import JobStatus
from runlane.registry.runs import children, rerun
from runlane.registry.runs.forecasts import Proviso, RunTree
from runlane.registry.runs.lookups import LockedRun, read_run
from runlane.registry.runs.run_states import count_live_jobs, load_state
from runlane.registry.runs.start import get_links
from runlane_sdk._engine.definitions.children import MAX_DEPTH
from runlane_sdk._engine.definitions.model import Definition
from runlane_sdk._engine.job_specs import TASK_SKIPPED
from runlane_sdk._engine.run_state import ChainState, RunState, StopState
from runlane_sdk._engine.step_graph import Condition, Step, StepStatus

MAX_RESUMED: Final = 25
"""The children whose reruns one plan rehearses. For any others, every step counts as one that may run."""

_EARLIER_STEPS: Final = f"""
SELECT s.step_id, bool_or(s.step_id = ANY (h.unknown_pivots)) AS is_unknown,
  bool_or(s.status = '{StepStatus.COMPLETED}' OR s.task IS NOT NULL AND EXISTS (
    SELECT FROM jobs WHERE run_id = s.run_id AND step_id = s.step_id AND status = {COMPLETED} {AS_LOOKUP}
  )) AS has_completed
FROM job_histories h JOIN run_steps s ON s.run_id = h.id
WHERE h.workspace_id = $1 AND h.id = ANY ($2::uuid[]) GROUP BY s.step_id
"""

# The subject of a step that runs once is its run.
_OWN_STEPS: Final = f"""
SELECT s.step_id, s.is_forced, s.config, s.task IS NOT NULL AND s.resumes IS NOT NULL AND (
  SELECT bool_and(is_finished) FROM (
    SELECT bool_or(
      NOT is_premature AND (status = {COMPLETED} OR reason IS NOT DISTINCT FROM '{TASK_SKIPPED}'))
    FROM jobs WHERE run_id = ANY (s.resumes) AND step_id = s.step_id
    GROUP BY nullif(subject_id, run_id)) subjects (is_finished)) IS TRUE AS is_kept
FROM run_steps s WHERE s.workspace_id = $1 AND s.run_id = $2
"""

_EARLIER_ELEMENTS: Final = """
SELECT DISTINCT coalesce(spec ->> 'identity', '') FROM jobs
WHERE workspace_id = $1 AND run_id = ANY ($2::uuid[]) AND step_id = $3
"""

# Index: job_histories_children.
_EARLIER_CHILDREN: Final = f"""
SELECT id FROM job_histories h WHERE workspace_id = $1 AND parent_id = ANY ($2::uuid[])
  AND EXISTS (SELECT FROM jobs WHERE id = h.parent_job_id AND step_id = $3 {AS_LOOKUP})
"""

# Those with an unknown pivot come first, and then one for each step that has failed.
_BY_INTEREST: Final = """
SELECT id FROM job_histories WHERE workspace_id = $1 AND id = ANY ($2::uuid[])
ORDER BY cardinality(unknown_pivots) = 0, row_number() OVER (PARTITION BY failed_step ORDER BY id), id
"""


async def read_open_run(conn: Connection, workspace_id: UUID, run_id: UUID) -> RunTree:
    """Read what a request to stop would find now. It locks nothing, and raises `run.not_found`."""
    return await _Loader(conn, workspace_id, max_resumed=0).load(run_id)


async def load_new_run(conn: Connection, workspace_id: UUID, run_id: UUID) -> RunTree:
    """Load a run that this transaction has created, and rehearse resuming its children."""
    async with rehearse(conn):
        return await _Loader(conn, workspace_id, max_resumed=MAX_RESUMED).load(run_id)


class _Loader:
    def __init__(self, conn: Connection, workspace_id: UUID, *, max_resumed: int) -> None:
        self._conn = conn
        self._workspace_id = workspace_id
        self._resumes_left = max_resumed

    async def load(self, run_id: UUID) -> RunTree:
        conn = self._conn
        run = await read_run(conn, self._workspace_id, run_id)
        state = await load_state(conn, run_id)
        rows = {row["step_id"]: row for row in await conn.fetch(_OWN_STEPS, self._workspace_id, run_id)}
        kept = {step_id for step_id, row in rows.items() if row["is_kept"]}
        live = {}
        started: dict[str, list[RunTree]] = {}
        for step in state.running:
            live[step.step_id] = await count_live_jobs(conn, run_id, step)
            if not (step.is_admitted or live[step.step_id].unstarted):
                live[step.step_id] = replace(live[step.step_id], unstarted=1)
            # A child that has ended counts until its outcome is copied, so that its pivot is not missed.
            ids = await child_jobs.list_awaited_children(conn, run_id, step.step_id) if step.is_child else []
            started[step.step_id] = [await self._load_child(each) for each in ids]
        upcoming = {}
        for step in (step for step in state.steps if step.is_child and step.is_open):
            config = rows[step.step_id]["config"]
            trees = upcoming[step.step_id] = await self._load_upcoming(run, state, step, config)
            if all(tree.only_if for tree in trees) and step.is_resumed:
                kept.add(step.step_id)
        children_states = {key: [tree.state for tree in trees] for key, trees in started.items()}
        earlier = await conn.fetch(_EARLIER_STEPS, self._workspace_id, run.earlier_runs)
        return RunTree(
            StopState.of(state, live, children_states),
            started,
            upcoming,
            completed_before={row["step_id"] for row in earlier if row["has_completed"]},
            kept=kept,
            forced={step_id for step_id, row in rows.items() if row["is_forced"]},
            iteration=run.iteration,
        )

    async def _load_child(self, child_id: UUID) -> RunTree:
        past = await child_jobs.read_effects(self._conn, child_id)
        return replace(
            await self.load(child_id),
            exists=True,
            has_effect=past["has_effect"],
            has_passed_pivot=past["has_passed_pivot"],
        )

    async def _load_upcoming(
        self, parent: LockedRun, state: RunState, step: Step, config: dict[str, str]
    ) -> list[RunTree]:
        """Follow `children.advance_step`, except that the children's inputs are not known yet."""
        conn = self._conn
        where = self._workspace_id, parent.earlier_runs, step.step_id
        elements = [row[0] for row in await conn.fetch(_EARLIER_ELEMENTS, *where)]
        earlier = await children.find_earlier_jobs(conn, parent, step.step_id, elements) if elements else {}
        unfinished = [
            job["last_id"]
            for job in earlier.values()
            if job["status"] != JobStatus.COMPLETED and not job["replacement_id"]
        ]
        trees = []
        for (child_id,) in await conn.fetch(_BY_INTEREST, self._workspace_id, unfinished):
            if self._resumes_left:
                self._resumes_left -= 1
                with suppress(Refused):  # Its job will then fail.
                    trees.append(await self._resume(parent, step, child_id))
        source = step.for_each or config.get("input")
        may_differ = any(each.step_id == source and each.is_open for each in state.steps)
        has_new = not elements or len(earlier) < len(elements)
        if has_new or may_differ or len(trees) < len(unfinished):
            new = await self._build_new(config["workflow"], parent.release, parent.earlier_runs, step, ())
            trees += [replace(each, only_if=each.only_if if has_new else Proviso.INPUT) for each in new]
        return trees

    async def _resume(self, parent: LockedRun, step: Step, child_id: UUID) -> RunTree:
        conn = self._conn
        child = await read_run(conn, self._workspace_id, child_id)
        target = None
        if child.parent_id and (await read_run(conn, child.workspace_id, child.parent_id)).release != (
            parent.release
        ):
            name = str(child.definition["name"])
            target = await children.find_workflow(conn, self._workspace_id, name, parent.release)
        links = replace(get_links(child), parent_id=parent.id, expires_at=None)
        async with conn.transaction():
            run_id = await rerun.resume_child(conn, parent, step.step_id, child_id, links, target)
        return await self._load_child(run_id)

    async def _build_new(
        self, name: str, release: str | None, parent_ids: Sequence[UUID], step: Step, callers: Collection[str]
    ) -> list[RunTree]:
        """Return the tree of a child that has yet to be started, or none if it could not be, or is recursive.

        `parent_ids` are the runs in which `step` may have had children before.
        """
        conn = self._conn
        if name in callers or len(callers) >= MAX_DEPTH:
            return []
        try:
            definition = (await children.find_workflow(conn, self._workspace_id, name, release)).definition
        except Refused:
            return []
        found = await conn.fetch(_EARLIER_CHILDREN, self._workspace_id, parent_ids, step.step_id)
        earlier_ids = [row["id"] for row in found]
        earlier = await conn.fetch(_EARLIER_STEPS, self._workspace_id, earlier_ids)
        state = _build_state(definition, {row["step_id"] for row in earlier if row["is_unknown"]})
        upcoming = {
            each.step_id: await self._build_new(
                str(each.config["workflow"]), release, earlier_ids, own, {*callers, name}
            )
            for each, own in zip(definition.steps, state.steps, strict=True)
            if own.is_child
        }
        tree = RunTree(
            state,
            upcoming=upcoming,
            completed_before={row["step_id"] for row in earlier if row["has_completed"]},
            only_if=Proviso.INPUT if definition.reuse else None,
        )
        return [tree]


def _build_state(definition: Definition, unknown_pivots: Collection[str]) -> StopState:
    steps = [
        Step(
            each.step_id,
            each.tool_id,
            StepStatus.WAITING,
            tuple(each.needs),
            each.tolerance,
            condition=Condition(each.condition),
            task=each.task,
            for_each=each.for_each,
            has_unknown_outcome=each.step_id in unknown_pivots,
            handles_unknown=each.handles_unknown,
            is_pivot=each.pivot,
            unless=each.unless,
        )
        for each in definition.steps
    ]
    chain = ChainState(definition.repeat.step) if definition.repeat else None
    return StopState(steps, chain=chain, live_jobs={}, children={})
