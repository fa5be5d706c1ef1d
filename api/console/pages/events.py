"""Console pages for events and what they caused, and the export of the audit log."""

from collections.abc import Sequence
from dataclasses import asdict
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
from api.console.formatting import absolute_time, humanize, with_query
from api.console.forms import Field, Form
from api.console.pages.lanes import load_lane_alerts
from api.console.routing import Context, action, page
from api.events import routes as rest
from api.events.schemas import EventDetail, EventsQuery, Subject, TracedEvent
from api.schemas import Name, RequestModel, Timestamp
from runlane.alerts.messages.model import get_subject_path
from runlane.bridge.bus.reactions import Reaction, ReactionKind
from runlane.core import names
from runlane.core.event_text import name_event, summarize_event
from runlane.registry.inspection.queries import get_run_keys, get_run_summary
from runlane.workspaces import audit_trail
from runlane.workspaces.api_keys import Permission
from runlane.workspaces.audit_trail import AuditFilter, ExportFormat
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


class ExportForm(RequestModel):
    format: ExportFormat = "csv"
    action: Name | None = pydantic.Field(None, description="An action or its start, such as `run.cancel`.")
    actor: Name | None = pydantic.Field(None, description="The name of a member or API key.")
    subject: Subject | None = None
    since: Timestamp | None = None
    until: Timestamp | None = None

    @property
    def filters(self) -> AuditFilter:
        return AuditFilter(self.action, self.actor, self.subject, self.since, self.until)


def subject_link(subject: str) -> Link:
    """Return a link to the resource that an event is about, such as `run/<id>`.

    If the resource has no console page, its name is shown without a link.
    """
    kind, resource_id, *_ = f"{subject}/".split("/")
    return Link(f"{humanize(kind)} …{resource_id[-8:]}", get_subject_path(subject))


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
    return None if event.subject.startswith(names.application_subject("")) else subject_link(event.subject)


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


async def _load_columns(
    context: Context, events: Sequence[TracedEvent], *, is_audit_log: bool
) -> list[Column]:
    actors = await _describe_actors(context, events)
    run_ids = {
        event.sequence: UUID(str(event.data["run_id"])) for event in events if event.data.get("run_id")
    }
    keys = {}
    if run_ids and context.can(Permission.RUNS_READ):
        keys = await get_run_keys(context.access.conn, context.access.workspace_id, list(run_ids.values()))

    def describe_subject(event: TracedEvent) -> Lines:
        """Name a run by its key, which tells one order from the next."""
        run_id = run_ids.get(event.sequence)
        subject = Link(keys[run_id], f"/runs/{run_id}") if run_id in keys else _link_subject(event)
        actor = actors.get(event.sequence)
        return Lines(subject or "Your application", actor and f"by {actor}")

    columns = [
        Column("Event", _link_event),
        Column("About", describe_subject, "auto" if is_audit_log else "m"),
    ]
    if any(event.reactions for event in events):
        columns.append(Column("Caused", _list_reactions, "m"))
    if is_audit_log:
        return [*columns, Column("Time", lambda event: absolute_time(event.occurred_at), "m")]
    return [*columns, Column("Time", "occurred_at", "xs")]


@page("/events", Permission.EVENTS_READ, "Events")
async def list_events(context: Context) -> View:
    access = context.access
    query = context.query(EventsQuery)
    found = await rest.list_events(access, query)
    run = query.run and await get_run_summary(access.conn, access.workspace_id, query.run)
    columns = await _load_columns(context, found.items, is_audit_log=query.audited)
    empty = "No events yet. Each change publishes one, and so does `runlane event emit NAME`."
    filters = Filters(
        EventsQuery,
        ["search", "type", "since", "audited", "until", "actor"],
        {"audited": "Audit log"},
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
    export = with_query(
        "/events/export", **{name: context.values.get(name) for name in asdict(AuditFilter())}
    )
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
    subject = _link_subject(event)
    facts = {
        "Time": event.occurred_at,
        "Type": Link(pattern, with_query("/events", type=pattern)),
        "Subject": subject,
        "Run": None
        if event.subject.startswith(names.RUN_PREFIX)
        else id_link("/runs", event.data.get("run_id")),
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


@action("/events/export", Permission.EVENTS_READ, "Export audit log", "secondary")
async def export_records(context: Context) -> Form:
    async def submit(body: ExportForm) -> Response:
        access = context.access
        parts = audit_trail.export_records(
            access.conn, access.workspace_id, body.filters, body.format, access.actor
        )
        media_type = "text/csv" if body.format == "csv" else "application/x-ndjson"
        return security.download(
            await spool(parts), media_type, f"audit-{datetime.now(UTC):%Y-%m-%d}.{body.format}"
        )

    fields = [
        Field("format", choices={"csv": "CSV", "ndjson": "JSON Lines"}),
        *map(Field, asdict(AuditFilter())),
    ]
    text = "Download all matching events. The export is itself recorded."
    return Form(text, submit, model=ExportForm, fields=fields)
