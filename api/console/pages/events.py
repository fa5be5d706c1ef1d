"""Console pages for events and what they caused, and the export of the audit log."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

import pydantic
from fastapi import Response

from api.console import security
from api.console.components import (
    STATUS,
    Column,
    Facts,
    Filters,
    Lines,
    Link,
    Pager,
    Pairs,
    Split,
    Status,
    Table,
    Text,
    View,
    id_link,
    run_tabs,
)
from api.console.export import spool
from api.console.formatting import humanize, with_query
from api.console.forms import Field, Form
from api.console.pages.lanes import load_lane_alerts, warn_if_behind
from api.console.pages.run_list import link_run
from api.console.routing import EXPORT_PAGE_SIZE, Context, action, find_route, page
from api.console.time_zones import absolute_time
from api.dependencies import PageQuery
from api.events import routes as rest
from api.events.schemas import EventDetail, EventsQuery, TracedEvent
from api.schemas import Name
from runlane.alerts.messages.model import get_subject_path
from runlane.bridge.bus.queries import EventSearch
from runlane.bridge.bus.reactions import Reaction, ReactionKind
from runlane.bridge.events import Lane
from runlane.bridge.events.catalog import LEAVES
from runlane.core import names
from runlane.core.event_text import name_event, summarize_event
from runlane.db.pagination import PageRequest
from runlane.inventory.event_filters import search_events
from runlane.registry.inspection.event_subjects import find_runs_of_items, name_hosts
from runlane.registry.inspection.queries import get_run_summary, get_runs
from runlane.workspaces import audit_trail
from runlane.workspaces.api_keys import Permission
from runlane.workspaces.audit_trail import ExportFormat
from runlane_sdk.event_filter import is_emitted

_REACTION_PAGES: Final = {
    ReactionKind.RUN: "/runs",
    ReactionKind.WORKFLOW: "/workflows",
    ReactionKind.WORK_ITEM: "/work-items",
    ReactionKind.DELIVERY: "/integrations/deliveries",
    ReactionKind.DEAD_LETTER: "/dead-letters",
}
_TYPE_CHOICES: Final = {
    "application.*": "Emitted by your code",
    "workflow.run.*": "Runs",
    "workflow.step.*": "Steps",
    "workflow.approval.*": "Approvals",
    "scan.schedule.*": "Schedules",
    "job.*": "Jobs",
    "work_item.*": "Work items",
    "integration.*": "Integrations",
    "worker.*": "Workers",
    "member.*": "Members",
    "target.*": "Targets",
    "asset.*": "Hosts",
    "vulnerability.*": "Findings",
}
_HOST_FIELDS: Final = {
    "target_id": Permission.TARGETS_READ,
    "job_id": Permission.JOBS_READ,
    "asset_id": Permission.INVENTORY_READ,
}
"""The fields of an event that lead to a host. A later one is more exact."""
_JOB_TYPES: Final = [name for name in LEAVES if name.startswith(("job.", "work_item."))]
_COMMON_FILTERS: Final = ("search", "actor", "subject", "since", "until")
_EXPORT_FILTERS: Final = [
    name for name in EventsQuery.model_fields if name not in (*PageQuery.model_fields, "audited", "run")
]


class EventListQuery(EventsQuery):
    jobs: bool = pydantic.Field(False, description="Also list the many events of single jobs and work items.")

    @property
    def can_hide_jobs(self) -> bool:
        """Whether the list is for browsing. The answer to a question includes every matching event."""
        return not (self.filter or self.search or self.subject or self.run or self.actor or self.audited)

    @property
    def conditions(self) -> EventSearch:
        is_hidden = self.can_hide_jobs and not self.jobs
        return replace(super().conditions, except_types=_JOB_TYPES if is_hidden else None)


class ExportForm(EventsQuery):
    format: ExportFormat = "csv"
    action: Name | None = pydantic.Field(None, description="An action or its start, such as `run.cancel`.")


def subject_link(subject: str) -> Link:
    """Return a link to the resource that an event is about, such as `run/<id>`.

    If the resource has no console page, its name is shown without a link.
    """
    kind, resource_id, *_ = f"{subject}/".split("/")
    name = f"…{resource_id[-8:]}" if names.is_uuid(resource_id) else resource_id
    return Link("Workspace" if kind == "workspace" else f"{humanize(kind)} {name}", get_subject_path(subject))


def _link_reaction(reaction: Reaction) -> Link:
    text = f"{reaction.name} dead letter" if reaction.kind is ReactionKind.DEAD_LETTER else reaction.name
    return Link(text, f"{_REACTION_PAGES[reaction.kind]}/{reaction.id}")


def _list_reactions(event: TracedEvent) -> Pairs:
    return Pairs([(Status(each.status), _link_reaction(each)) for each in event.reactions])


def _link_event(event: TracedEvent) -> Lines:
    link = Link(name_event(event.type, event.data), f"/events/{event.sequence}")
    return Lines(link, summarize_event(event.type, event.data) or f"#{event.sequence}")


def _link_subject(event: TracedEvent) -> Link | None:
    """Link to an event's subject. That of an event from an application is only a random ID."""
    if event.subject.startswith(names.application_subject("")):
        return None
    kind, name = event.subject.partition("/")[0], event.data.get("name")
    if name and event.type.startswith(f"{kind}."):
        return Link(f"{humanize(kind)} {name}", get_subject_path(event.subject))
    return subject_link(event.subject)


async def _describe_actors(context: Context, events: Sequence[TracedEvent]) -> dict[int, str]:
    """Return who caused each event, and who issued their credential, by sequence number."""
    chains = {
        event.sequence: [str(actor), *str(event.attributes.get("actorissuers", "")).split()]
        for event in events
        if (actor := event.attributes.get("actorid"))
    }
    ids = list({each for chain in chains.values() for each in chain})
    known = await audit_trail.name_actors(context.access.conn, context.access.workspace_id, ids)
    described = {}
    for sequence, (actor_id, *issuers) in chains.items():
        via = ", ".join(known[each] for each in issuers)
        described[sequence] = f"{known[actor_id]} via {via}" if via else known[actor_id]
    return described


async def _link_runs(context: Context, events: Sequence[TracedEvent]) -> dict[int, Link]:
    """Link the run of each event that has one, by sequence number."""
    if not context.can(Permission.RUNS_READ):
        return {}
    args = context.access.conn, context.access.workspace_id
    item_ids = _collect_ids(events, "item_id")
    of_items = await find_runs_of_items(*args, list(item_ids.values()))
    run_ids = {sequence: of_items[key] for sequence, key in item_ids.items() if key in of_items}
    run_ids |= _collect_ids(events, "run_id")
    runs = await get_runs(*args, list(run_ids.values()))
    return {sequence: link_run(runs[key]) for sequence, key in run_ids.items() if key in runs}


async def _link_hosts(context: Context, events: Sequence[TracedEvent]) -> dict[int, Link]:
    """Name the host or target of each event that has one, by sequence number. It links to the subject."""
    args = context.access.conn, context.access.workspace_id
    values: dict[int, str] = {}
    for field, permission in _HOST_FIELDS.items():
        if context.can(permission) and (ids := _collect_ids(events, field)):
            found = await name_hosts(*args, field, list(ids.values()))
            values |= {sequence: found[key] for sequence, key in ids.items() if key in found}
    return {
        each.sequence: Link(values[each.sequence], get_subject_path(each.subject))
        for each in events
        if each.sequence in values
    }


async def _link_named(context: Context, events: Sequence[TracedEvent]) -> dict[int, Link]:
    """Link the subjects that have a name, such as members, by sequence number."""

    def may_see(subject: str) -> bool:
        route = find_route(get_subject_path(subject))
        is_actor = subject.startswith(("member/", "api_key/"))  # The list names those anyway.
        return is_actor or bool(route and route.allows(context.access.principal))

    subjects = set(filter(may_see, {event.subject for event in events}))
    known = await audit_trail.name_subjects(context.access.conn, context.access.workspace_id, subjects)
    return {
        each.sequence: Link(
            f"{humanize(each.subject.partition('/')[0])} {known[each.subject]}",
            get_subject_path(each.subject),
        )
        for each in events
        if each.subject in known
    }


def _collect_ids(events: Sequence[TracedEvent], field: str) -> dict[int, UUID]:
    texts = {event.sequence: str(event.data.get(field)) for event in events}
    return {sequence: UUID(text) for sequence, text in texts.items() if names.is_uuid(text)}


async def _load_columns(
    context: Context, events: Sequence[TracedEvent], *, is_audit_log: bool
) -> list[Column]:
    actors = await _describe_actors(context, events)
    runs = await _link_runs(context, events)
    hosts = await _link_hosts(context, events)
    named = await _link_named(context, events)

    def describe_subject(event: TracedEvent) -> Lines:
        links = [link for link in (hosts.get(event.sequence), runs.get(event.sequence)) if link]
        subject = (
            links[0] if links else named.get(event.sequence) or _link_subject(event) or "Your application"
        )
        actor = actors.get(event.sequence)
        return Lines(subject, [*links[1:], *([f"by {actor}"] if actor else [])])

    columns = [Column("Event", _link_event), Column("About", describe_subject)]
    if any(event.reactions for event in events):
        columns.append(Column("Caused", _list_reactions, "m"))
    if is_audit_log:
        return [*columns, Column("Time", lambda event: absolute_time(event.occurred_at), "m")]
    return [*columns, Column("Time", "occurred_at", "xs")]


@page("/events", Permission.EVENTS_READ, "Events")
async def list_events(context: Context) -> View:
    access = context.access
    query = context.query(EventListQuery)
    found = await rest.list_events(access, query)
    run = query.run and await get_run_summary(access.conn, access.workspace_id, query.run)
    columns = await _load_columns(context, found.items, is_audit_log=query.audited)
    empty = "No events yet. Each change publishes one, and so does `runlane event emit NAME`."
    rare = ["since", "until", "actor"] if query.can_hide_jobs else ["until", "actor"]
    filters = Filters(
        EventListQuery,
        ["search", "type", "jobs" if query.can_hide_jobs else "since", "audited", *rare],
        {"audited": "Audit log", "jobs": "Job events"},
        choices={"type": _TYPE_CHOICES},
    )
    blocks = [
        filters,
        await load_lane_alerts(context),
        Table(found.items, columns, empty=empty, key="sequence", has_export=False),
        Pager(found.next),
    ]
    is_live = not (query.search or query.actor)  # These may read all events, which is too costly to repeat.
    if run:
        tabs = run_tabs(run.id, is_scan=run.is_scan)
        return View(f"Events of {run.name}", blocks, badges=[run.key], tabs=tabs, is_live=is_live)
    export = with_query("/events/export", **{name: context.values.get(name) for name in _EXPORT_FILTERS})
    return View("Events", blocks, actions=[export], is_live=is_live)


@page("/events/{sequence:int}", Permission.EVENTS_READ)
async def show_event(context: Context, sequence: int) -> View:
    return await _show(context, await rest.get_event(context.access, sequence))


@page("/events/{event_id:uuid}", Permission.EVENTS_READ)
async def show_event_by_id(context: Context, event_id: UUID) -> View:
    return await _show(context, await rest.get_event(context.access, event_id))


async def _show(context: Context, event: EventDetail) -> View:
    name = name_event(event.type, event.data)
    pattern = name if is_emitted(name) else event.type
    run = (await _link_runs(context, [event])).get(event.sequence)
    links = await _link_named(context, [event]) | await _link_hosts(context, [event])
    subject = links.get(event.sequence) or _link_subject(event)
    is_about_run = event.subject.startswith(names.RUN_PREFIX)
    facts = {
        "Time": event.occurred_at,
        "Type": Link(pattern, with_query("/events", type=pattern)),
        "Subject": None if run and is_about_run else subject,
        "Run": run or (None if is_about_run else id_link("/runs", event.data.get("run_id"))),
        "Actor": (await _describe_actors(context, [event])).get(event.sequence),
        "History": subject
        and Link("All events of this subject", with_query("/events", subject=event.subject)),
    }
    hidden = ", ".join(humanize(kind).lower() for kind in event.hidden_reactions)
    reactions = Table(
        event.reactions,
        [
            STATUS,
            Column("Kind", lambda each: humanize(each.kind), "xs"),
            Column("Name", lambda each: Lines(_link_reaction(each), each.detail)),
        ],
        title="What it caused",
        note=f"You may not read these kinds: {hidden}." if hidden else "",
        empty="Nothing that you may read." if hidden else "No run, task or delivery of its own so far.",
        wrap=True,
    )
    main = [reactions, Text("CloudEvent", event.cloud_event)]
    return View(name, [Split(main, [Facts(facts)])], badges=[f"#{event.sequence}"])


async def _find_audited(context: Context, asked: EventsQuery) -> list[int]:
    """Return the sequence numbers that the list of the audit log has with these filters, on all its pages."""
    args = context.access.conn, context.access.workspace_id, asked.filter
    conditions = replace(asked.conditions, is_audit_log=True)
    sequences: list[int] = []
    cursor = None
    while True:
        found = await search_events(*args, conditions, PageRequest(EXPORT_PAGE_SIZE, cursor))
        sequences += [event.sequence for event in found.items]
        if (cursor := found.next) is None:
            return sequences


@action("/events/export", Permission.EVENTS_READ, "Export audit log", "secondary")
async def export_records(context: Context) -> Form:
    warning = await warn_if_behind(context, Lane.AUDIT)

    async def submit(body: ExportForm) -> Response:
        access = context.access
        sequences = await _find_audited(context, body)
        parts = audit_trail.export_records(
            access.conn, access.workspace_id, sequences, body.action, body.format, access.actor
        )
        media_type = "text/csv" if body.format == "csv" else "application/x-ndjson"
        name = f"audit-{datetime.now(UTC):%Y-%m-%d}{'-incomplete' if warning else ''}.{body.format}"
        return security.download(await spool(parts), media_type, name)

    fields = [
        Field("format", choices={"csv": "CSV", "ndjson": "JSON Lines"}),
        Field("action"),
        *(Field(name) for name in _EXPORT_FILTERS if name in _COMMON_FILTERS or name in context.values),
    ]
    text = "Download the matching audit records, without archived ones. The export is itself recorded."
    return Form(text, submit, model=ExportForm, fields=fields, preview=warning)
