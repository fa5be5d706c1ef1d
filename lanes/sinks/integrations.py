"""The integrations lane, which queues one delivery per event and endpoint. A workflow sends them later."""

from collections.abc import Mapping, Sequence
from uuid import UUID

from lanes.consumer.sink import Sink
from runlane.db.connection import Connection
from runlane.events import BusEvent, Lane
from runlane.events.outbound import outbound_body
from runlane.integrations import deliveries
from runlane.integrations.deliveries import OutboundEvent
from runlane.integrations.model import is_deliverable, severity_of


class IntegrationsSink(Sink):
    lane = Lane.INTEGRATIONS

    def accepts(self, event_type: str) -> bool:
        return is_deliverable(event_type)

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await deliveries.enqueue_deliveries(conn, [_outgoing(event) for event in events])


def _outgoing(event: BusEvent) -> OutboundEvent:
    sent = event.envelope
    return OutboundEvent(
        workspace_id=sent.workspace_id,
        event_id=sent.id,
        type=sent.type,
        subject=sent.subject,
        sequence=event.sequence,
        severity=severity_of(sent.type, sent.data),
        run_id=_run_of(sent.data),
        is_bulk="cause" in sent.attributes,
        body=outbound_body(event),
    )


def _run_of(data: Mapping[str, object]) -> UUID | None:
    try:
        return UUID(str(data["run_id"]))
    except (KeyError, ValueError):
        return None
