"""Console pages for projects, which select the hosts of one team or product."""

from typing import Annotated, Final
from uuid import UUID

import pydantic
from fastapi import Response

from api.console.components import Column, Facts, Link, Pager, Table, View
from api.console.formatting import plural
from api.console.forms import Done, Field, Form, Versioned, invalid_fields, validate
from api.console.pages.inventory import load_host_columns
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.inventory.routes import list_hosts
from api.inventory.schemas import InventoryQuery
from api.projects import routes as rest
from api.projects.schemas import NewProject, ProjectDetail, ProjectName, ProjectPatch
from api.schemas import ReasonRequest, ShortValue
from runlane.inventory.projects.model import MAX_RULES, MembershipRule, RuleKind, parse_rules
from runlane.workspaces.api_keys import Scope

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

    def to_request(self) -> dict[str, object]:
        rules = [MembershipRule(kind, value) for kind in RuleKind for value in getattr(self, kind)]
        if errors := {str(rule.kind): text for rule in rules for text in parse_rules([rule])[1].values()}:
            raise invalid_fields(errors)
        return {"name": self.name, "rules": [{"kind": rule.kind, "value": rule.value} for rule in rules]}


def _get_rules(project: ProjectDetail) -> dict[RuleKind, list[str]]:
    return {kind: [rule.value for rule in project.rules if rule.kind is kind] for kind in _RULES}


@page("/projects", Scope.TARGETS_READ, "Projects")
async def list_projects(context: Context) -> View:
    found = await rest.list_projects(context.access, context.query(PageQuery))
    columns = [
        Column("Project", lambda project: Link(project.name, f"/projects/{project.id}"), sort="name"),
        Column("Created by", "created_by"),
        Column("Created", "created_at", "s", sort="created_at"),
    ]
    empty = "No projects yet. A project selects the hosts of one team or product for a report."
    table = Table(
        found.items, columns, empty=empty, actions=lambda project: [f"/findings?project={project.id}"]
    )
    return View("Projects", [table, Pager(found.next)], actions=["/projects/new"])


@page("/projects/{project_id:uuid}", Scope.TARGETS_READ)
async def show_project(context: Context, project_id: UUID) -> View:
    project, hosts = await rest.get_project(context.access, project_id, Response()), None
    rules = {_RULES[kind][0]: values for kind, values in _get_rules(project).items()}
    if context.can(Scope.INVENTORY_READ):
        found = await list_hosts(
            context.access, validate(InventoryQuery, {"project": str(project_id), "limit": 20})
        )
        hosts = Table(
            found.items,
            await load_host_columns(context, found.items),
            title="Hosts",
            empty="No hosts yet. Matching ones are added in the background.",
            more=Link("All hosts", f"/inventory?project={project_id}"),
        )
    actions = [f"/projects/{project_id}/{verb}" for verb in ("delete", "edit")]
    actions += [f"{path}?project={project_id}" for path in ("/report", "/findings")]
    return View(
        project.name, [Facts(rules, "Rules"), hosts], badges=[plural(project.hosts, "host")], actions=actions
    )


@action("/projects/new", Scope.TARGETS_WRITE, "Create project", "primary")
async def create_project(context: Context) -> Form:
    async def submit(body: ProjectForm) -> Done:
        project = await rest.create_project(
            context.access, validate(NewProject, body.to_request()), Response()
        )
        return Done("Project created.", f"/projects/{project.id}")

    rules = [Field(kind, *texts) for kind, texts in _RULES.items() if kind is not RuleKind.TARGET]
    return Form(_TEXT, submit, model=ProjectForm, fields=[Field("name"), *rules])


@action("/projects/{project_id:uuid}/edit", Scope.TARGETS_WRITE, "Edit")
async def edit_project(context: Context, project_id: UUID) -> Form:
    project = await rest.get_project(context.access, project_id, Response())

    async def submit(body: ProjectForm) -> None:
        changes = validate(ProjectPatch, body.to_request())
        await rest.update_project(context.access, project_id, changes, Response(), body.etag)

    fields = [Field("version", kind="hidden", default=project.version), Field("name", default=project.name)]
    fields += [Field(kind, *_RULES[kind], default=values) for kind, values in _get_rules(project).items()]
    return Form(_TEXT, submit, "Project saved.", model=ProjectForm, fields=fields, button="Save")


@action("/projects/{project_id:uuid}/delete", Scope.TARGETS_WRITE, "Delete", "danger")
async def delete_project(context: Context, project_id: UUID) -> Form:
    project = await rest.get_project(context.access, project_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_project(context.access, project_id, body.reason)
        return Done("Project deleted.", "/projects")

    return Form(f"Delete “{project.name}”? Its hosts and findings are kept.", submit)
