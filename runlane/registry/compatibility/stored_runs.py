# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Loads the code of releases and the data of runs, as `step_fit` needs them."""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import lru_cache, partial
from typing import Any, Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.compatibility.step_fit import Code, Document, RunData, StoredResult, get_task_name
from runlane.registry.compatibility.value_versions import Output
from runlane.registry.lifecycle.guards import COMPLETED, PENDING, is_rerun
from runlane.registry.lifecycle.states import StepStatus
from runlane.work import large_values
from runlane.work.task_versions import TaskVersion, parse_task_version
from runlane_sdk._engine.arguments import INPUT
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.step_graph import WorkflowTool
from runlane_sdk._transport.protocol import TaskTypes
from runlane_sdk._values.large_values import find_references
from runlane_sdk._values.snapshots import detach_snapshot

_RELEASES: Final = """
SELECT name, created_at, workflows::text,
  ARRAY(SELECT ARRAY[t.name, t.types::text] FROM release_tasks t
        WHERE t.workspace_id = $1 AND t.release = r.name) AS tasks
FROM workspace_releases r WHERE workspace_id = $1 AND name = ANY ($2::text[])
"""
# A signature says nothing about the input, which that release may declare differently.
_TYPES_BY_SIGNATURE: Final = """
SELECT n.name, n.signature, (
  SELECT (types - 'input')::text FROM release_tasks t
  WHERE t.workspace_id = $1 AND t.name = n.name AND t.types ->> 'signature' = n.signature LIMIT 1)
FROM unnest($2::text[], $3::text[]) AS n (name, signature)
"""

_RUNS: Final = f"""
SELECT h.id, h.definition, h.release, coalesce(h.validation -> 'values', h.input) AS input, h.added_defaults,
  h.closed_at IS NULL AND h.chain_id IS NOT NULL AND h.parent_id IS NULL AND h.definition ? 'repeat'
    AND h.stop_request -> 'stops_chain' IS DISTINCT FROM 'true' AS is_looping,
  h.parent_id, (SELECT step_id FROM jobs WHERE id = h.parent_job_id) AS parent_step,
  CASE WHEN h.closed_at IS NULL THEN ARRAY(
    SELECT step_id FROM run_steps WHERE run_id = h.id AND closed_at IS NULL ORDER BY position)
  ELSE h.owed_undos END AS remaining,
  ARRAY(
    SELECT step_id FROM run_steps s WHERE run_id = h.id AND tool_id = '{WorkflowTool.CHILD}'
      AND status = '{StepStatus.RUNNING}' AND admitted_at IS NOT NULL AND NOT EXISTS (
        SELECT FROM jobs WHERE run_id = h.id AND step_id = s.step_id AND completed_at IS NULL
          AND status = {PENDING} {AS_LOOKUP})) AS started,
  (SELECT jsonb_agg(jsonb_build_array(step_id, id, value, coalesce(release, h.release)) ORDER BY id)
   FROM sent_values WHERE $3 AND chain_id = (SELECT coalesce(h.chain_id, h.id)) AND run_id IS NULL) AS unread,
  CASE WHEN $3 THEN h.validation END AS validation,
  CASE WHEN $3 AND h.validation ? 'values' THEN h.input END AS given_input,
  (SELECT jsonb_agg(jsonb_build_array(original, id, value, snapshot, release, is_used) ORDER BY id)
   FROM conversions
   WHERE h.added_defaults IS NOT NULL AND run_id = h.id AND
     (source <> ALL ($4::text[]) OR original ^@ (source || $5) OR original ^@ (source || '//'))
  ) AS outputs
FROM unnest($2::uuid[]) AS k (id),
  LATERAL (SELECT * FROM job_histories WHERE workspace_id = $1 AND id = k.id {AS_LOOKUP}) h
"""

_WITH_RESULTS: Final = f"'{WorkflowTool.TASK}', '{WorkflowTool.CHILD}', '{WorkflowTool.RECEIVE}'"

# A result without a release, such as one that a person has recorded, has the types of its run's release.
# Under row-level security, no index serves a comparison with `coalesce`, unless that is in a subquery.
_RESULTS: Final = f"""
SELECT s.run_id, s.step_id, s.closed_at IS NOT NULL AS has_ended, j.subject_id, j.result AS value, j.snapshot,
  j.status = {COMPLETED} AS is_completed, coalesce(j.release, executed.release) AS release, executed.task,
  s.copied_from IS NOT NULL AS is_copied
FROM unnest($run_ids::uuid[]) AS k (id)
CROSS JOIN LATERAL (
  SELECT *, CASE WHEN copied_from IS NULL THEN run_id ELSE copied_from END AS executed_in FROM run_steps
  WHERE workspace_id = $workspace_id AND run_id = k.id AND tool_id IN ({_WITH_RESULTS})
    AND (opened_at IS NOT NULL OR closed_at IS NOT NULL OR received IS NOT NULL)
    AND (for_each IS NULL OR $whole::text[] IS NULL OR step_id = ANY ($whole || $single::text[]))
  {AS_LOOKUP}) s
CROSS JOIN LATERAL (
  SELECT CASE WHEN s.for_each IS NOT NULL AND s.step_id = ANY ($single) THEN $subject_id::uuid END AS id) own
LEFT JOIN LATERAL (
  SELECT h.release, e.task FROM job_histories h JOIN run_steps e ON e.run_id = h.id
  WHERE h.id = s.executed_in AND e.step_id = s.step_id {AS_LOOKUP}) executed ON true
LEFT JOIN LATERAL (
  SELECT * FROM jobs j WHERE run_id = s.executed_in AND step_id = s.step_id
    AND subject_id BETWEEN (SELECT coalesce(own.id, $first::uuid)) AND (SELECT coalesce(own.id, $last::uuid))
    AND completed_at IS NOT NULL AND NOT {is_rerun("j")} {AS_LOOKUP}) j ON true
"""


@dataclass(frozen=True, slots=True)
class FanOuts:
    """The fan-outs whose results one job takes. Loading the others for each job would take quadratic time."""

    whole: Collection[str]
    single: Collection[str]
    """Those of which it takes only the result for its own subject."""
    subject_id: UUID


@lru_cache(maxsize=64)
def _parse_workflows(text: str) -> dict[str, Document]:
    declared: dict[str, Document] = json.loads(text)
    return declared


class CodeLoader:
    """Reads the code of a workspace's releases, each of them once."""

    def __init__(self, conn: Connection, workspace_id: UUID) -> None:
        self._conn = conn
        self._workspace_id = workspace_id
        self.releases: dict[str | None, Code] = {}

    async def load(self, name: str | None) -> Code:
        """Return a release's code, which is empty if there is no such release."""
        await self.load_all([name])
        return self.releases[name]

    async def load_all(self, names: Iterable[str | None]) -> None:
        missing = set(names) - self.releases.keys()
        self.releases |= dict.fromkeys(missing, Code())
        wanted = list(filter(None, missing))
        found = await self._conn.fetch(_RELEASES, self._workspace_id, wanted) if wanted else ()
        for name, created_at, text, rows in found:
            tasks = {task: parse_task_version(types, name, created_at) for task, types in rows}
            code = Code.from_declarations(_parse_workflows(text), tasks)
            self.releases[name] = await self._complete(code, name, created_at)

    async def _complete(self, code: Code, release: str, created_at: datetime) -> Code:
        """Add the functions that no worker of the release has described, from any release that has them."""
        steps = (step for each in code.workflows.values() for step in each["jobs"].values())
        signatures = {get_task_name(step): step["signature"] for step in steps if "signature" in step}
        if not (names := [name for name in signatures if name not in code.tasks]):
            return code
        tasks = dict(code.tasks)
        rows = await self._conn.fetch(
            _TYPES_BY_SIGNATURE, self._workspace_id, names, [signatures[name] for name in names]
        )
        for name, signature, types in rows:
            unknown = TaskVersion(TaskTypes(signature=signature), release, created_at)
            tasks[name] = parse_task_version(types, release, created_at) if types else unknown
        return replace(code, tasks=tasks)

    async def load_runs(
        self, run_ids: Sequence[UUID], fan_outs: FanOuts | None = None
    ) -> dict[UUID, RunData]:
        """Return runs with their ancestors, and load the releases that they refer to."""
        single = [each for each in fan_outs.single if each not in fan_outs.whole] if fan_outs else []
        own = f"/{fan_outs.subject_id.int}/" if fan_outs else ""
        rows = await self._conn.fetch(_RUNS, self._workspace_id, run_ids, fan_outs is None, single, own)
        results = await self._load_results(run_ids, fan_outs)
        writers = (each.release for steps in results.values() for jobs in steps.values() for each in jobs)
        senders = (release for row in rows for *_, release in row["unread"] or ())
        converters = (release for row in rows for *_, release, _ in row["outputs"] or ())
        await self.load_all([*(row["release"] for row in rows), *writers, *senders, *converters])
        parents: Mapping[UUID, RunData] = {}
        if parent_ids := list({row["parent_id"] for row in rows if row["parent_step"]}):
            parents = await self.load_runs(parent_ids, FanOuts((), (), UUID(int=0)))
        return {row["id"]: _build_run(row, results.get(row["id"], {}), parents) for row in rows}

    async def expand(self, run: RunData, sources: Collection[str] | None = None) -> RunData:
        """Return a run with its large values, or with only those of some `sources` of a step's arguments."""

        async def load(source: str, stored: Any) -> Any:
            is_wanted = sources is None or source in sources or source.partition(".")[0] in sources
            return await large_values.load(self._conn, self._workspace_id, stored) if is_wanted else stored

        values = run.input and {key: await load(f"{INPUT}.{key}", each) for key, each in run.input.items()}

        async def load_all[T: (StoredResult, Output)](
            stored: Mapping[str, Sequence[T]],
        ) -> dict[str, list[T]]:
            return {
                source: [replace(each, value=await load(source, each.value)) for each in values]
                for source, values in stored.items()
            }

        parent = run.parent
        if parent and sources is None:
            parent = (await self.expand(parent[0]), parent[1])
        run = replace(run, results=await load_all(run.results), unread=await load_all(run.unread))
        return replace(run, input=values, outputs=await load_all(run.outputs), parent=parent)

    async def expand_snapshots(self, run: RunData) -> RunData:
        """Load the rest of an expanded run, which only the application's classes can read."""
        load = partial(large_values.load_snapshot, self._conn, self._workspace_id)

        async def load_all[T: (StoredResult, Output)](
            stored: Mapping[str, Sequence[T]],
        ) -> dict[str, list[T]]:
            return {
                source: [replace(each, snapshot=await load(each.snapshot)) for each in values]
                for source, values in stored.items()
            }

        if validation := run.validation:
            values = dict(run.input or {}) if validation.values else None
            validation = InputValidation(
                by=validation.by, snapshot=await load(validation.snapshot), values=values
            )
        given = await large_values.load(self._conn, self._workspace_id, run.given_input)
        run = replace(run, results=await load_all(run.results), unread=await load_all(run.unread))
        return replace(run, outputs=await load_all(run.outputs), validation=validation, given_input=given)

    async def _load_results(
        self, run_ids: Sequence[UUID], fan_outs: FanOuts | None
    ) -> dict[UUID, dict[str, list[StoredResult]]]:
        rows = await query.fetch_records(
            self._conn,
            _RESULTS,
            workspace_id=self._workspace_id,
            run_ids=run_ids,
            whole=list(fan_outs.whole) if fan_outs else None,
            single=[each for each in fan_outs.single if each not in fan_outs.whole] if fan_outs else [],
            subject_id=fan_outs.subject_id if fan_outs else None,
            first=UUID(int=0),
            last=UUID(int=2**128 - 1),
        )
        found: dict[UUID, dict[str, list[StoredResult]]] = {}
        for row in rows:
            if row["subject_id"] or row["has_ended"]:
                results = found.setdefault(row["run_id"], {}).setdefault(row["step_id"], [])
                results += [query.to_row(row, StoredResult)] if row["subject_id"] else []
        return found


def has_large_values(run: RunData) -> bool:
    values: Sequence[Sequence[StoredResult | Output]]
    values = (*run.results.values(), *run.unread.values(), *run.outputs.values())
    stored = [run.input, [each.value for several in values for each in several]]
    return any(find_references(stored)) or bool(run.parent and has_large_values(run.parent[0]))


def read_signal(value_id: UUID, attached: object, release: str | None) -> StoredResult:
    """Describe a row of `sent_values` as the result that its step will have."""
    value, snapshot = detach_snapshot(attached)
    return StoredResult(value_id, value, release=release, snapshot=snapshot)


def _build_run(row: Record, results: Mapping[str, Any], parents: Mapping[UUID, RunData]) -> RunData:
    parent = parents.get(row["parent_id"])
    unread: dict[str, list[StoredResult]] = {}
    for step_id, value_id, attached, release in row["unread"] or ():
        unread.setdefault(step_id, []).append(read_signal(UUID(value_id), attached, release))
    outputs: dict[str, list[Output]] = {}
    for name, output_id, *output in row["outputs"] or ():
        outputs.setdefault(name, []).append(Output(UUID(output_id), *output))
    return RunData(
        row["definition"],
        row["release"],
        row["input"],
        row["remaining"],
        results,
        added_defaults=row["added_defaults"] or {},
        started=row["started"],
        is_looping=row["is_looping"],
        unread=unread,
        outputs=outputs,
        validation=None if row["validation"] is None else InputValidation(**row["validation"]),
        given_input=row["given_input"],
        parent=(parent, row["parent_step"]) if parent and row["parent_step"] else None,
    )
