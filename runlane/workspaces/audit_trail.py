"""Search and export of a workspace's audit log, with the names of its actors."""

import csv
import io
from collections.abc import AsyncIterator, Sequence
from dataclasses import asdict, dataclass, fields
from datetime import datetime
from functools import partial
from typing import Final, Literal
from uuid import UUID, uuid4

import orjson
from sqlalchemy import Text, cast, func, literal, or_, select, union_all
from sqlalchemy.dialects.postgresql import ARRAY

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Actor, envelope
from runlane.bridge.events.payloads.administration import AuditExported
from runlane.core import names
from runlane.core.csv_cells import csv_cell
from runlane.core.errors import Invalid
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection, encode_json
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import api_keys, audit_events, members
from runlane.workspaces.issuers import select_names

_EXPORT_PAGE_SIZE: Final = 1_000
_ORDERS: Final[Orders] = {"recorded_at": (audit_events.c.audit_id,)}

type ExportFormat = Literal["csv", "ndjson"]


@dataclass(frozen=True, slots=True)
class AuditFilter:
    """Filters for searching the audit log. A field that is None matches every record.

    `action` matches the start of a record's action or event type. `actor` is a member's or API key's name,
    and also matches the records of credentials that they issued.
    """

    action: str | None = None
    actor: str | None = None
    subject: str | None = None
    since: datetime | None = None
    until: datetime | None = None


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """An audited event. `actor` is the name of a member or API key, and None for Runlane itself."""

    sequence: int
    occurred_at: datetime
    type: str
    action: str
    subject: str
    actor: str | None
    actor_type: str | None
    actor_id: str | None
    via: str | None
    """The names of those who issued the actor's key or session, and could therefore have used it."""
    data: dict[str, object]


async def list_records(
    conn: Connection, workspace_id: UUID, filters: AuditFilter, page: PageRequest
) -> Page[AuditRecord]:
    """Return a page of the workspace's audit log, newest first. Archived records are not included."""
    # Uses the index audit_events_list.
    events = audit_events.c
    actors = union_all(
        *(
            select(cast(table.c.id, Text).label("id"), table.c[name].label("name")).where(
                table.c.workspace_id == workspace_id
            )
            for table, name in ((members, "subject"), (api_keys, "name"))
        )
    ).cte("actors")
    action = func.coalesce(events.data["action"].as_string(), events.type)
    name = select(actors.c.name).where(actors.c.id == events.actor_id).scalar_subquery()
    actor = func.coalesce(name, events.actor_id)
    issuers = func.string_to_array(events.actor_issuers, " ")
    via = func.nullif(func.array_to_string(select_names(events.workspace_id, issuers), ", "), "")
    conditions = [events.workspace_id == workspace_id]
    if filters.action is not None:
        conditions.append(
            or_(*(c.startswith(filters.action, autoescape=True) for c in (action, events.type)))
        )
    if filters.actor is not None:
        named = select(actors.c.id).where(actors.c.name == filters.actor)
        conditions.append(
            events.actor_id.in_(named) | issuers.bool_op("&&")(func.array(named.scalar_subquery()))
        )
    if filters.subject is not None:
        conditions.append(events.subject == filters.subject)
    if filters.since is not None:
        conditions.append(events.occurred_at >= filters.since)
    if filters.until is not None:
        conditions.append(events.occurred_at < filters.until)
    columns = query.columns(
        audit_events, AuditRecord, sequence=events.bus_seq, action=action, actor=actor, via=via
    )
    return await fetch_page(conn, select(*columns).where(*conditions), _ORDERS, page, AuditRecord)


async def name_actors(conn: Connection, workspace_id: UUID, ids: Sequence[str]) -> dict[str, str]:
    """Return the names of members and API keys by their IDs. Any other actor is named by its ID."""
    statement = select(select_names(literal(workspace_id), literal(list(ids), ARRAY(Text))))
    return dict(zip(ids, await query.fetch_value(conn, statement), strict=True))


async def export_records(
    conn: Connection, workspace_id: UUID, filters: AuditFilter, file_format: ExportFormat, actor: Actor
) -> AsyncIterator[bytes]:
    """Yield the matching records as parts of a UTF-8 file, oldest first, and then publish `audit.exported`.

    Raises:
        Invalid: `audit.empty` if no record matches.
    """
    count = 0
    times: list[datetime] = []
    cursor = None
    while True:
        request = PageRequest(_EXPORT_PAGE_SIZE, cursor, "recorded_at")
        page = await list_records(conn, workspace_id, filters, request)
        yield await run_in_thread(
            workspace_id, partial(_encode, page.items, file_format, has_header=not count)
        )
        count += len(page.items)
        times = sorted([*times, *(record.occurred_at for record in page.items)])
        del times[1:-1]
        if (cursor := page.next) is None:
            break
    if not count:
        raise Invalid(
            "No events match, so there is nothing to export. Remove a filter or choose a longer period.",
            code="audit.empty",
        )
    event = envelope(
        EVENT_CATALOG.audit.exported,
        AuditExported(first_at=min(times).isoformat(), last_at=max(times).isoformat(), events=count),
        workspace_id=workspace_id,
        subject=names.workspace_subject(workspace_id),
        ordinal=str(uuid4()),
        actor=actor,
    )
    await outbox.insert(conn, [event])


def _encode(records: Sequence[AuditRecord], file_format: ExportFormat, *, has_header: bool) -> bytes:
    if file_format == "ndjson":
        return b"".join(orjson.dumps(record) + b"\n" for record in records)
    output = io.StringIO()
    writer = csv.writer(output, quoting=csv.QUOTE_ALL)
    if has_header:
        writer.writerow(field.name for field in fields(AuditRecord))
    for record in records:
        writer.writerow(map(csv_cell, (asdict(record) | {"data": encode_json(record.data)}).values()))
    return output.getvalue().encode()
