"""Console pages for scan targets and their tags."""

from collections.abc import Collection
from uuid import UUID

from api.console.components import Column, Facts, Filters, Link, Pager, Table, View
from api.console.formatting import humanize, plural, with_query
from api.console.forms import Done, Field, Form
from api.console.pages.overview import summarize
from api.console.routing import Context, action, page
from api.statistics.routes import get_target_summary
from api.targets import routes as rest
from api.targets.schemas import Target, TargetImport, TargetQuery, UpdateTagsRequest
from runlane.core.errors import Invalid
from runlane.registry.targets.service import count_assets, get_target_values
from runlane.tools.targets import FileFormat
from runlane.workspaces.api_keys import Scope


async def link_targets(context: Context, ids: Collection[UUID]) -> list[Link]:
    values = await get_target_values(context.access.conn, context.access.workspace_id, ids)
    return [Link(value, f"/targets/{target_id}") for target_id, value in values.items()]


def _scan_path(target: Target) -> str:
    return with_query("/runs/new", hosts=target.value, network=target.network_id)


@page("/targets", Scope.TARGETS_READ, "Targets")
async def list_targets(context: Context) -> View:
    found = await rest.list_targets(context.access, context.query(TargetQuery))
    columns = [
        Column("Target", lambda target: Link(target.value, f"/targets/{target.id}"), sort="value"),
        Column("Kind", lambda target: humanize(target.kind), "s"),
        Column("Tags", lambda target: [Link(tag, with_query("/targets", tag=tag)) for tag in target.tags]),
        Column("Added", "created_at", "s", sort="created_at"),
    ]
    empty = "No targets yet. Add the domains, addresses and networks that you want to scan."
    table = Table(found.items, columns, empty=empty, actions=lambda target: [_scan_path(target)])
    return View(
        "Targets",
        [Filters(TargetQuery, ["value", "tag", "network"]), table, Pager(found.next)],
        actions=["/targets/new"],
    )


@page("/targets/{target_id:uuid}", Scope.TARGETS_READ)
async def show_target(context: Context, target_id: UUID) -> View:
    target = await rest.get_target(context.access, target_id)
    facts: dict[str, object] = {
        "Kind": humanize(target.kind),
        "Tags": target.tags,
        "Internal network": target.network_id,
        "Added": target.created_at,
    }
    stats = None
    if context.can(Scope.INVENTORY_READ):
        summary = await get_target_summary(context.access, target_id)
        stats, run = summarize(summary, target_id), summary.last_run
        facts["Last successful scan"] = summary.scanned_at or "Never"
        facts["Latest run"] = run and Link(f"{run.name} ({run.status})", f"/runs/{run.run_id}")
    actions = [
        f"/targets/{target_id}/delete",
        f"/targets/{target_id}/tags",
        f"/report?target={target_id}",
        _scan_path(target),
    ]
    return View(target.value, [stats, Facts(facts)], actions=actions)


@action("/targets/new", Scope.TARGETS_WRITE, "Add targets", "primary")
async def add_targets(context: Context) -> Form:
    async def submit(body: TargetImport) -> Done:
        result = await rest.import_targets(context.access, body.model_copy(update={"format": FileFormat.CSV}))
        if result.errors:
            lines = " ".join(f"Line {error.line}: {error.detail}" for error in result.errors[:10])
            raise Invalid(
                f"Found {plural(len(result.errors), 'invalid line')}. No targets were added.",
                code=result.errors[0].code,
                fields={"text": lines},
            )
        known = f" {result.known:,} already existed." if result.known else ""
        return Done(f"Added {plural(result.added, 'target')}.{known}", "/targets")

    fields = [
        Field(
            "text", "Targets", "One per line, optionally with tags: example.com,production", kind="textarea"
        ),
        Field("network", "Internal network", "The network's name, if only its own workers can reach them."),
    ]
    return Form(
        "Add domains, IP addresses or CIDR ranges that you may scan.",
        submit,
        model=TargetImport,
        fields=fields,
    )


@action("/targets/{target_id:uuid}/tags", Scope.TARGETS_WRITE, "Edit tags")
async def edit_tags(context: Context, target_id: UUID) -> Form:
    target = await rest.get_target(context.access, target_id)

    async def submit(body: UpdateTagsRequest) -> None:
        removed = sorted(set(target.tags) - {tag.lower() for tag in body.add})
        if body.add or removed:
            await rest.update_target_tags(
                context.access, UpdateTagsRequest(targets=[target_id], add=body.add, remove=removed)
            )

    tags = Field("add", "Tags", "Separated by commas.", default=target.tags)
    return Form(
        f"Scans and schedules can select {target.value} by its tags.",
        submit,
        "Tags saved.",
        model=UpdateTagsRequest,
        fields=[tags],
    )


@action("/targets/{target_id:uuid}/delete", Scope.TARGETS_WRITE, "Delete", "danger")
async def delete_target(context: Context, target_id: UUID) -> Form:
    target = await rest.get_target(context.access, target_id)

    async def submit(_body: object) -> Done:
        await rest.delete_target(context.access, target_id)
        return Done("Target deleted.", "/targets")

    count = await count_assets(context.access.conn, context.access.workspace_id, target_id)
    text = f"Delete {target.value}? Its {plural(count, 'asset')} and their findings will no longer be shown."
    return Form(text, submit, fields=[], count=count)
