"""The event consumer that queues events for delivery to integrations, such as webhooks.

A Temporal workflow sends the queued events later.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from uuid import UUID

from lanes.consumer.sink import Sink
from runlane.db.connection import Connection
from runlane.events import BusEvent, Lane
from runlane.events.digests import get_severity
from runlane.events.outbound import outbound_body
from runlane.integrations import deliveries
from runlane.integrations.deliveries import OutboundEvent
from runlane.integrations.model import is_deliverable


class IntegrationsSink(Sink):
    lane = Lane.INTEGRATIONS

    def accepts(self, event_type: str) -> bool:
        return is_deliverable(event_type)

    async def select_relevant(self, conn: Connection, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        """Return only the events whose workspace already had an integration when the event occurred."""
        since = await deliveries.get_subscription_starts(conn, {e.envelope.workspace_id for e in events})
        return [e for e in events if (start := since.get(e.envelope.workspace_id)) and e.time >= start]

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await deliveries.enqueue_deliveries(conn, [_to_outbound_event(event) for event in events])


def _to_outbound_event(event: BusEvent) -> OutboundEvent:
    envelope = event.envelope
    return OutboundEvent(
        workspace_id=envelope.workspace_id,
        event_id=envelope.id,
        type=envelope.type,
        subject=envelope.subject,
        sequence=event.sequence,
        severity=get_severity(envelope.type, envelope.data),
        run_id=_parse_run_id(envelope.data),
        is_bulk="cause" in envelope.attributes,
        build_body=partial(outbound_body, event),
    )


def _parse_run_id(data: Mapping[str, object]) -> UUID | None:
    try:
        return UUID(str(data["run_id"]))
    except (KeyError, ValueError):
        return None
