"""Console pages for viewing and exporting the audit log."""

from dataclasses import asdict
from datetime import UTC, datetime
from typing import Final

import pydantic
from fastapi import Response

from api.console import security
from api.console.components import Column, Facts, Filters, Link, Mono, Pager, Table, Text, View
from api.console.formatting import absolute_time, humanize, with_query
from api.console.forms import Field, Form
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.events.routes import get_event
from api.events.schemas import Subject
from api.schemas import Name, Timestamp
from runlane.alerts.messages.model import get_subject_path
from runlane.db.crud import not_found
from runlane.workspaces import audit_trail
from runlane.workspaces.api_keys import Permission
from runlane.workspaces.audit_trail import AuditFilter, AuditRecord, ExportFormat

_MAX_SEQUENCE: Final = 2**62


class AuditQuery(PageQuery):
    action: Name | None = pydantic.Field(None, description="An action or its start, such as `run.cancel`.")
    actor: Name | None = pydantic.Field(None, description="The name of a member or API key.")
    subject: Subject | None = None
    since: Timestamp | None = None
    until: Timestamp | None = None

    @property
    def filters(self) -> AuditFilter:
        return AuditFilter(self.action, self.actor, self.subject, self.since, self.until)


class ExportForm(AuditQuery):
    format: ExportFormat = "csv"


def subject_link(subject: str) -> Link:
    """Return a link to the resource that an audit event is about, such as `run/<id>`.

    If the resource has no console page, its name is shown without a link.
    """
    kind, resource_id, *_ = f"{subject}/".split("/")
    return Link(f"{humanize(kind)} …{resource_id[-8:]}", get_subject_path(subject))


def _describe_actor(record: AuditRecord) -> str:
    actor = f"{record.actor} (key)" if record.actor_type == "api_key" else record.actor or "System"
    return f"{actor} via {record.via}" if record.via else actor


def _summarize(record: AuditRecord) -> list[object]:
    return [record.data[name] for name in ("name", "value", "status", "reason") if record.data.get(name)]


@page("/audit", Permission.EVENTS_READ, "Audit log")
async def list_records(context: Context) -> View:
    access, query = context.access, context.query(AuditQuery)
    found = await audit_trail.list_records(access.conn, access.workspace_id, query.filters, query.page)
    columns = [
        Column("Time", lambda record: absolute_time(record.occurred_at), "m"),
        Column("Action", lambda record: Link(record.action, f"/audit/{record.sequence}")),
        Column("Actor", _describe_actor),
        Column("Subject", lambda record: subject_link(record.subject)),
        Column("Details", _summarize),
    ]
    table = Table(
        found.items, columns, empty="Nothing has been recorded yet.", key="sequence", has_export=False
    )
    export = with_query("/audit/export", **{name: context.values.get(name) for name in asdict(query.filters)})
    return View(
        "Audit log",
        [Filters(AuditQuery, ["action", "actor", "since", "until"]), table, Pager(found.next)],
        actions=[export],
    )


@page("/audit/{sequence:int}", Permission.EVENTS_READ)
async def show_record(context: Context, sequence: int) -> View:
    if sequence >= _MAX_SEQUENCE:
        raise not_found("event", sequence)
    event = await get_event(context.access, sequence)
    facts = {
        "Time": event.occurred_at,
        "Event type": event.type,
        "Subject": subject_link(event.subject),
        "History": Link("All events of this subject", with_query("/audit", subject=event.subject)),
        "Actor type": event.attributes.get("actortype"),
        "Actor ID": event.attributes.get("actorid"),
        "Issuer IDs": event.attributes.get("actorissuers"),
        "Event ID": Mono(event.event_id),
    }
    return View(str(event.data.get("action") or event.type), [Facts(facts), Text("Data", event.data)])


@action("/audit/export", Permission.EVENTS_READ, "Export")
async def export_records(context: Context) -> Form:
    async def submit(body: ExportForm) -> Response:
        access = context.access
        content = await audit_trail.export_records(
            access.conn, access.workspace_id, body.filters, body.format, access.actor
        )
        media_type = "text/csv" if body.format == "csv" else "application/x-ndjson"
        return security.download(content, media_type, f"audit-{datetime.now(UTC):%Y-%m-%d}.{body.format}")

    fields = [
        Field("format", choices={"csv": "CSV", "ndjson": "JSON Lines"}),
        *map(Field, asdict(AuditFilter())),
    ]
    text = f"Download up to {audit_trail.MAX_EXPORT_EVENTS:,} events. The export is itself recorded."
    return Form(text, submit, model=ExportForm, fields=fields)
