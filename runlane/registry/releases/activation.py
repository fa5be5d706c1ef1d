"""Making a release current, which saves its workflows as ordinary definitions and schedules.

Callers, schedules and events therefore need to know nothing about releases. All functions need the system
role and the caller's transaction.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from typing import Final
from uuid import UUID

from sqlalchemy import func, select, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core.errors import Conflict, Forbidden, Invalid, NotFound, Refused
from runlane.core.names import workspace_subject
from runlane.core.schedule_spec import DEFAULT_CATCH_UP_S, Overlap
from runlane.db import locks, parking, query
from runlane.db.connection import Connection
from runlane.db.tables import releases, workflow_definitions
from runlane.db.tables import schedules as schedule_table
from runlane.registry.automation import schedules
from runlane.registry.automation.schedules import NewSchedule, ScheduleChanges, ScheduleRow
from runlane.registry.definitions import service as definitions
from runlane.registry.lifecycle.states import Priority
from runlane.registry.releases.model import Declaration, Release, declare
from runlane.work.enqueue import NOTIFY_WORKERS
from runlane.work.triggers import select_workspaces
from runlane_sdk._transport.protocol import WorkflowSpec

LOOP: Final = parking.Loop("workflow registrations")
"""Its name is also that of the lock under which releases change."""

_AUTHOR_PREFIX: Final = "application:"
_saved: Final = workflow_definitions.c
_DECLARED: Final = select(_saved.id, _saved.workspace_id, _saved.name, _saved.declaration).where(
    _saved.deleted_at.is_(None)
)

_HAS_WORKER: Final = """
SELECT EXISTS (SELECT FROM release_workers w JOIN releases r ON r.name = w.release
               WHERE r.application = $1 AND w.live_until > statement_timestamp())
"""

# A workflow that comes back keeps its ID, and with it its waiting events, its versions and its runs.
_REVIVE: Final = """
UPDATE workflow_definitions SET deleted_at = NULL WHERE id = (
  SELECT id FROM workflow_definitions
  WHERE workspace_id = $1 AND name = $2 AND release IS NOT NULL AND declaration ->> 'application' = $3
  ORDER BY id DESC LIMIT 1)
"""


async def find_current(conn: Connection, application: str) -> Release | None:
    statement = select(releases).filter_by(application=application)
    return await query.fetch_optional(conn, statement.where(releases.c.current_since.is_not(None)), Release)


async def load_saved_workflows(conn: Connection, application: str) -> dict[str, Declaration]:
    """Return an application's workflows that runs can start from now, by name."""
    rows = await query.fetch_records(conn, _DECLARED.where(application == definitions.APPLICATION))
    return {  # A declaration from before 0.3.0 lacks the digest, which SQL cannot compute.
        name: declare(application, each["modules"], WorkflowSpec(**each["spec"])) | each
        for _, _, name, each in rows
    }


async def make_current(conn: Connection, release: Release, rollback: AuditContext | None = None) -> None:
    """Save a release's workflows and remove the application's others. The caller must hold the lock.

    Raises:
        Invalid: A workflow is not valid (`kind.application`). The caller must then roll back.
    """
    author = _build_author(release)
    wanted = set()
    for name, declaration in release.workflows.items():
        wanted |= {(each, name) for each in await _find_workspaces(conn, name, declaration)}
    saved = await query.fetch_records(conn, _DECLARED.where(release.application == definitions.APPLICATION))
    for definition_id, workspace_id, name, declaration in saved:
        if (workspace_id, name) not in wanted:
            await _set_schedule(conn, workspace_id, WorkflowSpec(definition={"name": name}), author)
            await definitions.delete_definition(conn, workspace_id, definition_id, author)
            await _mark(conn, definition_id, release, declaration)  # Keeps its waiting events.
    for workspace_id, name in sorted(wanted):
        await _save(conn, workspace_id, release, name, is_deploy=True)
    if release.current_since:
        return
    is_current = (releases.c.application == release.application, releases.c.current_since.is_not(None))
    await query.execute(conn, update(releases).where(*is_current).values(current_since=None))
    await query.execute(
        conn, update(releases).filter_by(name=release.name).values(current_since=func.clock_timestamp())
    )
    await conn.execute(NOTIFY_WORKERS)  # Its workers have left items to the release that was current.
    action = AuditAction.RELEASE_ROLLBACK if rollback else AuditAction.RELEASE_DEPLOY
    for workspace_id in sorted({each for each, _ in wanted} | {row["workspace_id"] for row in saved}):
        entry = AuditEntry(action, workspace_id, workspace_subject(workspace_id), None, value=release.name)
        await record_audit(conn, rollback or author, entry)


async def restore_missing(conn: Connection, release: Release, names: Collection[str]) -> None:
    """Save these workflows of the current release where they are missing, as in a new workspace."""
    for name in sorted(release.workflows.keys() & names):
        for workspace_id in await _find_workspaces(conn, name, release.workflows[name]):
            async with parking.isolate(conn, LOOP, f"{workspace_id}/{name}"):
                await _save(conn, workspace_id, release, name, is_deploy=False)


async def roll_back(
    conn: Connection, workspace_id: UUID | None, application: str, to: str | None, audit: AuditContext
) -> Release:
    """Make another release of an application current, and return it. Open runs keep their release.

    Args:
        workspace_id: The only workspace that may be affected, or None for an operator of the installation.
        to: A release's name, with or without `APPLICATION@`. Defaults to the one that the current release
            replaced when it was deployed.

    Raises:
        NotFound: `release.not_found`.
        Conflict: `release.no_previous`.
        Forbidden: `release.shared` if either release has workflows in another workspace.
        Invalid: One of its workflows is no longer valid (`kind.application`).
    """
    await locks.lock(conn, LOOP.name)
    current = await find_current(conn, application)
    is_own = (_saved.workspace_id == workspace_id, application == definitions.APPLICATION)
    if not current or (workspace_id and not await query.exists(conn, workflow_definitions, *is_own)):
        detail = f"Application {application!r} not found. See `runlane workflow releases`."
        raise NotFound(detail, code="release.not_found")
    if not (name := to or current.previous):
        detail = f"{current.name} is the first release. Name another one from `runlane workflow releases`."
        raise Conflict(detail, code="release.no_previous")
    name = f"{application}@{name.removeprefix(f'{application}@')}"
    statement = select(releases).filter_by(application=application, name=name)
    if not (release := await query.fetch_optional(conn, statement, Release)):
        detail = f"Release {name!r} not found. See `runlane workflow releases --all`."
        raise NotFound(detail, code="release.not_found")
    for each in (*current.workflows.values(), *release.workflows.values()):
        affected = await query.fetch_values(conn, select_workspaces(each["spec"]["workspace"]))
        if workspace_id and set(affected) - {workspace_id}:
            raise Forbidden(
                f"The application {application!r} also has workflows in other workspaces. An operator can "
                "roll it back in the console, or with a platform key and --platform.",
                code="release.shared",
            )
    await make_current(conn, release, audit)
    return release


def _build_author(release: Release) -> AuditContext:
    """The operator has chosen the application, so it has every permission."""
    return AuditContext(
        name=f"{_AUTHOR_PREFIX}{release.application}",
        reason=f"The current release is {release.name}.",
        may_intrude=True,
        may_enqueue=True,
        may_read_events=True,
    )


async def _find_workspaces(conn: Connection, name: str, declaration: Declaration) -> list[UUID]:
    wanted = declaration["spec"]["workspace"]
    if workspace_ids := await query.fetch_values(conn, select_workspaces(wanted)):
        await parking.unpark(conn, LOOP, [name])
    else:
        problem = f"There is no workspace {wanted or 'yet'}. Create it, or correct workspace=."
        await parking.park(conn, LOOP, name, problem)
    return workspace_ids


@asynccontextmanager
async def _reporting_conflicts(conn: Connection, name: str, unit: str) -> AsyncIterator[None]:
    """Leave a taken name or a full quota to the health checks, so that no member can block a deploy."""
    try:
        async with conn.transaction():
            yield
            await parking.unpark(conn, LOOP, [unit])
    except Refused as error:
        if not isinstance(error, Conflict) or error.code == "definition.builtin":
            detail = f"Workflow {name} cannot be registered. {error.describe()}"
            raise Invalid(detail, code="kind.application") from None
        await parking.park(conn, LOOP, unit, error.describe())


async def _save(
    conn: Connection, workspace_id: UUID, release: Release, name: str, *, is_deploy: bool
) -> None:
    declaration = release.workflows[name]
    spec = WorkflowSpec(**declaration["spec"])
    author = _build_author(release)
    async with _reporting_conflicts(conn, name, f"{workspace_id}/{name}/definition"):
        await definitions.QUOTA.lock(conn, workspace_id)  # A person could be saving the same name.
        is_named = (_saved.workspace_id == workspace_id, _saved.name == name)
        if rows := await query.fetch_records(conn, _DECLARED.where(*is_named)):
            await _check_owner(conn, name, rows[0]["declaration"], declaration, is_deploy=is_deploy)
        else:
            await conn.execute(_REVIVE, workspace_id, name, release.application)
        has_changed = not rows or rows[0]["declaration"].get("digest") != declaration["digest"]
        if has_changed:
            definition = await definitions.read_definition(conn, workspace_id, spec.definition)
            saved = await definitions.save_definition(
                conn, workspace_id, definition, author, is_declared=True
            )
            await _mark(conn, saved.id, release, declaration)
        elif is_deploy:
            await _mark(conn, rows[0]["id"], release, declaration)
        if has_changed or (spec.cron and not await _find_schedule(conn, workspace_id, name)):
            async with _reporting_conflicts(conn, name, f"{workspace_id}/{name}/schedule"):
                await _set_schedule(conn, workspace_id, spec, author)


async def _check_owner(
    conn: Connection, name: str, saved: Declaration | None, new: Declaration, *, is_deploy: bool
) -> None:
    """Raise `workflow.name_taken` unless the saved definition is the application's own."""
    if saved and saved["application"] == new["application"]:
        return
    # An application gets another name when its project is renamed, or moved while it has no name of its own.
    may_be_renamed = saved and is_deploy and set(saved["modules"]) <= set(new["modules"])
    if saved and may_be_renamed and not await conn.fetchval(_HAS_WORKER, saved["application"]):
        return
    owner = f"the application {saved['application']}" if saved else "a person"
    detail = f"The definition {name!r} was saved by {owner}. Delete it, or rename the workflow."
    raise Conflict(detail, code="workflow.name_taken")


async def _mark(conn: Connection, definition_id: UUID, release: Release, declaration: Declaration) -> None:
    values = {"release": release.name, "declaration": declaration}
    await query.execute(conn, update(workflow_definitions).filter_by(id=definition_id).values(values))


async def _set_schedule(
    conn: Connection, workspace_id: UUID, spec: WorkflowSpec, audit: AuditContext
) -> None:
    """Create, change or delete the schedule of a workflow. A paused one stays, for a rollback to find."""
    name = spec.definition["name"]
    current = await _find_schedule(conn, workspace_id, name)
    timing = {"cron": spec.cron, "every_s": None, "time_zone": spec.time_zone}
    if spec.cron and current:
        changes = ScheduleChanges(current.version, None, {"scope": spec.scope}, timing)
        await schedules.update_schedule(conn, workspace_id, current.id, changes, audit)
    elif spec.cron:
        run = {"definition": name, "scope": spec.scope, "config": {}, "priority": Priority.NORMAL}
        defaults = {
            "jitter_s": 0,
            "overlap": Overlap.SKIP,
            "catch_up_s": DEFAULT_CATCH_UP_S,
            "ends_at": None,
        }
        await schedules.create_schedule(conn, NewSchedule(workspace_id, name, run, timing | defaults), audit)
    elif current and current.paused_at is None:
        await schedules.delete_schedule(conn, workspace_id, current.id, audit)


async def _find_schedule(conn: Connection, workspace_id: UUID, name: str) -> ScheduleRow | None:
    """Return the schedule that a worker has created for a workflow's `cron`."""
    row = schedule_table.c
    own = schedules.LIVE_SCHEDULES.where(
        row.workspace_id == workspace_id,
        row.run.contains({"definition": name}),
        row.created_by.startswith(_AUTHOR_PREFIX),
    )
    return await query.fetch_optional(conn, own.order_by(row.id).limit(1), ScheduleRow)
