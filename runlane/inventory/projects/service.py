"""Creation, updates and queries of projects, which are a team's assets, selected by rules.

Assets are added and removed in the background (`runlane.inventory.projects.membership`), so changing the
rules is fast even with many assets. A deleted project keeps its row, because scan runs refer to it.

An unknown project id raises `NotFound` (`project.not_found`).
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import Final, TypedDict
from uuid import UUID

from sqlalchemy import Table, and_, delete, literal_column, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, Leaf, envelope
from runlane.bridge.events.payloads.automation import ProjectPayload
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.names import validate_resource_name
from runlane.core.read_models import described, internal, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, check_version, require_found
from runlane.db.lookups import lookup_sql
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.query import Condition
from runlane.db.tables import (
    integrations,
    members,
    pending_triggers,
    project_assets,
    project_rules,
    projects,
    schedules,
)
from runlane.inventory import protection
from runlane.inventory.findings.conditions import projects_of_sql
from runlane.inventory.projects.model import MembershipRule, RuleKind, parse_rules
from runlane.inventory.targets.selection import find_missing_targets

QUOTA: Final = Quota("project", projects, 100)
OTHER_TEAM: Final = "another team"
"""Stands in for the members of `list_other_teams`."""

ORDERS: Final[Orders] = {"created_at": (projects.c.id,), "name": (projects.c.name, projects.c.id)}

_IS_LIVE: Final = projects.c.deleted_at.is_(None)
# Spelled out, because SQLAlchemy does not correlate a subquery in the RETURNING clause of an INSERT.
_OWNER: Final = (
    select(members.c.subject).where(members.c.id == literal_column("projects.owner_id")).label("owner")
)


class ProjectSettings(TypedDict, total=False):
    """The values to set. See `runlane.inventory.projects.assignment` for their effect."""

    owner: str | None
    """A member's email address or user name."""
    days_to_fix: Mapping[str, int]
    """Days by severity."""
    weekly_summary: bool


@dataclass(frozen=True, slots=True)
class ProjectUpdate:
    """Changes to a project. A field that is None is left unchanged.

    `version` must equal the project's current version, so that concurrent edits are detected.
    """

    version: int
    name: str | None = None
    rules: Sequence[MembershipRule] | None = None
    settings: ProjectSettings = field(default_factory=ProjectSettings)


@read_model
class Project:
    """A named set of hosts that are selected by rules."""

    id: UUID
    workspace_id: UUID = internal()
    name: str
    version: int = described("Increases with every change. Also returned as the `ETag`.")
    created_by: str | None
    created_at: datetime
    owner: str | None
    days_to_fix: dict[str, int]
    weekly_summary: bool


_COLUMNS: Final = query.columns(projects, Project, owner=_OWNER)


@read_model
class ProjectLink:
    """A schedule or integration whose scope names a project."""

    id: UUID
    name: str


@read_model
class ProjectDetail(Project):
    """A project with its rules and host count."""

    rules: list[MembershipRule]
    hosts: int = described("The current number of hosts. It lags briefly after a rule change.")
    schedules: list[ProjectLink] | None = described("Null without `runs:read`.", default=None)
    channels: list[ProjectLink] | None = described("Null without `integrations:read`.", default=None)


async def create_project(
    conn: Connection,
    workspace_id: UUID,
    name: str,
    rules: Sequence[MembershipRule],
    audit: AuditContext,
    settings: ProjectSettings | None = None,
) -> ProjectDetail:
    """Create a project and schedule the background task that adds its assets.

    Raises:
        Invalid: `name.ambiguous` if the name looks like an ID; `project.rules`, with an error for each
            invalid rule; `project.owner` if the owner is not a member, or is limited to other projects.
        Conflict: `project.duplicate`, `project.too_many`.
    """
    validate_resource_name(name)
    rules = await _resolve_rules(conn, workspace_id, rules)
    await QUOTA.reserve(conn, workspace_id, _IS_LIVE)
    await QUOTA.reserve_name(conn, workspace_id, name, _IS_LIVE)
    values = await _to_columns(conn, workspace_id, None, settings or {})
    statement = insert(projects).values(workspace_id=workspace_id, name=name, created_by=audit.name, **values)
    project = await query.fetch_one(conn, statement.returning(*_COLUMNS), Project)
    await _insert_rules(conn, project, rules)
    await _emit(conn, EVENT_CATALOG.project.created, project, audit)
    return await _load_details(conn, project)


async def update_project(
    conn: Connection, workspace_id: UUID, project_id: UUID, changes: ProjectUpdate, audit: AuditContext
) -> ProjectDetail:
    """Change a project's name, rules or settings. Its hosts and findings follow in the background.

    Raises:
        Stale: The project has changed since `changes.version`.
        Invalid, Conflict: As for `create_project`.
        PolicyLifted: A policy that names the project would no longer cover a host.
    """
    rules = None if changes.rules is None else await _resolve_rules(conn, workspace_id, changes.rules)
    values = await _to_columns(conn, workspace_id, project_id, changes.settings)
    change = protection.Change(project_id=None if rules is None else project_id, new_rules=rules or ())
    async with protection.guard(conn, workspace_id, change, audit):
        project = await _fetch_project(conn, workspace_id, project_id, lock=True)
        check_version("project", current=project.version, expected=changes.version)
        name = changes.name or project.name
        validate_resource_name(name)
        await QUOTA.reserve_name(conn, workspace_id, name, _IS_LIVE, projects.c.id != project_id)
        restart: dict[str, object] = {}
        if rules is not None:
            await query.execute(conn, delete(project_rules).where(_in_project(project_rules, project)))
            await _insert_rules(conn, project, rules)
            now = query.clock_timestamp()
            restart = {
                "updated_at": now,
                "due_at": now,
                "evaluation_cursor": None,
                "needs_reevaluation": False,
            }
    project = await _save_next_version(conn, project, name=name, **values, **restart)
    await _emit(conn, EVENT_CATALOG.project.updated, project, audit)
    return await _load_details(conn, project)


async def delete_project(
    conn: Connection, workspace_id: UUID, project_id: UUID, audit: AuditContext
) -> ProjectDetail:
    """Delete a project, but keep its assets and runs.

    Scans that the project has triggered but that have not started yet are discarded.

    Raises:
        Conflict: `project.in_use`, an exclusion, blackout window or rate limit names it.
    """
    project = await _fetch_project(conn, workspace_id, project_id, lock=True)
    await protection.require_unnamed(conn, workspace_id, project_id)
    project = await _save_next_version(conn, project, deleted_at=query.clock_timestamp())
    deleted = await _load_details(conn, project)
    for table in (project_rules, project_assets, pending_triggers):
        await query.execute(conn, delete(table).where(_in_project(table, project)))
    await _emit(conn, EVENT_CATALOG.project.deleted, project, audit)
    return deleted


async def get_project(conn: Connection, workspace_id: UUID, project_id: UUID) -> ProjectDetail:
    return await _load_details(conn, await _fetch_project(conn, workspace_id, project_id))


async def list_projects(conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[Project]:
    statement = select(*_COLUMNS).where(projects.c.workspace_id == workspace_id, _IS_LIVE)
    return await fetch_page(conn, statement, ORDERS, page, Project)


async def list_projects_of(
    conn: Connection, workspace_id: UUID, table: Table, ids: Sequence[UUID]
) -> dict[UUID, list[Project]]:
    """Map each of `ids` to its projects, oldest first. `table` is `assets` or `vulnerabilities`."""
    of_host = "SELECT project_id FROM project_assets WHERE workspace_id = $2 AND asset_id = own.id"
    sql = f"""SELECT own.id, ARRAY({of_host if table.name == "assets" else projects_of_sql("own")})
FROM unnest($1::uuid[]) AS wanted (id), {lookup_sql(table.name, "id = wanted.id")} own
WHERE own.workspace_id = $2"""  # noqa: S608
    found = {row[0]: row[1] for row in await conn.fetch(sql, ids, workspace_id)}
    statement = select(*_COLUMNS).where(projects.c.workspace_id == workspace_id).order_by(projects.c.id)
    known = await query.fetch_all(conn, statement, Project) if any(found.values()) else []
    return {key: [each for each in known if each.id in found.get(key, ())] for key in ids}


_OTHER_TEAMS: Final = """
SELECT subject FROM members m, LATERAL (
  SELECT m.project_ids || ARRAY(SELECT id FROM projects WHERE workspace_id = $1 AND owner_id = m.id
                                  AND deleted_at IS NULL)) own (ids)
WHERE workspace_id = $1 AND own.ids <> '{}' AND NOT own.ids && $2::uuid[]
"""


async def list_other_teams(conn: Connection, workspace_id: UUID, project_ids: Sequence[str]) -> set[str]:
    """Return the names of the members who own or are limited to projects, but none of these, if any."""
    rows = await conn.fetch(_OTHER_TEAMS, workspace_id, project_ids) if project_ids else ()
    return {row["subject"] for row in rows}


async def list_links(conn: Connection, workspace_id: UUID, project_id: UUID, kind: str) -> list[ProjectLink]:
    """List the `schedules` or `channels` whose scope names a project."""
    document = {"schedules": schedules.c.run, "channels": integrations.c.filter}[kind]
    statement = select(*query.columns(document.table, ProjectLink)).filter_by(
        workspace_id=workspace_id, deleted_at=None
    )
    statement = statement.where(document.contains({"scope": {"projects": [str(project_id)]}}))
    return await query.fetch_all(conn, statement.order_by("name"), ProjectLink)


async def _to_columns(
    conn: Connection, workspace_id: UUID, project_id: UUID | None, settings: ProjectSettings
) -> dict[str, object]:
    values = dict(settings)
    if "owner" in values:
        name = settings["owner"]
        del values["owner"]
        values["owner_id"] = await _find_owner(conn, workspace_id, project_id, name) if name else None
    return values


async def _find_owner(conn: Connection, workspace_id: UUID, project_id: UUID | None, name: str) -> UUID:
    statement = select(members.c.id, members.c.project_ids).filter_by(
        workspace_id=workspace_id, subject=name, removed_at=None
    )
    # The lock keeps the member from being removed or limited before they own the project.
    detail = f"{name!r} is not a member of this workspace. See `runlane admin member list`."
    for row in await query.fetch_records(conn, statement.with_for_update(read=True)):
        if row["project_ids"] is None or project_id in row["project_ids"]:
            return UUID(str(row["id"]))
        detail = (
            f"{name!r} is limited to other projects. Save this one without an owner, and add it to theirs."
        )
    raise Invalid(detail, code="project.owner", fields={"owner": detail})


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


async def _insert_rules(conn: Connection, project: Project, rules: Sequence[MembershipRule]) -> None:
    owner = {"workspace_id": project.workspace_id, "project_id": project.id}
    await query.execute(conn, insert(project_rules).values([owner | asdict(rule) for rule in rules]))


def _in_project(table: Table, project: Project) -> Condition:
    return and_(table.c.workspace_id == project.workspace_id, table.c.project_id == project.id)


async def _fetch_project(
    conn: Connection, workspace_id: UUID, project_id: UUID, *, lock: bool = False
) -> Project:
    statement = select(*_COLUMNS).where(
        projects.c.workspace_id == workspace_id, projects.c.id == project_id, _IS_LIVE
    )
    if lock:
        statement = statement.with_for_update(key_share=True, of=projects)
    project = await query.fetch_optional(conn, statement, Project)
    return require_found(project, "project", project_id, "List projects with `runlane project list`.")


async def _save_next_version(conn: Connection, project: Project, **values: object) -> Project:
    statement = (
        update(projects).filter_by(workspace_id=project.workspace_id, id=project.id).returning(*_COLUMNS)
    )
    return await query.fetch_one(conn, statement.values(version=project.version + 1, **values), Project)


async def _load_details(conn: Connection, project: Project) -> ProjectDetail:
    statement = select(project_rules).where(_in_project(project_rules, project)).order_by("kind", "value")
    rules = await query.fetch_all(conn, statement, MembershipRule)
    asset_count = await query.count(conn, project_assets, _in_project(project_assets, project))
    return ProjectDetail(**asdict(project), rules=rules, hosts=asset_count)


async def _emit(conn: Connection, leaf: Leaf[ProjectPayload], project: Project, audit: AuditContext) -> None:
    event = envelope(
        leaf,
        ProjectPayload(project_id=project.id, name=project.name),
        workspace_id=project.workspace_id,
        subject=names.project_subject(project.id),
        ordinal=project.version,
        actor=audit.actor,
    )
    await outbox.insert(conn, [event])
