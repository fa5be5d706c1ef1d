"""Creation, updates and queries of projects, which are sets of assets selected by rules.

Assets are added and removed in the background (`runlane.inventory.projects.membership`), so changing the
rules is fast even with many assets. A deleted project keeps its row, because scan runs refer to it.

An unknown project id raises `NotFound` (`project.not_found`), except in functions that return a paginated
list.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Table, and_, delete, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, Leaf, envelope
from runlane.bridge.events.payloads.automation import ProjectPayload
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.names import validate_resource_name
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, check_version, require_found
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.query import Condition
from runlane.db.tables import assets, pending_triggers, project_assets, project_scopes, projects
from runlane.inventory.projects.model import MembershipRule, RuleKind, parse_rules
from runlane.inventory.scopes import require_unprotected
from runlane.inventory.targets.selection import find_missing_targets

QUOTA: Final = Quota("project", projects, 50)

ORDERS: Final[Orders] = {"created_at": (projects.c.id,), "name": (projects.c.name, projects.c.id)}
ASSET_ORDERS: Final[Orders] = {
    "value": (assets.c.value, assets.c.id),
    "since": (project_assets.c.since, assets.c.id),
}

_IS_LIVE: Final = projects.c.deleted_at.is_(None)


@dataclass(frozen=True, slots=True)
class ProjectUpdate:
    """Changes to a project. A field that is None is left unchanged.

    `version` must equal the project's current version, so that concurrent edits are detected.
    """

    version: int
    name: str | None = None
    rules: Sequence[MembershipRule] | None = None


@dataclass(frozen=True, slots=True)
class ProjectRow:
    id: UUID
    workspace_id: UUID
    name: str
    version: int
    created_by: str | None
    created_at: datetime


@dataclass(frozen=True, slots=True)
class ProjectWithRules(ProjectRow):
    rules: list[MembershipRule]
    hosts: int


@dataclass(frozen=True, slots=True)
class ProjectAssetRow:
    id: UUID
    target_id: UUID
    value: str
    since: datetime


async def create_project(
    conn: Connection, workspace_id: UUID, name: str, rules: Sequence[MembershipRule], audit: AuditContext
) -> ProjectWithRules:
    """Create a project and schedule the background task that adds its assets.

    Raises:
        Invalid: `name.ambiguous` if the name looks like an ID; `project.rules`, with an error for each
            invalid rule.
        Conflict: `project.duplicate`, `project.too_many`.
    """
    validate_resource_name(name)
    rules = await _resolve_rules(conn, workspace_id, rules)
    await QUOTA.reserve(conn, workspace_id, _IS_LIVE)
    await QUOTA.reserve_name(conn, workspace_id, name, _IS_LIVE)
    statement = insert(projects).values(workspace_id=workspace_id, name=name, created_by=audit.name)
    project = await query.fetch_one(conn, statement.returning(projects), ProjectRow)
    await _insert_rules(conn, project, rules)
    await _emit(conn, EVENT_CATALOG.project.created, project, audit)
    return await _load_details(conn, project)


async def update_project(
    conn: Connection, workspace_id: UUID, project_id: UUID, changes: ProjectUpdate, audit: AuditContext
) -> ProjectWithRules:
    """Rename a project or replace its rules. After a rule change, all assets are checked against the rules.

    Raises:
        Stale: The project has changed since `changes.version`.
        Invalid, Conflict: As for `create_project`.
    """
    rules = None if changes.rules is None else await _resolve_rules(conn, workspace_id, changes.rules)
    project = await _fetch_project(conn, workspace_id, project_id, lock=True)
    check_version("project", current=project.version, expected=changes.version)
    name = changes.name or project.name
    validate_resource_name(name)
    await QUOTA.reserve_name(conn, workspace_id, name, _IS_LIVE, projects.c.id != project_id)
    restart: dict[str, object] = {}
    if rules is not None:
        await query.execute(conn, delete(project_scopes).where(_in_project(project_scopes, project)))
        await _insert_rules(conn, project, rules)
        now = query.clock_timestamp()
        restart = {"updated_at": now, "due_at": now, "evaluation_cursor": None, "needs_reevaluation": False}
    project = await _save_next_version(conn, project, name=name, **restart)
    await _emit(conn, EVENT_CATALOG.project.updated, project, audit)
    return await _load_details(conn, project)


async def delete_project(
    conn: Connection, workspace_id: UUID, project_id: UUID, audit: AuditContext
) -> ProjectWithRules:
    """Delete a project, but keep its assets and runs.

    Scans that the project has triggered but that have not started yet are discarded.

    Raises:
        Conflict: `project.in_use`, an exclusion, blackout window or rate limit names it.
    """
    project = await _fetch_project(conn, workspace_id, project_id, lock=True)
    await require_unprotected(conn, workspace_id, "project", project_id)
    project = await _save_next_version(conn, project, deleted_at=query.clock_timestamp())
    deleted = await _load_details(conn, project)
    for table in (project_scopes, project_assets, pending_triggers):
        await query.execute(conn, delete(table).where(_in_project(table, project)))
    await _emit(conn, EVENT_CATALOG.project.deleted, project, audit)
    return deleted


async def get_project(conn: Connection, workspace_id: UUID, project_id: UUID) -> ProjectWithRules:
    return await _load_details(conn, await _fetch_project(conn, workspace_id, project_id))


async def list_projects(conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[ProjectRow]:
    statement = select(projects).where(projects.c.workspace_id == workspace_id, _IS_LIVE)
    return await fetch_page(conn, statement, ORDERS, page, ProjectRow)


async def list_project_assets(
    conn: Connection, workspace_id: UUID, project_id: UUID, page: PageRequest
) -> Page[ProjectAssetRow]:
    statement = (
        select(assets.c.id, assets.c.target_id, assets.c.value, project_assets.c.since)
        .join(project_assets, project_assets.c.asset_id == assets.c.id)
        .where(project_assets.c.workspace_id == workspace_id, project_assets.c.project_id == project_id)
    )
    return await fetch_page(conn, statement, ASSET_ORDERS, page, ProjectAssetRow)


async def _resolve_rules(
    conn: Connection, workspace_id: UUID, rules: Sequence[MembershipRule]
) -> list[MembershipRule]:
    """Validate, normalize and deduplicate rules."""
    parsed, errors = parse_rules(rules)
    targets = [UUID(rule.value) for rule in parsed.values() if rule.kind is RuleKind.TARGET]
    missing = await find_missing_targets(conn, workspace_id, targets)
    for path, rule in parsed.items():
        if rule.kind is RuleKind.TARGET and UUID(rule.value) in missing:
            errors[path] = f"Target '{rule.value}' not found."
    if errors:
        raise Invalid(
            "The project has invalid membership rules. Correct the listed fields.",
            code="project.rules",
            fields=errors,
        )
    return sorted(set(parsed.values()))


async def _insert_rules(conn: Connection, project: ProjectRow, rules: Sequence[MembershipRule]) -> None:
    owner = {"workspace_id": project.workspace_id, "project_id": project.id}
    await query.execute(conn, insert(project_scopes).values([owner | asdict(rule) for rule in rules]))


def _is_project(workspace_id: UUID, project_id: UUID) -> Condition:
    return and_(projects.c.workspace_id == workspace_id, projects.c.id == project_id, _IS_LIVE)


def _in_project(table: Table, project: ProjectRow) -> Condition:
    return and_(table.c.workspace_id == project.workspace_id, table.c.project_id == project.id)


async def _fetch_project(
    conn: Connection, workspace_id: UUID, project_id: UUID, *, lock: bool = False
) -> ProjectRow:
    statement = select(projects).where(_is_project(workspace_id, project_id))
    if lock:
        statement = statement.with_for_update(key_share=True)
    project = await query.fetch_optional(conn, statement, ProjectRow)
    return require_found(project, "project", project_id, "List projects with `runlane host project list`.")


async def _save_next_version(conn: Connection, project: ProjectRow, **values: object) -> ProjectRow:
    statement = update(projects).where(_is_project(project.workspace_id, project.id)).returning(projects)
    return await query.fetch_one(conn, statement.values(version=project.version + 1, **values), ProjectRow)


async def _load_details(conn: Connection, project: ProjectRow) -> ProjectWithRules:
    statement = select(project_scopes).where(_in_project(project_scopes, project)).order_by("kind", "value")
    rules = await query.fetch_all(conn, statement, MembershipRule)
    asset_count = await query.count(conn, project_assets, _in_project(project_assets, project))
    return ProjectWithRules(**asdict(project), rules=rules, hosts=asset_count)


async def _emit(
    conn: Connection, leaf: Leaf[ProjectPayload], project: ProjectRow, audit: AuditContext
) -> None:
    event = envelope(
        leaf,
        ProjectPayload(project_id=project.id, name=project.name),
        workspace_id=project.workspace_id,
        subject=names.project_subject(project.id),
        ordinal=project.version,
        actor=audit.actor,
    )
    await outbox.insert(conn, [event])
