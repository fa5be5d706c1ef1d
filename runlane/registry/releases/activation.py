"""Making a release current in its workspace, which saves its workflows as ordinary definitions and schedules.

Callers, schedules and events therefore need to know nothing about releases. All functions need the system
role and the caller's transaction.
"""

from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from shlex import join
from typing import Final
from uuid import UUID

from sqlalchemy import func, select, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core.errors import Conflict, Invalid, NotFound, Refused
from runlane.core.names import workspace_subject
from runlane.core.schedule_spec import DEFAULT_CATCH_UP_S, Overlap
from runlane.db import locks, parking, query
from runlane.db.connection import Connection
from runlane.db.tables import schedules as schedule_table
from runlane.db.tables import workflow_definitions, workspace_releases
from runlane.registry.automation import schedules
from runlane.registry.automation.schedules import NewSchedule, ScheduleChanges, ScheduleRow
from runlane.registry.definitions import service as definitions
from runlane.registry.lifecycle.states import Priority
from runlane.registry.releases import stored
from runlane.registry.releases.model import Declaration, Release
from runlane.work.announcements import NOTIFY_WORKERS
from runlane_sdk._transport.protocol import WorkflowSpec

LOOP: Final = parking.Loop("workflow registrations")
"""Its name is also that of the lock under which releases change."""

_AUTHOR_PREFIX: Final = "application:"
_saved: Final = workflow_definitions.c

_HAS_WORKER: Final = """
SELECT EXISTS (
  SELECT FROM worker_releases m JOIN release_workers w USING (worker)
  JOIN workspace_releases r ON (r.workspace_id, r.name) = (m.workspace_id, m.release)
  WHERE m.workspace_id = $1 AND r.application = $2 AND w.live_until > statement_timestamp())
"""

# A workflow that comes back keeps its ID, and with it its waiting events, its versions and its runs.
_REVIVE: Final = """
UPDATE workflow_definitions SET deleted_at = NULL WHERE id = (
  SELECT id FROM workflow_definitions
  WHERE workspace_id = $1 AND name = $2 AND release IS NOT NULL AND declaration ->> 'application' = $3
  ORDER BY id DESC LIMIT 1)
"""


async def make_current(
    conn: Connection, release: Release, rollback: AuditContext | None = None, *, role: str = ""
) -> None:
    """Save a release's workflows and remove the application's others. The caller must hold the lock.

    `role` is the database role of the worker that deploys it, for the audit log.

    Raises:
        Invalid: A workflow is not valid, or a quota is exceeded (`kind.application`). The caller must then
            roll back.
    """
    workspace_id = release.workspace_id
    author = _build_author(release, role)
    saved = await stored.list_saved(conn, workspace_id, release.application)
    for definition_id, name, declaration in saved:
        if name not in release.workflows:
            await _set_schedule(conn, workspace_id, WorkflowSpec(definition={"name": name}), author)
            await definitions.delete_definition(conn, workspace_id, definition_id, author)
            await _mark(conn, definition_id, release, declaration)  # Keeps its waiting events.
    await _require_room(conn, release)
    for name in sorted(release.workflows):
        await _save(conn, release, name, author, is_deploy=True)
    if release.current_since:
        return
    own = update(workspace_releases).filter_by(workspace_id=workspace_id, application=release.application)
    is_current = workspace_releases.c.current_since.is_not(None)
    await query.execute(conn, own.where(is_current).values(current_since=None))
    await query.execute(conn, own.filter_by(name=release.name).values(current_since=func.clock_timestamp()))
    await conn.execute(NOTIFY_WORKERS)  # Its workers have left items to the release that was current.
    if saved or release.workflows:
        action = AuditAction.RELEASE_ROLLBACK if rollback else AuditAction.RELEASE_DEPLOY
        await record_audit(conn, rollback or author, _build_entry(action, release))


async def _require_room(conn: Connection, release: Release) -> None:
    """Refuse a release that exceeds the quota before its workflows are saved one by one."""
    live = select(_saved.name).filter_by(workspace_id=release.workspace_id, deleted_at=None)
    others = set(await query.fetch_values(conn, live)) - release.workflows.keys()
    if len(others) + len(release.workflows) > definitions.QUOTA.maximum:
        detail = (
            f"The release has {len(release.workflows):,} workflows, and its workspace has {len(others):,} "
            f"other definitions. The quota is {definitions.QUOTA.maximum:,} in all, so nothing was deployed. "
            "Remove some workflows, or delete definitions with `runlane workflow delete`."
        )
        raise Invalid(detail, code="kind.application")


async def record_addition(conn: Connection, release: Release, role: str) -> None:
    """Audit a worker's additions to a release that is not current. Its runs' children may use them."""
    author = replace(_build_author(release), reason=f"A worker with the role {role} has loaded it.")
    await record_audit(conn, author, _build_entry(AuditAction.RELEASE_ADD, release))


async def restore_missing(conn: Connection, release: Release, names: Collection[str]) -> None:
    """Save these workflows of the current release if they are missing, as after a person has deleted one."""
    for name in sorted(release.workflows.keys() & names):
        async with parking.isolate(conn, LOOP, f"{release.workspace_id}/{name}"):
            await _save(conn, release, name, _build_author(release), is_deploy=False)


async def hand_over(
    conn: Connection, workspace_id: UUID, name: str, application: str, audit: AuditContext
) -> Release:
    """Give one application's workflow to another, with its schedule and its waiting events.

    Raises:
        NotFound: `definition.not_found` unless an application has saved the workflow; `release.not_found`
            unless the current release of `application` has it.
    """
    await locks.lock(conn, LOOP.name)
    await definitions.QUOTA.lock(conn, workspace_id)
    rows = await query.fetch_records(conn, stored.DECLARED.filter_by(workspace_id=workspace_id, name=name))
    if not (rows and rows[0]["declaration"]):
        detail = f"No application has saved a workflow {name!r}. See `runlane workflow list`."
        raise NotFound(detail, code="definition.not_found")
    release = await stored.find_current(conn, workspace_id, application)
    if not (release and name in release.workflows):
        detail = (
            f"The application {application!r} has not deployed a workflow {name!r}. Start its worker first."
        )
        raise NotFound(detail, code="release.not_found")
    saved: Declaration = rows[0]["declaration"]
    await _mark(conn, rows[0]["id"], release, {**saved, "application": application})
    await _save(conn, release, name, _build_author(release), is_deploy=True)
    await conn.execute(NOTIFY_WORKERS)
    entry = _build_entry(AuditAction.RELEASE_HAND_OVER, release)
    await record_audit(conn, audit, replace(entry, value=f"{name} to {release.name}"))
    return release


async def roll_back(
    conn: Connection, workspace_id: UUID | None, application: str, to: str | None, audit: AuditContext
) -> list[Release]:
    """Make another release of an application current, and return it for each workspace.

    Open runs keep their release.

    Args:
        workspace_id: None for every workspace in which the application has workflows and that release.
        to: A release's name, with or without `APPLICATION@`. Defaults to the one that the current release
            replaced when it was deployed.

    Raises:
        NotFound: `release.not_found`.
        Conflict: `release.no_previous`, also if the workspaces had different releases before.
        Invalid: One of its workflows is no longer valid (`kind.application`).
    """
    await locks.lock(conn, LOOP.name)
    row = workspace_releases.c
    with_workflows = select(_saved.workspace_id).where(application == definitions.APPLICATION)
    statement = select(workspace_releases).filter_by(application=application).order_by(row.workspace_id)
    statement = statement.where(row.workspace_id.in_(with_workflows))
    if workspace_id:
        statement = statement.filter_by(workspace_id=workspace_id)
    current = await query.fetch_all(conn, statement.where(row.current_since.is_not(None)), Release)
    if not current:
        detail = f"Application {application!r} not found. See `runlane workflow releases`."
        raise NotFound(detail, code="release.not_found")
    name = f"{application}@{(to or _find_previous(current)).removeprefix(f'{application}@')}"
    if not (releases := await query.fetch_all(conn, statement.filter_by(name=name), Release)):
        detail = f"Release {name!r} not found. See `runlane workflow releases --all`."
        raise NotFound(detail, code="release.not_found")
    for release in releases:
        await make_current(conn, release, audit)
    return releases


def _find_previous(current: Sequence[Release]) -> str:
    previous = sorted({each.previous for each in current if each.previous})
    if len(previous) == 1:
        return previous[0]
    if previous:
        problem = f"The workspaces had different releases before: {', '.join(previous)}."
    else:
        problem = f"{current[0].name} is the first release."
    detail = f"{problem} Name another one from `runlane workflow releases`."
    raise Conflict(detail, code="release.no_previous")


def _build_author(release: Release, role: str = "") -> AuditContext:
    """The operator has chosen the application, so it has every permission."""
    source = f" A worker with the role {role} has deployed it." if role else ""
    return AuditContext(
        name=f"{_AUTHOR_PREFIX}{release.application}",
        reason=f"The current release is {release.name}.{source}",
        may_intrude=True,
        may_enqueue=True,
        may_read_events=True,
        may_bind_secrets=True,
    )


def _build_entry(action: AuditAction, release: Release) -> AuditEntry:
    subject = workspace_subject(release.workspace_id)
    return AuditEntry(action, release.workspace_id, subject, None, value=release.name)


@asynccontextmanager
async def _reporting_conflicts(conn: Connection, name: str, unit: str) -> AsyncIterator[None]:
    """Leave a taken name to the health checks, so that no member can block a deploy with it."""
    try:
        async with conn.transaction():
            yield
            await parking.unpark(conn, LOOP, [unit])
    except Refused as error:
        if not isinstance(error, Conflict) or error.code.endswith((".builtin", ".too_many")):
            detail = f"Workflow {name} cannot be registered. {error.describe()}"
            raise Invalid(detail, code="kind.application") from None
        await parking.park(conn, LOOP, unit, error.describe())


async def _save(
    conn: Connection, release: Release, name: str, author: AuditContext, *, is_deploy: bool
) -> None:
    workspace_id = release.workspace_id
    declaration = release.workflows[name]
    spec = WorkflowSpec(**declaration["spec"])
    async with _reporting_conflicts(conn, name, f"{workspace_id}/{name}/definition"):
        await definitions.QUOTA.lock(conn, workspace_id)  # A person could be saving the same name.
        is_named = (_saved.workspace_id == workspace_id, _saved.name == name)
        if rows := await query.fetch_records(conn, stored.DECLARED.where(*is_named)):
            await _check_owner(
                conn, workspace_id, name, rows[0]["declaration"], declaration, is_deploy=is_deploy
            )
        else:
            await conn.execute(_REVIVE, workspace_id, name, release.application)
        has_changed = not rows or rows[0]["declaration"]["digest"] != declaration["digest"]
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
    conn: Connection,
    workspace_id: UUID,
    name: str,
    saved: Declaration | None,
    new: Declaration,
    *,
    is_deploy: bool,
) -> None:
    """Raise `workflow.name_taken` unless the saved definition is the application's own."""
    if saved and saved["application"] == new["application"]:
        return
    if not saved:
        detail = f"The definition {name!r} was saved by a person. Delete it, or rename the workflow."
        raise Conflict(detail, code="workflow.name_taken")
    may_have_moved = is_deploy and saved.get("is_unnamed") and set(saved["modules"]) <= set(new["modules"])
    if may_have_moved and not await conn.fetchval(_HAS_WORKER, workspace_id, saved["application"]):
        return
    fields = join(["-f", f"workflow={name}", "-f", f"to={new['application']}"])
    detail = (
        f"The definition {name!r} was saved by the application {saved['application']}. Rename the workflow, "
        f"or move it with `runlane api POST releases/hand-over {fields}`."
    )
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
