"""The console page that says what may be scanned, and when."""

import calendar
from datetime import time
from functools import partial
from typing import Annotated, Final
from uuid import UUID

import pydantic
from fastapi import Response

from api.blackouts import routes as blackouts
from api.blackouts.schemas import Blackout, BlackoutOptions, NewBlackout
from api.console.components import Chips, Column, Link, Mono, Pager, Table, View
from api.console.formatting import plural, with_query
from api.console.forms import REASON, Done, Field, Form, Versioned, blame, scope_fields, validate
from api.console.routing import Context, action, page
from api.console.time_zones import absolute_time
from api.dependencies import PageQuery
from api.exclusions import routes as exclusions
from api.exclusions.schemas import Exclusion, ExclusionOptions, NewExclusion
from api.networks import routes as networks
from api.networks.schemas import NetworkPatch, NewNetwork
from api.rates import routes as rates
from api.rates.schemas import NewRateLimit, RateLimit, RateLimitOptions
from api.schedules.schemas import ZoneName
from api.schemas import SCOPE_PARAMS, RequestModel, ScopeParams, ShortValue
from runlane.db.crud import require_found
from runlane.db.pagination import MAX_LIMIT
from runlane.workspaces import service as workspaces
from runlane.workspaces.api_keys import Permission

_CIDRS_HELP: Final = "One per line, such as 10.1.0.0/16."


class RangeForm(RequestModel):
    cidr: ShortValue


class NetworkForm(NetworkPatch, Versioned):
    pass


class ExclusionForm(ExclusionOptions, ScopeParams):
    pass


class RateLimitForm(RateLimitOptions, ScopeParams):
    pass


class BlackoutForm(BlackoutOptions, ScopeParams):
    pass


class WeeklyBlackoutForm(BlackoutForm):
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
    names = await load_networks(context) if context.can(Permission.TARGETS_READ) else {}
    return Field(
        "network", "Internal network", help_text, kind="select" if names else "hidden", choices=names
    )


@page("/policies", Permission.TARGETS_READ, "Policies")
async def show_policies(context: Context) -> View:
    access = context.access
    (workspace,) = await workspaces.list_workspaces(access.conn, access.workspace_id)
    ranges = Table(
        workspace.allowed_networks,
        [Column("Address range", Mono)],
        title="Allowed private ranges",
        note="Private and loopback addresses are scanned only in these ranges. Operators can change them.",
        empty="Only public addresses can be scanned.",
        buttons=["/policies/ranges/new"],
        actions=lambda cidr: [with_query("/policies/ranges/remove", cidr=cidr)],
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
        buttons=["/policies/networks/new"],
        actions=lambda row: [f"/policies/networks/{row.id}/{verb}" for verb in ("edit", "delete")],
        wrap=True,
    )
    policies = await _load_policies(context) if context.can(Permission.RUNS_READ) else []
    return View("Policies", [ranges, *policies, internal, Pager(found.next)])


async def _load_policies(context: Context) -> list[Table]:
    access = context.access
    excluded = (await exclusions.list_exclusions(access)).items
    windows = (await blackouts.list_blackouts(access)).items
    limits = (await rates.list_rate_limits(access)).items
    names = await load_networks(context)

    def describe_hosts(row: Exclusion | Blackout | RateLimit) -> str:
        if not isinstance(row, Blackout) and not row.workspace_id:
            return (
                "each target in all workspaces"
                if isinstance(row, RateLimit)
                else f"{row.scope} in all workspaces"
            )
        network = (
            f" in the network {names.get(str(row.network_id), row.network_id)}" if row.network_id else ""
        )
        return f"{row.scope}{network}"

    hosts, reason = Column("Applies to", describe_hosts), Column("Reason", "reason")
    author = Column("Added by", "created_by", "s")
    return [
        Table(
            excluded,
            [
                Column("Excluded", lambda row: f"Port {row.port}" if row.port else "All ports"),
                hosts,
                reason,
                author,
            ],
            title="Exclusions",
            note="Never scanned, even if a target covers them.",
            empty="Nothing is excluded.",
            buttons=["/policies/exclusions/new"],
            actions=lambda row: [f"/policies/exclusions/{row.id}/delete"] if row.workspace_id else [],
            wrap=True,
        ),
        Table(
            windows,
            [Column("Period", _describe_period), hosts, reason, author],
            title="Blackouts",
            note="Periods in which no scan job starts.",
            empty="Runs may start at any time.",
            buttons=["/policies/blackouts/new", "/policies/blackouts/weekly"],
            actions=lambda row: [f"/policies/blackouts/{row.id}/delete"],
            wrap=True,
        ),
        Table(
            limits,
            [Column("Limit", lambda row: f"{row.per_second} per second"), hosts, author],
            title="Rate limits",
            note="The packets or requests that the hosts receive in total.",
            empty="No rate limits.",
            buttons=["/policies/rates/new"],
            actions=lambda row: [f"/policies/rates/{row.id}/delete"] if row.workspace_id else [],
            wrap=True,
        ),
    ]


def _to_request(form: ScopeParams, *omitted: str) -> dict[str, object]:
    return form.model_dump(exclude={*SCOPE_PARAMS, *omitted}) | {"scope": form.scope}


def _describe_period(window: Blackout) -> str:
    if window.starts_at and window.ends_at:
        return f"{absolute_time(window.starts_at)} to {absolute_time(window.ends_at)}"
    days = ", ".join(calendar.day_abbr[day - 1] for day in window.weekdays or ())
    return f"{days} from {window.begins:%H:%M} to {window.ends:%H:%M} ({window.time_zone})"


# A workspace's worker may run inside the installation's own network, so its admins cannot widen the ranges.
@action("/policies/ranges/new", Permission.PLATFORM_ADMIN, "Allow range")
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


@action("/policies/ranges/remove", Permission.PLATFORM_ADMIN, "Remove", "danger")
async def remove_range(context: Context) -> Form:
    async def submit(body: RangeForm) -> None:
        async with context.platform() as platform:
            await workspaces.disallow_networks(
                platform.conn, context.access.workspace_id, [body.cidr], context.access.actor
            )

    text = "New jobs will skip the addresses in this range. Its targets and results are kept."
    return Form(text, submit, "Range removed.", model=RangeForm, fields=[Field("cidr", "Address range")])


@action("/policies/networks/new", Permission.WORKERS_WRITE, "Add network")
async def create_network(context: Context) -> Form:
    return Form(
        "Targets in an internal network are scanned only by the workers that you add to it.",
        partial(networks.create_network, context.access, response=Response()),
        "Network added. Next, add a worker to it under Workers.",
        model=NewNetwork,
        fields=[Field("name"), Field("cidrs", "Address ranges", _CIDRS_HELP, kind="textarea")],
    )


@action("/policies/networks/{network_id:uuid}/edit", Permission.WORKERS_WRITE, "Edit")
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


@action("/policies/networks/{network_id:uuid}/delete", Permission.WORKERS_WRITE, "Delete", "danger")
async def delete_network(context: Context, network_id: UUID) -> Form:
    network = await networks.get_network(context.access, network_id, Response())
    return Form(
        f"Delete the network “{network.name}”?",
        lambda body: networks.delete_network(context.access, network_id, body.reason),
        "Network deleted.",
    )


@action("/policies/exclusions/new", Permission.POLICIES_WRITE, "Exclude")
async def create_exclusion(context: Context) -> Form:
    async def submit(body: ExclusionForm) -> Done:
        created = await exclusions.create_exclusion(context.access, validate(NewExclusion, _to_request(body)))
        return Done("Exclusion added." + (f" Stopped {plural(created.jobs, 'job')}." if created.jobs else ""))

    fields = [
        *scope_fields(),
        Field("port", "Only the port", "Of the selected hosts, or of all hosts if none is selected."),
        Field("allow_unknown_hosts"),
        await load_network_field(context, "Exclude it only in this network."),
        REASON,
    ]
    return Form("Matching jobs stop now, and later runs skip it.", submit, model=ExclusionForm, fields=fields)


@action("/policies/exclusions/{exclusion_id:uuid}/delete", Permission.POLICIES_WRITE, "Remove", "danger")
async def delete_exclusion(context: Context, exclusion_id: UUID) -> Form:
    rows = {row.id: row for row in (await exclusions.list_exclusions(context.access)).items}
    exclusion = require_found(rows.get(exclusion_id), "exclusion", exclusion_id)
    port = f"port {exclusion.port} of " if exclusion.port else ""
    return Form(
        f"Allow scanning {port}{exclusion.scope} again?",
        lambda body: exclusions.delete_exclusion(context.access, exclusion_id, body.reason),
        "Exclusion removed.",
    )


async def _load_blackout_fields(context: Context) -> list[Field]:
    return [*scope_fields(), await load_network_field(context, "Cover only this network."), REASON]


@action("/policies/blackouts/new", Permission.POLICIES_WRITE, "Add blackout")
async def create_blackout(context: Context) -> Form:
    return Form(
        "Jobs that are due in this period wait until it ends.",
        lambda body: blackouts.create_blackout(context.access, validate(NewBlackout, _to_request(body))),
        "Blackout added.",
        model=BlackoutForm,
        fields=[
            Field("starts_at", is_required=True),
            Field("ends_at", is_required=True),
            *await _load_blackout_fields(context),
        ],
    )


@action("/policies/blackouts/weekly", Permission.POLICIES_WRITE, "Add weekly blackout")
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
        request = _to_request(body, *names) | {"weekly": body.model_dump(include=names)}
        await blackouts.create_blackout(context.access, validate(NewBlackout, request))

    text = "Jobs that are due in these hours wait until they end."
    fields = [*period, *await _load_blackout_fields(context)]
    return Form(text, submit, "Blackout added.", model=WeeklyBlackoutForm, fields=fields)


@action("/policies/blackouts/{window_id:uuid}/delete", Permission.POLICIES_WRITE, "Remove", "danger")
async def delete_blackout(context: Context, window_id: UUID) -> Form:
    rows = {row.id: row for row in (await blackouts.list_blackouts(context.access)).items}
    window = require_found(rows.get(window_id), "blackout", window_id)
    return Form(
        f"Remove the blackout {_describe_period(window)}? The jobs that wait for it start now.",
        lambda body: blackouts.delete_blackout(context.access, window_id, body.reason),
        "Blackout removed.",
    )


@action("/policies/rates/new", Permission.POLICIES_WRITE, "Set rate limit")
async def set_rate_limit(context: Context) -> Form:
    network = await load_network_field(context, "Limit only this network.")
    return Form(
        "The selected hosts, or all hosts, share this limit. It replaces one for the same selection.",
        lambda body: rates.set_rate_limit(context.access, validate(NewRateLimit, _to_request(body))),
        "Rate limit set.",
        model=RateLimitForm,
        fields=[Field("per_second"), *scope_fields(), network, REASON],
    )


@action("/policies/rates/{rate_id:uuid}/delete", Permission.POLICIES_WRITE, "Remove", "danger")
async def delete_rate_limit(context: Context, rate_id: UUID) -> Form:
    rows = {row.id: row for row in (await rates.list_rate_limits(context.access)).items}
    limit = require_found(rows.get(rate_id), "rate", rate_id)
    return Form(
        f"Remove the limit of {limit.per_second} per second for {limit.scope}?",
        lambda body: rates.delete_rate_limit(context.access, rate_id, body.reason),
        "Rate limit removed.",
    )
