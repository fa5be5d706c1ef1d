"""Export of a workspace's audit log, and the names of its actors and subjects."""

import csv
import io
from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import asdict, dataclass, fields
from datetime import datetime
from functools import partial
from itertools import batched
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
from runlane.db import query, tables
from runlane.db.connection import Connection, encode_json
from runlane.db.tables import api_keys, audit_events, members
from runlane.workspaces.issuers import select_names

_EXPORT_PAGE_SIZE: Final = 1_000
_NAMES: Final = {
    "api_key": api_keys.c.name,
    "definition": tables.workflow_definitions.c.name,
    "integration": tables.integrations.c.name,
    "member": members.c.subject,
    "network": tables.internal_networks.c.name,
    "notification-rule": tables.notification_rules.c.name,
    "permission-group": tables.permission_groups.c.name,
    "project": tables.projects.c.name,
    "schedule": tables.schedules.c.name,
    "source": tables.sources.c.name,
    "worker": tables.workers.c.name,
}
"""The column that names each kind of subject."""

type ExportFormat = Literal["csv", "ndjson"]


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


async def _load_records(
    conn: Connection, workspace_id: UUID, sequences: Sequence[int], action_prefix: str | None
) -> list[AuditRecord]:
    # Uses the index audit_events_bus.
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
    conditions = [events.workspace_id == workspace_id, query.any_of(events.bus_seq, sequences)]
    if action_prefix is not None:
        conditions.append(or_(*(c.startswith(action_prefix, autoescape=True) for c in (action, events.type))))
    columns = query.columns(
        audit_events, AuditRecord, sequence=events.bus_seq, action=action, actor=actor, via=via
    )
    return await query.fetch_all(
        conn, select(*columns).where(*conditions).order_by(events.bus_seq), AuditRecord
    )


async def name_actors(conn: Connection, workspace_id: UUID, ids: Sequence[str]) -> dict[str, str]:
    """Return the names of members and API keys by their IDs. Any other actor is named by its ID."""
    statement = select(select_names(literal(workspace_id), literal(list(ids), ARRAY(Text))))
    return dict(zip(ids, await query.fetch_value(conn, statement), strict=True))


async def name_subjects(conn: Connection, workspace_id: UUID, subjects: Collection[str]) -> dict[str, str]:
    """Return the names of those subjects, such as `member/ID`, that have one."""
    found: dict[str, str] = {}
    for kind, name in _NAMES.items():
        keys = (each.removeprefix(f"{kind}/") for each in subjects)
        if ids := [UUID(key) for key in keys if names.is_uuid(key)]:
            row = name.table.c
            statement = select(row.id, name).where(
                row.workspace_id == workspace_id, query.any_of(row.id, ids)
            )
            found |= {f"{kind}/{each[0]}": each[1] for each in await query.fetch_records(conn, statement)}
    return found


async def export_records(
    conn: Connection,
    workspace_id: UUID,
    sequences: Sequence[int],
    action_prefix: str | None,
    file_format: ExportFormat,
    actor: Actor,
) -> AsyncIterator[bytes]:
    """Yield records as parts of a UTF-8 file, oldest first, and then publish `audit.exported`.

    Args:
        sequences: The sequence numbers of the events.
        action_prefix: Keeps only the records whose action or event type starts with this.

    Raises:
        Invalid: `audit.empty` if no record matches.
    """
    count = 0
    times: list[datetime] = []
    for batch in batched(sorted(sequences), _EXPORT_PAGE_SIZE, strict=False):
        if records := await _load_records(conn, workspace_id, batch, action_prefix):
            yield await run_in_thread(
                workspace_id, partial(_encode, records, file_format, has_header=not count)
            )
            count += len(records)
            times = sorted([*times, *(record.occurred_at for record in records)])
            del times[1:-1]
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
