# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Pauses of scanning for a run, a toolset, a workspace or the whole platform.

Running jobs finish, but no more are sent to workers. If a worker tries to claim a paused job that was sent
earlier, the job is requeued without using up a retry. Creating or ending a pause nudges the workflows of the
affected runs, so that it takes effect at once.

A pause with a scope covers single jobs instead of whole steps, so `blackouts` applies it like a window.
Tasks, waits and approvals scan nothing, so only a pause of their run or of their toolset holds them back.
The work queue then claims none of their items (see `runlane.work.states.find_pause_sql`).
The pause of a run is copied to its open descendants, so that no query has to walk up to their ancestors.
The pause after a restore holds them and intrusive scans. The work queue and the deliveries obey it too.
"""

from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final
from uuid import UUID

from pydantic import computed_field
from sqlalchemy import func, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus.audit import (
    AuditAction,
    AuditContext,
    AuditEntry,
    list_affected_workspaces,
    record_audit,
)
from runlane.core import names
from runlane.core.errors import Conflict, Invalid
from runlane.core.read_models import internal, read_model
from runlane.db import commands, query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, require_found
from runlane.db.tables import job_histories, pauses, tools
from runlane.inventory.scopes import Scope
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.pending_reason import PauseLevel
from runlane.registry.policies import blackouts
from runlane.registry.policies.coverage import resolve_coverage
from runlane.work.announcements import NOTIFY_WORKERS
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET

QUOTA: Final = Quota("pause", pauses, 100)
"""Active pauses with a scope. Each is compared with every job."""

_CLAIMED_JOBS: Final = "Jobs that a worker has already claimed finish."


@dataclass(frozen=True, slots=True)
class NewPause:
    """A request to pause scanning. Without `workspace_id`, it applies to all workspaces."""

    workspace_id: UUID | None
    run_id: UUID | None = None
    toolset: str | None = None
    scope: Scope = field(default_factory=Scope)
    is_restore: bool = False

    @property
    def level(self) -> PauseLevel:
        if self.workspace_id is None:
            return PauseLevel.PLATFORM
        if self.is_restore:
            return PauseLevel.RESTORE
        if self.run_id is not None:
            return PauseLevel.RUN
        return PauseLevel.WORKSPACE if self.toolset is None else PauseLevel.TOOLSET


@read_model
class Pause:
    """A pause that keeps new jobs from starting. It is active until `resumed_at` is set."""

    id: UUID
    level: PauseLevel
    workspace_id: UUID | None = internal()
    run_id: UUID | None
    toolset: str | None
    scope: Scope
    reason: str | None
    created_by: str | None
    created_at: datetime
    resumed_at: datetime | None
    resumed_by: str | None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def continues(self) -> str:
        """The work that this pause does not stop, in words."""
        if self.level is PauseLevel.RESTORE:
            return "Scans that are not intrusive continue, and so does Runlane's own background work."
        if self.level is PauseLevel.RUN:
            return "Running attempts finish. Tasks that its steps have enqueued continue, and so do timeouts."
        if self.toolset == WORKFLOW_TOOLSET:
            return f"{_CLAIMED_JOBS} Scans, timeouts and work items that are not steps continue."
        parts = [_CLAIMED_JOBS]
        if self.toolset or self.scope:
            parts.append(f"Scans {'with other toolsets' if self.toolset else 'of other hosts'} continue.")
        parts.append("Tasks, waits and approvals continue, also in new runs.")
        parts.append(f"To hold those, pause the toolset '{WORKFLOW_TOOLSET}'.")
        return " ".join(parts)


@dataclass(frozen=True, slots=True)
class PauseResult:
    """The result of a request to create or end a pause. `is_changed` is false if it had no effect."""

    row: Pause
    is_changed: bool


def covers_sql(pause: str, workspace: str, run: str, toolset: str) -> str:
    """Build a SQL condition for whether a pause of scanning applies to all jobs of a run and toolset.

    `pause` is the alias of the table `pauses`. The other arguments are SQL expressions.
    """
    return f"""{pause}.resumed_at IS NULL
  AND ({pause}.workspace_id IS NULL OR {pause}.workspace_id = {workspace})
  AND {pause}.scope = jsonb_build_object() AND ({pause}.run_id IS NULL OR {pause}.run_id = {run})
  AND CASE WHEN {pause}.level = '{PauseLevel.RESTORE}' THEN {toolset} = '{WORKFLOW_TOOLSET}' OR (
    SELECT bool_or('true' IN (own.config ->> 'intrusive', own.config ->> 'default_logins'))
    FROM run_steps own WHERE own.run_id = {run})
  ELSE coalesce({pause}.toolset = {toolset},
                {pause}.run_id IS NOT NULL OR {toolset} <> '{WORKFLOW_TOOLSET}') END"""


def is_paused_sql(workspace: str, run: str, toolset: str) -> str:
    """Build a SQL condition for whether scanning is paused for a workspace, run and toolset.

    The arguments are SQL expressions.
    """
    return f"EXISTS (SELECT FROM pauses p WHERE {covers_sql('p', workspace, run, toolset)})"


def exists_sql(workspace: str) -> str:
    """Build a SQL condition for whether the workspace or the platform has an active pause."""
    return (
        "EXISTS (SELECT FROM pauses p WHERE p.resumed_at IS NULL"
        f" AND (p.workspace_id IS NULL OR p.workspace_id = {workspace}))"
    )


_IS_ACTIVE: Final = pauses.c.resumed_at.is_(None)
_IS_OWN: Final = pauses.c.inherited_from.is_(None)
_ACTIVE: Final = select(pauses).where(_IS_ACTIVE, _IS_OWN)

_INHERIT: Final = """
INSERT INTO pauses (level, workspace_id, run_id, reason, created_by, inherited_from)
SELECT level, workspace_id, unnest($2::uuid[]), reason, created_by, id FROM pauses WHERE id = $1
"""
_PAUSED_ANCESTOR: Final = """
SELECT origin.run_id FROM pauses p JOIN pauses origin ON origin.id = p.inherited_from
WHERE p.workspace_id = $1 AND p.run_id = $2 AND p.resumed_at IS NULL LIMIT 1
"""

_AFFECTED_RUNS: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.closed_at IS NULL AND ($1::uuid IS NULL OR h.workspace_id = $1) AND ($2::uuid IS NULL OR h.id = $2)
  AND ($4 OR EXISTS (
    SELECT FROM run_steps s JOIN tools t ON t.id = s.tool_id
    WHERE s.run_id = h.id AND s.closed_at IS NULL
      AND coalesce(t.toolset = $3, t.toolset <> '{WORKFLOW_TOOLSET}')))
ORDER BY h.id
"""


async def create_pause(conn: Connection, request: NewPause, audit: AuditContext) -> PauseResult:
    """Pause scanning, so that no new jobs start. If the same pause already exists, return it unchanged.

    Raises:
        NotFound: `run.not_found`, and the errors of `resolve_coverage`.
        Conflict: `run.closed` if the run has ended; `pause.too_many`.
        Invalid: `toolset.unknown`; `pause.scope` if a pause of a toolset has a scope.
    """
    if request.scope and request.level is not PauseLevel.WORKSPACE:
        detail = (
            f"A pause of {request.scope} applies to all tools. Leave out the {request.level} or the scope."
        )
        raise Invalid(detail, code="pause.scope", fields={"toolset": detail})
    if request.run_id and request.workspace_id:
        run_id = await run_links.lock_latest(conn, request.workspace_id, request.run_id)
        request = replace(request, run_id=run_id)
        run = select(job_histories.c.closed_at.is_(None)).with_for_update(key_share=True)
        run = run.where(job_histories.c.workspace_id == request.workspace_id, job_histories.c.id == run_id)
        if not require_found(await query.fetch_value(conn, run), "run", run_id):
            raise Conflict(f"Run '{run_id}' has already finished and cannot be paused.", code="run.closed")
    if request.toolset is not None and not await query.exists(
        conn, tools, tools.c.toolset == request.toolset
    ):
        detail = f"Unknown toolset '{request.toolset}'. Use the toolset of a built-in tool or a connector."
        raise Invalid(detail, code="toolset.unknown", fields={"toolset": detail})
    scope, _ = await resolve_coverage(conn, request.workspace_id, request.scope, None)
    key = {name: getattr(request, name) for name in ("level", "workspace_id", "run_id", "toolset")}
    key["scope"] = scope.as_json()
    descendants = []
    if request.run_id and request.workspace_id:
        descendants = await run_links.lock_descendants(conn, request.workspace_id, request.run_id)
    await QUOTA.lock(conn, request.workspace_id)
    if row := await query.fetch_optional(conn, _ACTIVE.filter_by(**key), Pause):
        return PauseResult(row, is_changed=False)
    if scope:
        await QUOTA.reserve(conn, request.workspace_id, _IS_ACTIVE, pauses.c.scope != {})
    statement = insert(pauses).values(**key, reason=audit.clean_reason, created_by=audit.name)
    row = await query.fetch_one(conn, statement.returning(pauses), Pause)
    await _announce_change(conn, row, audit, AuditAction.PAUSE)
    # A paused run starts no child and no next run, so it gains no descendant that lacks a copy.
    if descendants:
        await conn.execute(_INHERIT, row.id, descendants)
        await commands.nudge_runs(conn, descendants)
    if request.run_id or request.toolset == WORKFLOW_TOOLSET:
        await query.execute(conn, select(func.pg_notify(names.WORK_PAUSES_CHANNEL, "")))
    return PauseResult(row, is_changed=True)


async def end_pause(
    conn: Connection, workspace_id: UUID | None, pause_id: UUID, audit: AuditContext
) -> PauseResult:
    """End a workspace's pause of scanning, or a platform-wide one if `workspace_id` is None. Idempotent.

    Raises:
        NotFound: `pause.not_found`.
    """
    is_pause = (pauses.c.id == pause_id) & (pauses.c.workspace_id == workspace_id)
    resume = (
        update(pauses).values(resumed_at=query.clock_timestamp(), resumed_by=audit.name).where(_IS_ACTIVE)
    )
    if row := await query.fetch_optional(conn, resume.where(is_pause, _IS_OWN).returning(pauses), Pause):
        await _announce_change(conn, row, audit, AuditAction.PAUSE_LIFT)
        copies = resume.filter_by(workspace_id=workspace_id, inherited_from=row.id).returning(pauses.c.run_id)
        if descendants := await query.fetch_values(conn, copies):
            await commands.nudge_runs(conn, descendants)
        await conn.execute(NOTIFY_WORKERS)
        if row.scope and workspace_id:
            await blackouts.release_paused_jobs(conn, workspace_id, row.created_at)
        return PauseResult(row, is_changed=True)
    row = await query.fetch_optional(conn, select(pauses).where(is_pause), Pause)
    return PauseResult(require_found(row, "pause", pause_id), is_changed=False)


async def end_run_pause(conn: Connection, workspace_id: UUID, run_id: UUID, audit: AuditContext) -> bool:
    """End a run's pause. Return False if it was not paused."""
    statement = _ACTIVE.filter_by(workspace_id=workspace_id, run_id=run_id, toolset=None)
    row = await query.fetch_optional(conn, statement, Pause)
    return row is not None and (await end_pause(conn, workspace_id, row.id, audit)).is_changed


async def refuse_inherited_pause(conn: Connection, workspace_id: UUID, run_id: UUID) -> None:
    """Raise `run.parent_paused` if a child is held by the pause of an ancestor."""
    if ancestor_id := await conn.fetchval(_PAUSED_ANCESTOR, workspace_id, run_id):
        detail = f"Run '{run_id}' is paused together with its ancestor '{ancestor_id}'. Resume that run."
        raise Conflict(detail, code="run.parent_paused")


async def list_active_pauses(conn: Connection, workspace_id: UUID | None) -> list[Pause]:
    """Return the active pauses of the workspace and of the platform."""
    statement = _ACTIVE.where((pauses.c.workspace_id == workspace_id) | pauses.c.workspace_id.is_(None))
    return await query.fetch_all(conn, statement.order_by(pauses.c.id), Pause)


async def _announce_change(conn: Connection, row: Pause, audit: AuditContext, action: AuditAction) -> None:
    """Audit a change to a pause, and nudge the affected runs."""
    covers_any_step = row.toolset is None and row.level in (PauseLevel.RUN, PauseLevel.RESTORE)
    selection = row.workspace_id, row.run_id, row.toolset, covers_any_step
    if run_ids := await query.fetch_values(conn, _AFFECTED_RUNS, *selection):
        await commands.nudge_runs(conn, run_ids)
    subject = names.pause_subject(row.id)
    value = f"{row.level} {row.toolset}" if row.toolset else str(row.scope or row.level)[:200]
    entries = [
        AuditEntry(action, workspace_id, subject, ordinal=str(workspace_id), run_id=row.run_id, value=value)
        for workspace_id in await list_affected_workspaces(conn, row.workspace_id)
    ]
    await record_audit(conn, audit, *entries)
