"""The console page that says what may be scanned, and when."""

import calendar
from datetime import time
from functools import partial
from typing import Annotated, Final
from uuid import UUID

import pydantic
from fastapi import Response

from api.blackouts import routes as blackouts
from api.blackouts.schemas import Blackout, NewBlackout
from api.console.components import Chips, Column, Link, Mono, Pager, Table, View
from api.console.formatting import absolute_time, humanize, plural, with_query
from api.console.forms import REASON, Done, Field, Form, Versioned, blame, validate
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.exclusions import routes as exclusions
from api.exclusions.schemas import Exclusion, NewExclusion, Value
from api.networks import routes as networks
from api.networks.schemas import NetworkPatch, NewNetwork
from api.schedules.schemas import ZoneName
from api.schemas import NetworkRef, ReasonRequest, RequestModel
from runlane.db.crud import require_found
from runlane.db.pagination import MAX_LIMIT
from runlane.inventory.targets.service import get_target_values
from runlane.scanning.tools.exclusions import infer_exclusion
from runlane.workspaces import service as workspaces
from runlane.workspaces.api_keys import Scope

_CIDRS_HELP: Final = "One per line, such as 10.1.0.0/16."


class RangeForm(RequestModel):
    cidr: Value


class NetworkForm(NetworkPatch, Versioned):
    pass


class ExclusionForm(ReasonRequest):
    value: Value
    network: NetworkRef = None


class WeeklyBlackoutForm(NewBlackout):
    weekdays: Annotated[list[int], pydantic.Field(max_length=7)]
    begins: time
    ends: time
    time_zone: ZoneName = "UTC"


async def load_networks(context: Context) -> dict[str, str]:
    """Return the names of the internal networks by id."""
    found = await networks.list_networks(
        context.access, validate(PageQuery, {"limit": MAX_LIMIT, "sort": "name"})
    )
    return {str(each.id): each.name for each in found.items}


async def load_network_field(context: Context, help_text: str) -> Field:
    """Return a menu of the internal networks, which is hidden if there are none."""
    names = await load_networks(context) if context.can(Scope.TARGETS_READ) else {}
    return Field(
        "network", "Internal network", help_text, kind="select" if names else "hidden", choices=names
    )


@page("/scope", Scope.TARGETS_READ, "Scope")
async def show_scope(context: Context) -> View:
    access = context.access
    (workspace,) = await workspaces.list_workspaces(access.conn, access.workspace_id)
    ranges = Table(
        workspace.allowed_networks,
        [Column("Address range", Mono)],
        title="Allowed private ranges",
        note="Private and loopback addresses are scanned only in these ranges. Operators can change them.",
        empty="Only public addresses can be scanned.",
        buttons=["/scope/ranges/new"],
        actions=lambda cidr: [with_query("/scope/ranges/remove", cidr=cidr)],
    )
    found = await networks.list_networks(access, context.query(PageQuery))
    internal = Table(
        found.items,
        [
            Column("Network", lambda row: Link(row.name, f"/targets?network={row.id}")),
            Column("Address ranges", lambda row: Chips(row.cidrs)),
        ],
        title="Internal networks",
        note="Sites that only their own scan workers can reach.",
        empty="No internal networks.",
        buttons=["/scope/networks/new"],
        actions=lambda row: [f"/scope/networks/{row.id}/{verb}" for verb in ("edit", "delete")],
        wrap=True,
    )
    policies = await _load_policies(context) if context.can(Scope.RUNS_READ) else []
    return View("Scope", [ranges, *policies, internal, Pager(found.next)])


async def _load_policies(context: Context) -> list[Table]:
    access = context.access
    excluded = (await exclusions.list_exclusions(access)).items
    windows = (await blackouts.list_blackouts(access)).items
    policies: list[Exclusion | Blackout] = [*excluded, *windows]
    target_ids = {row.target_id for row in policies if row.target_id}
    targets = await get_target_values(access.conn, access.workspace_id, target_ids)
    names = await load_networks(context)

    def describe_reach(row: Exclusion | Blackout) -> str:
        if row.target_id:
            return targets.get(row.target_id, "A deleted target")
        if row.network_id:
            return f"Network {names.get(str(row.network_id), row.network_id)}"
        if isinstance(row, Exclusion):
            return "All targets" if row.workspace_id else "All workspaces"
        return f"Tag {row.tag}" if row.tag else "All targets"

    common = [
        Column("Applies to", describe_reach, "s"),
        Column("Reason", "reason"),
        Column("Added by", "created_by", "s"),
    ]
    return [
        Table(
            excluded,
            [Column("Excluded", lambda row: f"{humanize(row.kind)} {row.value}"), *common],
            title="Exclusions",
            note="Never scanned, even if a target covers them.",
            empty="Nothing is excluded.",
            buttons=["/scope/exclusions/new"],
            actions=lambda row: [f"/scope/exclusions/{row.id}/delete"] if row.workspace_id else [],
            wrap=True,
        ),
        Table(
            windows,
            [Column("Period", _describe_period), *common],
            title="Blackouts",
            note="Periods in which no scan job starts.",
            empty="Runs may start at any time.",
            buttons=["/scope/blackouts/new", "/scope/blackouts/weekly"],
            actions=lambda row: [f"/scope/blackouts/{row.id}/delete"],
            wrap=True,
        ),
    ]


def _describe_period(window: Blackout) -> str:
    if window.starts_at and window.ends_at:
        return f"{absolute_time(window.starts_at)} to {absolute_time(window.ends_at)}"
    days = ", ".join(calendar.day_abbr[day - 1] for day in window.weekdays or ())
    return f"{days} from {window.begins:%H:%M} to {window.ends:%H:%M} ({window.time_zone})"


# A workspace's worker may run inside the installation's own network, so its admins cannot widen the ranges.
@action("/scope/ranges/new", Scope.PLATFORM_ADMIN, "Allow range")
async def allow_range(context: Context) -> Form:
    async def submit(body: RangeForm) -> None:
        async with context.platform() as platform:
            with blame("cidr"):
                await workspaces.allow_networks(
                    platform.conn, context.access.workspace_id, [body.cidr], context.access.actor
                )

    fields = [Field("cidr", "Address range", "Such as 192.168.1.0/24.")]
    text = "This workspace's scan workers will be allowed to contact the range."
    return Form(text, submit, "Range allowed.", model=RangeForm, fields=fields)


@action("/scope/ranges/remove", Scope.PLATFORM_ADMIN, "Remove", "danger")
async def remove_range(context: Context) -> Form:
    async def submit(body: RangeForm) -> None:
        async with context.platform() as platform:
            await workspaces.disallow_networks(
                platform.conn, context.access.workspace_id, [body.cidr], context.access.actor
            )

    text = "New jobs will skip the addresses in this range. Its targets and results are kept."
    return Form(text, submit, "Range removed.", model=RangeForm, fields=[Field("cidr", "Address range")])


@action("/scope/networks/new", Scope.WORKERS_WRITE, "Add network")
async def create_network(context: Context) -> Form:
    return Form(
        "Targets in an internal network are scanned only by the workers that you add to it.",
        partial(networks.create_network, context.access, response=Response()),
        "Network added. Next, add a worker to it under System.",
        model=NewNetwork,
        fields=[Field("name"), Field("cidrs", "Address ranges", _CIDRS_HELP, kind="textarea")],
    )


@action("/scope/networks/{network_id:uuid}/edit", Scope.WORKERS_WRITE, "Edit")
async def edit_network(context: Context, network_id: UUID) -> Form:
    network = await networks.get_network(context.access, network_id, Response())
    return Form(
        "Running jobs are not affected.",
        lambda body: networks.update_network(context.access, network_id, body, Response(), body.etag),
        "Network saved.",
        model=NetworkForm,
        fields=[
            Field("version", kind="hidden", default=network.version),
            Field("name", default=network.name, is_required=True),
            Field(
                "cidrs",
                "Address ranges",
                _CIDRS_HELP,
                kind="textarea",
                default=network.cidrs,
                is_required=True,
            ),
        ],
        button="Save",
    )


@action("/scope/networks/{network_id:uuid}/delete", Scope.WORKERS_WRITE, "Delete", "danger")
async def delete_network(context: Context, network_id: UUID) -> Form:
    network = await networks.get_network(context.access, network_id, Response())
    return Form(
        f"Delete the network “{network.name}”?",
        lambda body: networks.delete_network(context.access, network_id, body.reason),
        "Network deleted.",
    )


@action("/scope/exclusions/new", Scope.POLICIES_WRITE, "Exclude")
async def create_exclusion(context: Context) -> Form:
    async def submit(body: ExclusionForm) -> Done:
        parsed = infer_exclusion(body.value)
        request = NewExclusion(kind=parsed.kind, value=parsed.value, network=body.network, reason=body.reason)
        created = await exclusions.create_exclusion(context.access, request)
        return Done(
            f"Excluded {body.value}." + (f" Stopped {plural(created.jobs, 'job')}." if created.jobs else "")
        )

    fields = [
        Field(
            "value",
            "Host, domain, range or port",
            "Such as admin.example.com, *.example.com, 192.0.2.0/24 or :22.",
        ),
        await load_network_field(context, "Exclude it only in this network."),
        REASON,
    ]
    return Form("Matching jobs stop now, and later runs skip it.", submit, model=ExclusionForm, fields=fields)


@action("/scope/exclusions/{exclusion_id:uuid}/delete", Scope.POLICIES_WRITE, "Remove", "danger")
async def delete_exclusion(context: Context, exclusion_id: UUID) -> Form:
    rows = {row.id: row for row in (await exclusions.list_exclusions(context.access)).items}
    exclusion = require_found(rows.get(exclusion_id), "exclusion", exclusion_id)
    return Form(
        f"Allow scanning the {exclusion.kind} {exclusion.value} again?",
        lambda body: exclusions.delete_exclusion(context.access, exclusion_id, body.reason),
        "Exclusion removed.",
    )


async def _load_blackout_fields(context: Context) -> list[Field]:
    return [
        Field("tag", "Only targets with the tag", ""),
        await load_network_field(context, "Cover only this network."),
        Field("policy", "Running jobs"),
        REASON,
    ]


@action("/scope/blackouts/new", Scope.POLICIES_WRITE, "Add blackout")
async def create_blackout(context: Context) -> Form:
    return Form(
        "Jobs that are due in this period wait until it ends.",
        partial(blackouts.create_blackout, context.access),
        "Blackout added.",
        model=NewBlackout,
        fields=[
            Field("starts_at", is_required=True),
            Field("ends_at", is_required=True),
            *await _load_blackout_fields(context),
        ],
    )


@action("/scope/blackouts/weekly", Scope.POLICIES_WRITE, "Add weekly blackout")
async def create_weekly_blackout(context: Context) -> Form:
    days = {str(number): name for number, name in enumerate(calendar.day_name, 1)}
    period = [
        Field("weekdays", "Days", choices=days, default=list(days)[:5]),
        Field("begins", "From", default="09:00"),
        Field("ends", "Until", default="17:00"),
        Field("time_zone", help="Such as Europe/Berlin."),
    ]

    async def submit(body: WeeklyBlackoutForm) -> None:
        names = {field.name for field in period}
        request = body.model_dump(exclude=names) | {"weekly": body.model_dump(include=names)}
        await blackouts.create_blackout(context.access, validate(NewBlackout, request))

    text = "Jobs that are due in these hours wait until they end."
    fields = [*period, *await _load_blackout_fields(context)]
    return Form(text, submit, "Blackout added.", model=WeeklyBlackoutForm, fields=fields)


@action("/scope/blackouts/{window_id:uuid}/delete", Scope.POLICIES_WRITE, "Remove", "danger")
async def delete_blackout(context: Context, window_id: UUID) -> Form:
    rows = {row.id: row for row in (await blackouts.list_blackouts(context.access)).items}
    window = require_found(rows.get(window_id), "blackout", window_id)
    return Form(
        f"Remove the blackout {_describe_period(window)}? The jobs that wait for it start now.",
        lambda body: blackouts.delete_blackout(context.access, window_id, body.reason),
        "Blackout removed.",
    )
