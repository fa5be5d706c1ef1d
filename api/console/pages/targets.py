"""Console pages for scan targets and their tags."""

from collections.abc import Collection, Sequence
from typing import Final
from uuid import UUID

from api.console.components import (
    SEVERITIES,
    Block,
    Chips,
    Column,
    Facts,
    Filters,
    Lines,
    Link,
    Notice,
    Pager,
    Severity,
    SeverityCounts,
    Stat,
    Stats,
    Status,
    Table,
    View,
)
from api.console.filters import add_counts
from api.console.formatting import humanize, plural, with_query
from api.console.forms import Done, Field, Form
from api.console.pages.policies import load_network_field, load_networks
from api.console.pages.surface import load_surface
from api.console.routing import Context, action, page
from api.statistics.routes import get_target_summary
from api.targets import routes as rest
from api.targets.schemas import TargetImport, TargetQuery, UpdateTagsRequest
from runlane.core.errors import Invalid
from runlane.inventory import scopes
from runlane.inventory.lists.check_states import CheckState
from runlane.inventory.lists.host_summaries import count_states, find_unchecked_targets
from runlane.inventory.statistics.summaries import TargetSummary, get_target_summaries
from runlane.inventory.targets import service
from runlane.inventory.targets.service import Target, count_assets, get_target_values
from runlane.registry.scan_jobs.optional_steps import ProgramStatus, list_program_usage
from runlane.scanning.tools.targets import FileFormat
from runlane.workspaces.api_keys import Permission

_UNCHECKED: Final = {
    CheckState.BLOCKED: "Blocked: the scanner was kept out of",
    CheckState.PARTLY_CHECKED: "Partly checked: some checks did not finish on",
}


async def link_targets(context: Context, ids: Collection[UUID]) -> list[Link]:
    values = await get_target_values(context.access.conn, context.access.workspace_id, ids)
    return [Link(value, f"/targets/{target_id}") for target_id, value in values.items()]


def _scan_path(target: Target) -> str:
    return with_query("/runs/new", target=target.value, network=target.network_id)


def _is_unscanned(summary: TargetSummary) -> bool:
    return not (summary.scanned_at or summary.services or any(summary.findings.values()))


def _summarize(summary: TargetSummary) -> Block:
    """Count hosts, services and any findings above info. Four zeros would look like a clean result."""
    if _is_unscanned(summary):
        return Notice([Status(CheckState.NOT_SCANNED), "so nothing is known about its findings."])
    target = summary.target_id
    findings = [
        Stat(Severity(name), summary.findings[name], with_query("/findings", severity=name, target=target))
        for name in SEVERITIES[:4]
        if any(summary.findings[each] for each in SEVERITIES[:4])
    ]
    hosts = Stat("Hosts", summary.hosts, with_query("/inventory", target=target))
    services = Stat("Services", summary.services, with_query("/inventory/services", target=target))
    return Stats([*findings, hosts, services])


async def _warn_if_unchecked(context: Context, target_id: UUID) -> Notice | None:
    states = await count_states(context.access.conn, context.access.workspace_id, target_id)
    hosts = plural(sum(each.hosts for each in states), "host")
    for state, text in _UNCHECKED.items():
        for each in (each for each in states if each.state is state):
            example = Link(f"such as {each.example}", f"/inventory/hosts/{each.example_id}")
            return Notice([f"{text} {each.hosts:,} of {hosts}", example], "warn")
    return None


async def _list_left_out(context: Context, run_id: UUID) -> Notice | None:
    """Name the programs without which the target's latest run went on."""
    if not context.can(Permission.RUNS_READ):
        return None
    programs = await list_program_usage(context.access.conn, context.access.workspace_id, run_id)
    if missing := [each.name for each in programs if each.status is ProgramStatus.MISSING]:
        text = f"Not checked with {', '.join(missing)}, which no worker had"
        return Notice([text, Link("see the latest run", f"/runs/{run_id}")])
    return None


async def load_target_columns(context: Context, targets: Sequence[Target]) -> list[Column]:
    columns = [
        Column("Target", lambda target: Link(target.value, f"/targets/{target.id}"), sort="value"),
        Column("Tags", lambda row: Chips([Link(tag, with_query("/targets", tag=tag)) for tag in row.tags])),
    ]
    if not context.can(Permission.INVENTORY_READ):
        return columns
    conn, workspace_id = context.access.conn, context.access.workspace_id
    summaries = await get_target_summaries(conn, workspace_id, [each.id for each in targets])
    unchecked = await find_unchecked_targets(conn, workspace_id, list(summaries))

    def count_findings(target: Target) -> SeverityCounts:
        summary, path = summaries.get(target.id), f"/findings?target={target.id}"
        if summary and target.id in unchecked:
            return SeverityCounts(summary.findings, path, unchecked[target.id])
        if summary is None or _is_unscanned(summary):
            return SeverityCounts({}, path, CheckState.NOT_SCANNED)
        state = None if summary.scanned_at else "no_full_scan"
        return SeverityCounts(summary.findings, path, state)

    def describe_last_scan(target: Target) -> Lines:
        if not (run := summaries[target.id].last_run if target.id in summaries else None):
            return Lines("Never", None)
        return Lines(Status(run.status), Link(run.closed_at or run.created_at, f"/runs/{run.run_id}"))

    return [
        *columns,
        Column("Open findings", count_findings),
        Column(
            "Hosts",
            lambda row: Link(getattr(summaries.get(row.id), "hosts", 0), f"/inventory?target={row.id}"),
            "xs",
        ),
        Column("Last run", describe_last_scan, "s"),
    ]


@page("/targets", Permission.TARGETS_READ, "Targets")
async def list_targets(context: Context) -> View:
    found = await rest.list_targets(context.access, context.query(TargetQuery))
    columns = await load_target_columns(context, found.items)
    networks = await load_networks(context)
    filters = Filters(
        TargetQuery,
        ["search", "host", "tag", "project", *(["network"] if networks else [])],
        choices={"network": networks},
    )
    filters = await add_counts(context, filters, service.count_targets_by, "tag")
    empty = "No targets yet. Add the domains, addresses and networks that you want to scan."
    table = Table(found.items, columns, empty=empty, actions=lambda target: [_scan_path(target)])
    return View("Targets", [filters, table, Pager(found.next)], actions=["/targets/new"])


@page("/targets/{target_id:uuid}", Permission.TARGETS_READ)
async def show_target(context: Context, target_id: UUID) -> View:
    target = await rest.get_target(context.access, target_id)
    facts: dict[str, object] = {
        "Kind": humanize(target.kind),
        "Tags": target.tags,
        "Internal network": (await load_networks(context)).get(str(target.network_id)),
        "Added": target.created_at,
    }
    blocks: list[Block | None] = []
    if context.can(Permission.INVENTORY_READ):
        summary = await get_target_summary(context.access, target_id)
        run = summary.last_run
        surface = await load_surface(context, target, run.run_id if run else None)
        unchecked = await _warn_if_unchecked(context, target_id)
        left_out = await _list_left_out(context, run.run_id) if run else None
        blocks = [unchecked, left_out, _summarize(summary), *surface]
        facts["Last successful scan"] = summary.scanned_at or "Never"
        facts["Latest run"] = run and Link(f"{run.name} ({run.status})", f"/runs/{run.run_id}")
    actions = [
        f"/targets/{target_id}/delete",
        f"/targets/{target_id}/tags",
        f"/report?target={target_id}",
        _scan_path(target),
    ]
    return View(target.value, [*blocks, Facts(facts)], actions=actions)


@action("/targets/new", Permission.TARGETS_WRITE, "Add targets", "primary")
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
        await load_network_field(context, "If only that network's workers can reach them."),
    ]
    return Form(
        "Add domains, IP addresses or CIDR ranges that you may scan.",
        submit,
        model=TargetImport,
        fields=fields,
    )


@action("/targets/{target_id:uuid}/tags", Permission.TARGETS_WRITE, "Edit tags")
async def edit_tags(context: Context, target_id: UUID) -> Form:
    target = await rest.get_target(context.access, target_id)

    async def submit(body: UpdateTagsRequest) -> None:
        removed = sorted(set(target.tags) - {tag.lower() for tag in body.add})
        if body.add or removed:
            await rest.update_target_tags(
                context.access,
                UpdateTagsRequest(scope=scopes.Scope(targets=[str(target_id)]), add=body.add, remove=removed),
            )

    tags = Field("add", "Tags", "Separated by commas.", default=target.tags)
    return Form(
        f"Runs and schedules can select {target.value} by its tags.",
        submit,
        "Tags saved.",
        model=UpdateTagsRequest,
        fields=[tags],
    )


@action("/targets/{target_id:uuid}/delete", Permission.TARGETS_WRITE, "Delete", "danger")
async def delete_target(context: Context, target_id: UUID) -> Form:
    target = await rest.get_target(context.access, target_id)

    async def submit(_body: object) -> Done:
        await rest.delete_target(context.access, target_id)
        return Done("Target deleted.", "/targets")

    count = await count_assets(context.access.conn, context.access.workspace_id, target_id)
    text = f"Delete {target.value}? Its {plural(count, 'host')} and their findings will no longer be shown."
    return Form(text, submit, fields=[], count=count)
