"""Publishing of an application's own events, which come from a task's `emit` or from `POST /v1/events`."""

from collections.abc import Sequence
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Actor, envelope
from runlane.bridge.events.filters import EventFacts
from runlane.bridge.events.payloads.work import ApplicationEmitted
from runlane.core.errors import Invalid
from runlane.db.connection import Connection
from runlane.work import triggers


async def publish(
    conn: Connection,
    workspace_id: UUID,
    subject: str,
    payloads: Sequence[ApplicationEmitted],
    actor: Actor | None = None,
    traceparent: str = "",
) -> list[UUID]:
    """Publish redacted events, enqueue the subscribed tasks with the original data, and return the ids.

    The ids are derived from `subject`, so use each subject only once. `traceparent` is a task's trace.

    Raises:
        Invalid: `event.name` if redaction would mask a name, so that no filter could select it.
    """
    # `outbox.insert` needs a transaction that already has an id.
    now = await conn.fetchval("SELECT clock_timestamp(), pg_current_xact_id()::text")
    redacted, originals = [], []
    for index, payload in enumerate(payloads):
        leaf = EVENT_CATALOG.application.emitted
        event = envelope(
            leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=index, actor=actor
        )
        if event.data["name"] != payload.name:
            detail = "The event's name looks like a credential. Use words and dots, such as `invoice.paid`."
            raise Invalid(detail, code="event.name", fields={"name": detail})
        if traceparent:
            event = event._replace(attributes={**event.attributes, "traceparent": traceparent})
        original = event._replace(data=payload.model_dump(mode="json"))
        redacted.append(event)
        originals.append(triggers.TaskEvent(original, now, EventFacts.of(original)))
    # The bus holds only redacted data, so tasks cannot get these events from it.
    await triggers.enqueue_for_events(conn, originals)
    await outbox.insert(conn, redacted)
    return [event.id for event in redacted]
