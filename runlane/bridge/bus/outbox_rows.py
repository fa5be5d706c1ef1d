"""Conversion between events and rows of the table `outbox_batches`.

A row holds consecutive events of one workspace, in one of two formats:

- Usually, the column `events` has one `[id, type, subject, attributes, data]` array per event.
- If the events share an `EventTemplate`, `events` has only the template, with a null id and a subject that
  lacks its id. `template_fields` names the payload fields that differ. For each event, `template_ids` lists
  the event's id and then the values of those fields. This format is smaller and faster to encode.

The view `outbox` decodes both formats in SQL.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import batched, count, groupby
from typing import Final
from uuid import UUID

from asyncpg.pgproto import pgproto

from runlane.bridge.bus.counters import OVERSIZED_EVENTS, UNKNOWN_EVENTS
from runlane.bridge.events import BusEvent, Envelope, EventTemplate, TemplatedEvent, require_publishable
from runlane.bridge.events.sizes import MAX_DATA_BYTES, is_too_large
from runlane.core import names
from runlane.core.errors import TooLarge, UnknownEvent
from runlane.db.connection import Record, encode_json

MAX_BATCH_EVENTS: Final = 100
"""Events per row. Lookups by sequence rely on this bound, so lowering it requires splitting existing rows."""

MAX_BATCH_LENGTH: Final = 262_144
"""Characters of JSON at which a row is full, so that reading one event never decodes much more."""

MIN_TEMPLATED_EVENTS: Final = 20
"""The number of consecutive events with the same template that is worth a separate row."""

_ID_LENGTH: Final = 36


@dataclass(slots=True)
class NewRow:
    """A row to insert into `outbox_batches`. `events` holds the JSON text of each element of that column."""

    workspace_id: UUID
    size: int = 0
    length: int = 0
    types: set[str] = field(default_factory=set)
    events: list[str] = field(default_factory=list)
    template_fields: Sequence[str] = ()
    template_ids: Sequence[str] = ()


def build_rows(events: Sequence[Envelope | TemplatedEvent], traceparent: str | None) -> list[NewRow]:
    """Encode events as outbox rows, keeping their order.

    If `traceparent` is given, it becomes the W3C trace context of every event.

    Raises:
        UnknownEvent: An event type is not in the catalog.
        TooLarge: `event.too_large`.
    """
    trace = {"traceparent": traceparent} if traceparent else {}
    rows: list[NewRow] = []
    for template, group in groupby(events, lambda e: e.template if isinstance(e, TemplatedEvent) else None):
        members = list(group)
        if template is not None and len(members) >= MIN_TEMPLATED_EVENTS:
            ids = [event.ids for event in members if isinstance(event, TemplatedEvent)]
            rows += _build_template_rows(template, ids, trace)
        else:
            _append_events(rows, (e.expand() if isinstance(e, TemplatedEvent) else e for e in members), trace)
    return rows


def to_events(row: Record) -> Iterator[BusEvent]:
    """Decode a row of `outbox_batches` that has sequence numbers."""
    return _from_list(row) if row["template_fields"] is None else _from_template(row)


def _append_events(rows: list[NewRow], envelopes: Iterable[Envelope], trace: Mapping[str, str]) -> None:
    """Add events to the last of `rows`, and start a new row whenever that is full or unsuitable."""
    row = rows[-1] if rows and not rows[-1].template_fields else None
    for envelope in envelopes:
        if (
            row is None
            or row.workspace_id != envelope.workspace_id
            or row.size == MAX_BATCH_EVENTS
            or row.length >= MAX_BATCH_LENGTH
        ):
            row = NewRow(envelope.workspace_id)
            rows.append(row)
        if envelope.type not in row.types:
            _require_publishable(envelope.type)
            row.types.add(envelope.type)
        # orjson rejects subclasses of UUID.
        event_id = envelope.id if type(envelope.id) is UUID else str(envelope.id)
        text = _encode(envelope, event_id, envelope.subject, trace)
        row.events.append(text)
        row.size += 1
        row.length += len(text)


def _build_template_rows(
    template: EventTemplate, ids_by_event: Sequence[tuple[UUID, ...]], trace: Mapping[str, str]
) -> Iterator[NewRow]:
    example, prefix, ordinal = template.envelope, template.subject_prefix, template.ordinal
    _require_publishable(name := example.type)
    text = _encode(example, None, prefix, trace)
    length = len(text) + 2 * _ID_LENGTH
    row_size = min(MAX_BATCH_EVENTS, MAX_BATCH_LENGTH // length + 1)
    for chunk in batched(ids_by_event, row_size, strict=False):
        values: list[str] = []
        for ids in map(template.format_ids, chunk):
            values.append(names.event_id_bytes(name, prefix + ids[0], ordinal).hex())
            values += ids
        yield NewRow(
            example.workspace_id, len(chunk), len(chunk) * length, {name}, [text], template.fields, values
        )


def _require_publishable(name: str) -> None:
    try:
        require_publishable(name)
    except UnknownEvent as error:
        UNKNOWN_EVENTS.record(name, reason=error.detail)
        raise


def _encode(envelope: Envelope, event_id: UUID | str | None, subject: str, trace: Mapping[str, str]) -> str:
    text = encode_json((event_id, envelope.type, subject, {**envelope.attributes, **trace}, envelope.data))
    if is_too_large(text) and is_too_large(encode_json(envelope.data)):
        OVERSIZED_EVENTS.record(envelope.type)
        detail = f"The data of event '{envelope.type}' exceeds {MAX_DATA_BYTES} bytes. Use a smaller payload."
        raise TooLarge(detail, code="event.too_large")
    return text


def _from_list(row: Record) -> Iterator[BusEvent]:
    events, workspace_id, time = row["events"], row["workspace_id"], row["occurred_at"]
    first = row["last_seq"] - len(events) + 1
    for sequence, (event_id, name, subject, attributes, data) in enumerate(events, first):
        # The driver's subclass of UUID parses and formats ten times faster.
        envelope = Envelope(pgproto.UUID(event_id), name, workspace_id, subject, data, attributes)
        yield BusEvent(envelope, sequence, time)


def _from_template(row: Record) -> Iterator[BusEvent]:
    ((_, name, prefix, attributes, shared),) = row["events"]
    fields, ids = row["template_fields"], row["template_ids"]
    workspace_id, time, width = row["workspace_id"], row["occurred_at"], len(fields) + 1
    event_ids = ids[::width]
    payloads = [shared.copy() for _ in event_ids]
    for offset, key in enumerate(fields, 1):
        for data, value in zip(payloads, ids[offset::width], strict=True):
            data[key] = str(value)
    for sequence, event_id, data in zip(count(row["last_seq"] - len(event_ids) + 1), event_ids, payloads):
        envelope = Envelope(event_id, name, workspace_id, prefix + data[fields[0]], data, attributes)
        yield BusEvent(envelope, sequence, time)
