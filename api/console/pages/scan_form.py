"""The form that starts a scan. Schedules share its fields."""

from typing import Annotated

import pydantic
from fastapi import Response

from api.console.formatting import humanize
from api.console.forms import Done, Field, Form, invalid_fields, validate
from api.console.routing import Context, action
from api.definitions.routes import list_definitions
from api.dependencies import PageQuery
from api.runs.routes import start_run
from api.runs.schemas import NewRun, StartQuery
from api.schemas import NetworkRef, Printable, RequestModel
from runlane.core.errors import Invalid
from runlane.db.pagination import MAX_LIMIT
from runlane.registry.definitions.model import BUILTIN
from runlane.registry.targets import service as targets
from runlane.workspaces.api_keys import Scope


class HostSelection(RequestModel):
    """Targets by value, as people know them, instead of by id."""

    hosts: list[Annotated[Printable, pydantic.Field(max_length=1000)]] = pydantic.Field([], max_length=200)
    network: NetworkRef = None


class ScanForm(NewRun, HostSelection):
    pass


async def load_scan_fields(context: Context) -> list[Field]:
    saved = await list_definitions(context.access, validate(PageQuery, {"limit": MAX_LIMIT, "sort": "name"}))
    definitions = {name: humanize(name) for name in BUILTIN} | {each.name: each.name for each in saved.items}
    return [
        Field("hosts", "Targets", "Domains, IP addresses or CIDR ranges, one per line.", kind="textarea"),
        Field("tags", "Targets with these tags", ""),
        Field("groups", "Targets in these groups", ""),
        Field("network", kind="hidden"),
        Field("definition", "Scan type", "", choices=definitions, default="domain_discovery"),
        Field("priority"),
    ]


async def resolve_hosts(context: Context, body: ScanForm) -> dict[str, object]:
    """Return the form's values with `hosts` replaced by target ids, creating the targets that are new."""
    if not (body.hosts or body.tags or body.groups):
        raise invalid_fields({"hosts": "Enter at least one target, tag or group."})
    access, ids = context.access, set()
    for host in body.hosts:
        try:
            target = await targets.find_target(access.conn, access.workspace_id, host, body.network)
        except Invalid as error:
            raise invalid_fields({"hosts": error.detail}) from error
        if target is None:
            access.principal.require(Scope.TARGETS_WRITE)
            target = await targets.create_target(
                access.conn, access.workspace_id, host, body.network, access.actor
            )
        ids.add(target.id)
    return body.model_dump(exclude=set(HostSelection.model_fields)) | {"targets": sorted(ids)}


@action("/runs/new", Scope.RUNS_WRITE, "Start scan", "primary")
async def start_scan(context: Context) -> Form:
    async def submit(body: ScanForm) -> object:
        first, *others = (*body.hosts, *body.tags, *body.groups) or ("",)
        name = f"{first[:150]} and {len(others)} more" if others else first[:200]
        run = validate(NewRun, await resolve_hosts(context, body) | {"name": name})
        started = await start_run(
            context.access, run, StartQuery(), Response(), context.background, context.resources
        )
        return started if isinstance(started, Response) else Done("Scan started.", f"/runs/{started.run_id}")

    text = "Enter targets, or select existing ones by tag or group. New targets are added to the workspace."
    return Form(text, submit, model=ScanForm, fields=await load_scan_fields(context))
