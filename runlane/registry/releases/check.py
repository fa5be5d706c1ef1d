# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Finds the open runs and waiting tasks that a version of an application could not continue.

The check before a deployment, the reports of a deployment and a rollback, and the list of releases all use
this. It changes nothing, and needs the system role or a worker's credential.

Source: `docs/guides/workflows/deploy.md`, "Check before you deploy".
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from itertools import batched
from typing import Final, cast
from uuid import UUID

from runlane.core.errors import Conflict, Invalid
from runlane.core.offload import run_in_thread
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.compatibility.step_checks import describe_run, needs_values
from runlane.registry.compatibility.step_fit import Code, RunData, RunFit, get_task_name
from runlane.registry.compatibility.stored_runs import CodeLoader, has_large_values
from runlane.registry.releases import stored
from runlane.registry.releases.model import Release, declare, require_accepted
from runlane.work.declared_types import Misfit, Reader
from runlane.work.release_tasks import load_versions
from runlane.work.states import WorkStatus
from runlane.work.task_versions import Call, TaskVersion
from runlane.work.worker_scopes import serves_sql
from runlane_sdk._engine.arguments import RunArguments
from runlane_sdk._engine.definitions.model import StepDefinition
from runlane_sdk._engine.definitions.task_fit import list_argument_errors
from runlane_sdk._engine.rerun_plans import update_undos
from runlane_sdk._engine.step_graph import WorkflowTool
from runlane_sdk._transport.protocol import TaskTypes, WorkflowSpec
from runlane_sdk.kinds import KindSpec
from runlane_sdk.steps import RunToCheck

MAX_LISTED: Final = 10_000
_BATCH_SIZE: Final = 100

# The modules of each task that the application has had, as its latest worker has loaded them.
_TASKS: Final = f"""
SELECT DISTINCT ON (name) name, modules FROM (
  SELECT t.name, t.modules, r.created_at FROM release_tasks t
  JOIN workspace_releases r ON (r.workspace_id, r.name) = (t.workspace_id, t.release)
  WHERE r.workspace_id = $workspace_id AND r.application = $application
  UNION ALL
  SELECT name, modules, registered_at FROM work_kinds k
  WHERE spec ->> 'application' = $application AND {serves_sql("k", "$workspace_id")}) known
ORDER BY name, created_at DESC
"""
_OTHER_OWNER: Final = f"""
SELECT name, declaration ->> 'application' FROM workflow_definitions
WHERE workspace_id = $workspace_id AND name = ANY ($workflows::text[])
  AND declaration ->> 'application' <> $application AND deleted_at IS NULL
UNION ALL
SELECT name, spec ->> 'application' FROM work_kinds k
WHERE name = ANY ($tasks::text[]) AND spec ->> 'application' <> $application AND workflow = ''
  AND {serves_sql("k", "$workspace_id")}
LIMIT 1
"""
_RUN_IDS: Final = f"""
SELECT id, closed_at IS NOT NULL AS has_ended FROM (
  SELECT id, release, closed_at FROM job_histories WHERE workspace_id = $1 AND closed_at IS NULL
  UNION ALL
  SELECT id, release, closed_at FROM job_histories
  WHERE workspace_id = $1 AND closed_at IS NOT NULL AND cardinality(owed_undos) > 0) h
WHERE release IN (SELECT name FROM workspace_releases WHERE workspace_id = $1 AND application = $2)
  OR EXISTS (SELECT FROM run_steps WHERE run_id = h.id AND task = ANY ($3::text[]) {AS_LOOKUP})
ORDER BY id
"""
_ENDED: Final = (
    "SELECT id FROM job_histories WHERE workspace_id = $1 AND id = ANY ($2) AND closed_at IS NOT NULL"
)
_BUSY_WORKSPACES: Final = f"""
SELECT id FROM unnest($1::uuid[]) AS s (id)
WHERE EXISTS (SELECT FROM job_histories WHERE workspace_id = s.id AND closed_at IS NULL)
  OR EXISTS (SELECT FROM job_histories WHERE workspace_id = s.id AND cardinality(owed_undos) > 0)
  OR EXISTS (SELECT FROM work_items
             WHERE workspace_id = s.id AND status IN ('{WorkStatus.RUNNABLE}', '{WorkStatus.PENDING}'))
ORDER BY id
"""
# The item of a step is judged with its run.
_CALLS: Final = f"""
SELECT w.id, w.kind, d.payload, d.provenance, w.created_at
FROM work_items w JOIN work_item_details d ON d.workspace_id = w.workspace_id AND d.item_id = w.id
WHERE w.workspace_id = $1 AND w.status = $2 AND w.id > $3 AND w.kind = ANY ($4::text[])
  AND NOT d.provenance ? 'job'
ORDER BY w.id LIMIT {_BATCH_SIZE * 10}
"""


@read_model
class Stranded:
    """A step of an open run, or a waiting call of a task, that the code cannot execute."""

    run_id: UUID | None
    work_item_id: UUID | None = described("Set instead of `run_id` for the call of a task.")
    name: str = described("The workflow or the task.")
    step_id: str | None
    field: str | None = described("The parameter or field that does not fit, such as `input.lines[].price`.")
    reason: str
    release: str | None = described("The release that the run began with, or for which the call was made.")


@read_model
class ReleaseCheck:
    """What a version of an application could not continue."""

    runs: int = described("The open runs, and those that owe compensations, that were checked.")
    tasks: int = described("The waiting calls of tasks that were checked.")
    total: int = described(
        f"The number of stranded steps and calls. Only the first {MAX_LISTED:,} are listed."
    )
    stranded: list[Stranded]
    unchecked: list[str] = described(
        "Workflows and tasks with unfinished work that belong to other modules of the application."
    )
    to_read: list[UUID] = described(
        "For code that is not deployed, the runs with values whose types may have changed. Only the "
        "application can tell whether it reads those. `runlane workflow check` has it do so."
    )


@dataclass(frozen=True, slots=True)
class Candidate:
    """What one worker would load. See `LoadedCode`."""

    application: str
    modules: Sequence[str]
    workflows: Sequence[WorkflowSpec]
    tasks: Mapping[str, TaskTypes]


@dataclass(slots=True)
class Findings:
    """The outcome of a check while it is collected."""

    runs: int = 0
    tasks: int = 0
    total: int = 0
    stranded: list[Stranded] = field(default_factory=list)
    unchecked: set[str] = field(default_factory=set)
    to_read: list[UUID] = field(default_factory=list)
    needs: dict[str, int] = field(default_factory=dict)
    """By each of the other releases that were judged, the stranded runs and calls that it can execute."""

    def add(self, stranded: Stranded) -> None:
        self.total += 1
        if len(self.stranded) < MAX_LISTED:
            self.stranded.append(stranded)

    def to_check(self) -> ReleaseCheck:
        return ReleaseCheck(
            self.runs, self.tasks, self.total, self.stranded, sorted(self.unchecked), self.to_read
        )


async def check_candidate(conn: Connection, workspace_id: UUID, candidate: Candidate) -> ReleaseCheck:
    """Judge code that has not been deployed.

    Raises:
        Conflict: `release.other_application` if its workflows or tasks belong to an application with another
            name. The check would otherwise find nothing, and pass.
    """
    release, code = await _load_candidate(conn, workspace_id, candidate)
    with _refusing_bad_description():
        return (
            await _Check(CodeLoader(conn, workspace_id), workspace_id, release, code, ()).run(conn)
        ).to_check()


async def describe_values(
    conn: Connection, workspace_id: UUID, candidate: Candidate, run_ids: Sequence[UUID]
) -> list[RunToCheck]:
    """Return what the code has to read of some runs in `ReleaseCheck.to_read`. Errors are the check's."""
    _, code = await _load_candidate(conn, workspace_id, candidate)
    loader = CodeLoader(conn, workspace_id)
    ended = set(await query.fetch_values(conn, _ENDED, workspace_id, run_ids))
    found: list[RunToCheck] = []
    for run_id, stored_run in (await loader.load_runs(run_ids)).items():
        run = await loader.expand_snapshots(await loader.expand(stored_run))
        run = _correct_undos(run, code) if run_id in ended else run
        with _refusing_bad_description():
            found += await run_in_thread(
                workspace_id, partial(list, describe_run(run_id, run, code, loader.releases))
            )
    return found


async def _load_candidate(conn: Connection, workspace_id: UUID, candidate: Candidate) -> tuple[Release, Code]:
    application = candidate.application
    loaded = {
        spec.definition["name"]: declare(application, candidate.modules, spec) for spec in candidate.workflows
    }
    names = {"application": application, "workflows": list(loaded), "tasks": list(candidate.tasks)}
    if owner := await conn.fetchrow(*query.to_sql(_OTHER_OWNER, workspace_id=workspace_id, **names)):
        detail = (
            f"{owner[0]} belongs to the application {owner[1]!r}, but this code is named {application!r}. "
            f"If it is a version of that application, set RUNLANE_WORK_APP_NAME={owner[1]}."
        )
        raise Conflict(detail, code="release.other_application")
    saved = await stored.load_saved_workflows(conn, workspace_id, application)
    require_accepted(candidate.workflows, loaded, saved)
    release = Release(workspace_id, "", application, "", [], saved).including(candidate.modules, loaded)
    now = datetime.now(UTC)
    tasks = {name: TaskVersion(types, "", now) for name, types in candidate.tasks.items()}
    return release, Code.from_declarations(release.workflows, tasks)


@contextmanager
def _refusing_bad_description() -> Iterator[None]:
    try:
        yield
    except (TypeError, LookupError, AttributeError, ValueError, RecursionError) as error:
        detail = (
            f"The description of the code is not valid ({type(error).__name__}). Let `runlane workflow "
            "check` create it, with the version of Runlane that the server has."
        )
        raise Invalid(detail, code="release.code") from error


async def check_release(
    conn: Connection, workspace_id: UUID, name: str, others: Sequence[str] = ()
) -> Findings:
    """Judge a stored release, and count what each of the `others` can do about its stranded work."""
    release = cast("Release", await stored.find_release(conn, workspace_id, name))
    loader = CodeLoader(conn, workspace_id)
    await loader.load_all([name, *others])
    return await _Check(loader, workspace_id, release, loader.releases[name], others).run(conn)


async def check_everywhere(conn: Connection, releases: Mapping[UUID, str]) -> ReleaseCheck:
    """Judge a stored release of each of several workspaces, if that has unfinished runs or tasks."""
    total = Findings()
    for workspace_id in await query.fetch_values(conn, _BUSY_WORKSPACES, list(releases)):
        found = await check_release(conn, workspace_id, releases[workspace_id])
        total.runs += found.runs
        total.tasks += found.tasks
        total.total += found.total
        total.stranded += found.stranded[: MAX_LISTED - len(total.stranded)]
        total.unchecked |= found.unchecked
    return total.to_check()


class _Check:
    def __init__(
        self, loader: CodeLoader, workspace_id: UUID, release: Release, code: Code, others: Sequence[str]
    ) -> None:
        self._loader = loader
        self._workspace_id = workspace_id
        self._release = release
        self._code = code
        self._others = {name: loader.releases[name] for name in others}
        self._findings = Findings(needs=dict.fromkeys(others, 0))
        self._modules: dict[str, list[str]] = {}
        self._versions: Mapping[tuple[UUID, str], Sequence[TaskVersion]] = {}

    async def run(self, conn: Connection) -> Findings:
        workspace_id = self._workspace_id
        application = self._release.application
        self._modules = {
            row[0]: row[1]
            for row in await query.fetch_records(
                conn, _TASKS, workspace_id=workspace_id, application=application
            )
        }
        names = list(self._modules)
        self._versions = await load_versions(conn, [workspace_id], application, names)
        runs = await conn.fetch(_RUN_IDS, workspace_id, application, names)
        for rows in batched(runs, _BATCH_SIZE, strict=False):
            has_ended = {row[0]: row[1] for row in rows}
            batch = await self._loader.load_runs(list(has_ended))
            large = {run_id: batch.pop(run_id) for run_id in list(batch) if has_large_values(batch[run_id])}
            await run_in_thread(workspace_id, partial(self._judge_runs, batch, has_ended))
            for run_id, run in large.items():  # Only one of them is in memory at a time.
                loaded = {run_id: await self._loader.expand(run)}
                await run_in_thread(workspace_id, partial(self._judge_runs, loaded, has_ended))
        for status in (WorkStatus.RUNNABLE, WorkStatus.PENDING):
            after = UUID(int=0)
            while calls := await conn.fetch(_CALLS, workspace_id, status, after, names):
                await run_in_thread(workspace_id, partial(self._judge_calls, calls))
                after = calls[-1]["id"]
        return self._findings

    def _is_loaded(self, modules: Sequence[str]) -> bool:
        """Return whether the code has these modules, so that it has removed whatever it lacks of them."""
        return set(modules) <= set(self._release.modules)

    def _judge_runs(self, runs: Mapping[UUID, RunData], has_ended: Mapping[UUID, bool]) -> None:
        findings = self._findings
        for run_id, data in runs.items():
            name = data.definition["name"]
            declared = self._release.workflows.get(name)
            if declared and not self._is_loaded(declared["modules"]):
                findings.unchecked.add(name)
                continue
            findings.runs += 1
            run = _correct_undos(data, self._code) if has_ended[run_id] else data
            misfits = list(self._list_misfits(run, self._code))
            for step_id, misfit in misfits:
                findings.add(
                    Stranded(run_id, None, name, step_id, misfit.path or None, str(misfit), run.release)
                )
            if not self._release.name and needs_values(run, self._code, self._loader.releases):
                findings.to_read.append(run_id)
            for other, code in self._others.items() if misfits else ():
                unfit = {step_id for step_id, _ in self._list_misfits(run, code)}
                findings.needs[other] += any(step_id not in unfit for step_id, _ in misfits)

    def _list_misfits(self, run: RunData, code: Code) -> Iterator[tuple[str, Misfit]]:
        yield from RunFit(run, code, self._loader.releases).list_misfits()
        for step_id in run.remaining:
            step = run.definition["jobs"][step_id]
            name = get_task_name(step) or ""
            if "signature" in step or name not in self._modules:
                continue
            if name in code.tasks:
                for path, problem in _list_argument_errors(run, step_id, code):
                    yield step_id, Misfit(path, f"does not fit. {problem}")
            elif self._is_loaded(self._modules[name]):
                yield step_id, _build_missing(name)
            else:
                self._findings.unchecked.add(name)

    def _judge_calls(self, rows: Sequence[Record]) -> None:
        findings = self._findings
        for row in rows:
            name = row["kind"]
            if not (name in self._code.tasks or self._is_loaded(self._modules[name])):
                findings.unchecked.add(name)
                continue
            findings.tasks += 1
            call = query.to_row(row, Call)
            versions = self._versions.get((self._workspace_id, name), ())
            if not (misfit := _find_call_misfit(name, call, versions, self._code)):
                continue
            writers = [each.release for each in versions if each.released_at <= call.created_at]
            release = writers[-1] if writers else None
            findings.add(Stranded(None, row["id"], name, None, misfit.path or None, str(misfit), release))
            for other, code in self._others.items():
                findings.needs[other] += not _find_call_misfit(name, call, versions, code)


def _correct_undos(run: RunData, code: Code) -> RunData:
    """Give an ended run the compensations that a rerun would execute."""
    current = code.workflows.get(run.definition["name"])
    document = current and update_undos(run.definition, current, run.remaining, {})
    return replace(run, definition=document) if document else run


def _build_missing(task: str) -> Misfit:
    return Misfit("", f"The task {task} does not exist in this version.")


def _find_call_misfit(name: str, call: Call, versions: Sequence[TaskVersion], code: Code) -> Misfit | None:
    if not (wanted := code.tasks.get(name)):
        return _build_missing(name)
    written = call.find_writer(wanted, versions)
    is_unchanged = bool(versions) and all(each.call.digest == wanted.call.digest for each in versions)
    try:
        payload = call.read(written, wanted)
        if not (written or is_unchanged):  # This stands for the handler's own validation.
            Reader().read(dict(payload), None, wanted.call, "")
    except Misfit as misfit:
        return misfit
    return None


def _list_argument_errors(run: RunData, step_id: str, code: Code) -> list[tuple[str, str]]:
    """Judge a step of a definition in YAML, as the server does when it starts a run or enqueues the step."""

    def get_kind(name: str) -> KindSpec:
        types = code.tasks[name].types
        return KindSpec.model_construct(
            name=name, payload_schema=types.parameters, first_parameter=types.first_parameter
        )

    entry = run.definition["jobs"][step_id]
    name = get_task_name(entry) or ""
    options = {
        key: entry[key] for key in ("config", "for_each", "arguments", "handles_unknown") if key in entry
    }
    needs = (entry["undoes"],) if "undoes" in entry else tuple(entry.get("needs", ()))
    step = StepDefinition(step_id, step_id, WorkflowTool.TASK, needs, task=name, **options)
    arguments = RunArguments(run.definition, run.input or {}, get_kind)
    with suppress(KeyError):  # The step that it undoes has a task of other modules.
        return list(list_argument_errors(step, [get_kind(name)], arguments).items())[:1]
    return []
