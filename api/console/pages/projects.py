"""Console pages for projects, which are one team's hosts with their owner, deadlines and channels."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Annotated, Any, Final
from uuid import UUID

import pydantic
from fastapi import Response

from api.console.components import (
    SEVERITIES,
    Block,
    Column,
    Facts,
    Link,
    Notice,
    Pager,
    Stats,
    Table,
    Toned,
    View,
)
from api.console.formatting import humanize, plural, with_query
from api.console.forms import Done, Field, Form, Versioned, invalid_fields, validate
from api.console.pages.inventory import load_host_columns
from api.console.pages.progress import count_severities
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.inventory.routes import count_findings, list_hosts
from api.inventory.schemas import FindingFilters, InventoryQuery
from api.projects import routes as rest
from api.projects.schemas import Days, NewProject, Owner, ProjectName, ProjectPatch
from api.schemas import ReasonRequest, ShortValue
from runlane.alerts.integrations.model import IntegrationKind
from runlane.alerts.integrations.service import list_all_integrations
from runlane.inventory.lists.queries import InventoryFilter
from runlane.inventory.projects.model import MAX_RULES, MembershipRule, RuleKind, parse_rules
from runlane.inventory.projects.service import Project, ProjectDetail
from runlane.inventory.statistics.progress import Standing, read_standings
from runlane.reports.progress_labels import format_on_time
from runlane.workspaces.api_keys import Permission
from runlane.workspaces.members import list_members

_Values = Annotated[list[ShortValue], pydantic.Field(default_factory=list, max_length=MAX_RULES)]
_RULES: Final = {
    RuleKind.DOMAIN: ("Domains", "With their subdomains."),
    RuleKind.CIDR: ("Address ranges", "Such as 192.0.2.0/24."),
    RuleKind.TAG: ("Tags", ""),
    RuleKind.PORT: ("Open ports", ""),
    RuleKind.TECHNOLOGY: ("Technologies", "Such as WordPress."),
    RuleKind.SEVERITY: ("Findings of at least", "A severity, such as high."),
    RuleKind.TARGET: ("Target IDs", ""),
}
"""The label and help text of each kind of rule."""
_TEXT: Final = "A host belongs to the project if it matches any value. Separate values with commas."
_NOBODY: Final = "none"
_SUGGESTED_DAYS: Final = {"critical": 7, "high": 30, "medium": 90, "low": 180}
_NO_EMAIL: Final = (
    "Members get assignments and reminders only in their inbox. Add an email integration to mail them."
)


class ProjectForm(Versioned):
    version: int = 0
    name: ProjectName
    domain: _Values
    cidr: _Values
    tag: _Values
    port: _Values
    technology: _Values
    severity: _Values
    target: _Values
    owner: Owner = _NOBODY
    days_critical: Days | None = None
    days_high: Days | None = None
    days_medium: Days | None = None
    days_low: Days | None = None
    days_info: Days | None = None
    weekly_summary: bool = False

    def to_request(self) -> dict[str, object]:
        rules = [MembershipRule(kind, value) for kind in RuleKind for value in getattr(self, kind)]
        if errors := {str(rule.kind): text for rule in rules for text in parse_rules([rule])[1].values()}:
            raise invalid_fields(errors)
        days = {severity: getattr(self, f"days_{severity}") for severity in SEVERITIES}
        return {
            "name": self.name,
            "rules": [{"kind": rule.kind, "value": rule.value} for rule in rules],
            "owner": None if self.owner == _NOBODY else self.owner,
            "days_to_fix": {severity: count for severity, count in days.items() if count is not None},
            "weekly_summary": self.weekly_summary,
        }


async def _load_setting_fields(context: Context, project: Project | None = None) -> list[Field]:
    members = await list_members(context.access.conn, context.access.workspace_id)
    owners = {_NOBODY: "Nobody", **{each.subject: each.subject for each in members}}
    days = project.days_to_fix if project else _SUGGESTED_DAYS
    return [
        Field(
            "owner",
            help="Open findings are assigned to this member.",
            choices=owners,
            default=project and project.owner,
        ),
        *(Field(f"days_{each}", f"Days to fix: {each}", default=days.get(each)) for each in SEVERITIES),
        Field(
            "weekly_summary",
            help="Sent on Mondays to the owner and the project's channels.",
            default=project and project.weekly_summary,
        ),
    ]


def _describe_days(project: Project) -> str:
    days = project.days_to_fix
    return ", ".join(f"{humanize(each)} {days[each]}" for each in SEVERITIES if each in days) or "Not set"


async def _load_hosts(context: Context, title: str, empty: str = "", **filters: str) -> Table | None:
    if not context.can(Permission.INVENTORY_READ):
        return None
    found = await list_hosts(context.access, validate(InventoryQuery, {**filters, "limit": 20}))
    more = Link(f"All {title.lower()}", with_query("/inventory", **filters))
    return Table(
        found.items, await load_host_columns(context, found.items), title=title, empty=empty, more=more
    )


async def _load_totals(context: Context, project_id: UUID) -> Stats | None:
    if not context.can(Permission.INVENTORY_READ):
        return None
    counts = await count_findings(context.access, validate(FindingFilters, {"project": str(project_id)}))
    return Stats(count_severities(counts, project=project_id)) if counts.status else None


def _describe_links(project: ProjectDetail) -> dict[str, object]:
    """Return the cells for the schedules and channels, as far as the member may see them."""
    name = project.id if "," in project.name else project.name  # A form would split it.
    kinds = (
        ("Schedules", project.schedules, "/schedules", "Create schedule"),
        ("Channels", project.channels, "/integrations", "Add integration"),
    )
    return {
        label: [
            *(Link(each.name, f"{path}/{each.id}") for each in links),
            Link(action, with_query(f"{path}/new", project=name)),
        ]
        for label, links, path, action in kinds
        if links is not None
    }


def _get_rules(project: ProjectDetail) -> dict[RuleKind, list[str]]:
    return {kind: [rule.value for rule in project.rules if rule.kind is kind] for kind in _RULES}


def _build_standing_columns(get: Callable[[Any], Standing]) -> list[Column]:
    def link(row: Standing, text: object, **filters: str) -> Link:
        scope = {"project": str(row.id)} if row.id else {"unowned": "true"}
        return Link(text, with_query("/findings", **scope, **filters))

    def count_open(row: Standing) -> Link:
        return link(row, row.open if row.open or row.fixed_on_time or row.fixed_late else "None known")

    def count_overdue(row: Standing) -> Link | int:
        return row.overdue and link(row, Toned(f"{row.overdue:,} late", "bad"), overdue="true")

    return [
        Column("Open", lambda row: count_open(get(row)), "xs"),
        Column("Overdue", lambda row: count_overdue(get(row)), "xs"),
        Column("Fixed on time", lambda row: format_on_time(get(row)), "s"),
    ]


def list_standings(rows: Sequence[Standing]) -> Block:
    """Build the overview's table of the projects that are furthest behind."""
    if rows and not rows[0].id:
        return Notice(Link("Put hosts in projects to give findings an owner and a due date.", "/projects"))
    name = Column("Project", lambda row: Link(row.name, f"/projects/{row.id}") if row.id else "No project")
    columns = [name, *(replace(each, size="xxs") for each in _build_standing_columns(lambda row: row))]
    return Table(rows, columns, title="Projects", more=Link("All projects", "/projects"))


@page("/projects", Permission.TARGETS_READ, "Projects")
async def list_projects(context: Context) -> View:
    access = context.access
    found = await rest.list_projects(access, context.query(PageQuery))
    columns = [
        Column("Project", lambda project: Link(project.name, f"/projects/{project.id}"), "m", sort="name"),
        Column("Owner", lambda project: project.owner or "Nobody", "m"),
        Column("Days to fix", _describe_days),
    ]
    if found.items and context.can(Permission.INVENTORY_READ):
        rows = await read_standings(access.conn, access.workspace_id, InventoryFilter())
        known = {row.id: row for row in rows}
        columns[2:2] = _build_standing_columns(lambda row: known.get(row.id) or Standing(row.id, row.name))
    empty = "No projects yet. A project gives one team's findings an owner and a due date."
    unowned = await _load_hosts(context, "Unowned hosts", unowned="true")
    blocks = [Table(found.items, columns, empty=empty), Pager(found.next), unowned]
    return View("Projects", blocks, actions=["/projects/new"], is_live=False)


@page("/projects/{project_id:uuid}", Permission.TARGETS_READ)
async def show_project(context: Context, project_id: UUID) -> View:
    project = await rest.get_project(context.access, project_id, Response())
    rules = {_RULES[kind][0]: values for kind, values in _get_rules(project).items()}
    settings = {
        "Owner": project.owner or "Nobody",
        "Days to fix": _describe_days(project),
        "Weekly summary": "On Mondays" if project.weekly_summary else "Off",
    }
    notes = [] if project.owner else ["This project has no owner, so it assigns no findings."]
    if project.channels is not None:
        found = await list_all_integrations(context.access.conn, context.access.workspace_id)
        has_email = any(each.kind is IntegrationKind.EMAIL and each.status == "active" for each in found)
        notes += [] if has_email else [_NO_EMAIL]
    empty = "No hosts yet. Matching ones are added in the background."
    blocks = [
        await _load_totals(context, project_id),
        Notice(" ".join(notes), "idle" if project.owner else "warn"),
        Facts(settings | rules | _describe_links(project)),
        await _load_hosts(context, "Hosts", empty, project=str(project_id)),
    ]
    actions = [f"/projects/{project_id}/{verb}" for verb in ("delete", "edit")]
    actions += [f"{path}?project={project_id}" for path in ("/report", "/progress", "/findings")]
    return View(project.name, blocks, badges=[plural(project.hosts, "host")], actions=actions)


@action("/projects/new", Permission.TARGETS_WRITE, "Create project", "primary")
async def create_project(context: Context) -> Form:
    async def submit(body: ProjectForm) -> Done:
        project = await rest.create_project(
            context.access, validate(NewProject, body.to_request()), Response()
        )
        return Done("Project created.", f"/projects/{project.id}")

    rules = [Field(kind, *texts) for kind, texts in _RULES.items() if kind is not RuleKind.TARGET]
    owner, *settings = await _load_setting_fields(context)
    return Form(_TEXT, submit, model=ProjectForm, fields=[Field("name"), owner, *rules, *settings])


@action("/projects/{project_id:uuid}/edit", Permission.TARGETS_WRITE, "Edit")
async def edit_project(context: Context, project_id: UUID) -> Form:
    project = await rest.get_project(context.access, project_id, Response())

    async def submit(body: ProjectForm) -> None:
        changes = validate(ProjectPatch, body.to_request())
        await rest.update_project(context.access, project_id, changes, Response(), body.etag)

    fields = [Field("version", kind="hidden", default=project.version), Field("name", default=project.name)]
    rules = [Field(kind, *_RULES[kind], default=values) for kind, values in _get_rules(project).items()]
    owner, *settings = await _load_setting_fields(context, project)
    fields += [owner, *rules, *settings]
    return Form(_TEXT, submit, "Project saved.", model=ProjectForm, fields=fields, button="Save")


@action("/projects/{project_id:uuid}/delete", Permission.TARGETS_WRITE, "Delete", "danger")
async def delete_project(context: Context, project_id: UUID) -> Form:
    project = await rest.get_project(context.access, project_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_project(context.access, project_id, body.reason)
        return Done("Project deleted.", "/projects")

    return Form(f"Delete “{project.name}”? Its hosts and findings are kept.", submit)
