"""The lane that queues events for delivery to integrations.

A Temporal workflow sends the queued events later. Tasks and runs that take an event are queued here too.
"""

from collections.abc import Sequence
from functools import partial

from lanes.consumer.sink import Sink
from runlane.alerts.integrations import deliveries
from runlane.bridge.events import BusEvent, Lane
from runlane.bridge.events.policy import is_deliverable
from runlane.db.connection import Connection
from runlane.inventory.event_filters import locate_events
from runlane.registry.automation import event_inputs
from runlane.work import triggers

_locate = partial(locate_events, has_names=True)


class IntegrationsSink(Sink):
    lane = Lane.INTEGRATIONS

    def accepts(self, event_type: str) -> bool:
        return is_deliverable(event_type)

    async def get_batch_limit(self, conn: Connection, events: Sequence[BusEvent]) -> int:
        return await deliveries.choose_batch_size(conn, events)

    async def select_relevant(self, conn: Connection, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        """Return only the events that already had an integration, a task or a workflow when they occurred."""
        since = await deliveries.get_subscription_starts(conn, {e.envelope.workspace_id for e in events})
        pairs = await triggers.match_events(conn, triggers.from_bus(events), _locate)
        inputs = await event_inputs.match_events(conn, triggers.from_bus(events))
        subscribed = {event.envelope.id for event, _ in (*pairs, *inputs)}
        return [
            e
            for e in events
            if e.envelope.id in subscribed
            or ((start := since.get(e.envelope.workspace_id)) and e.time >= start)
        ]

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await deliveries.enqueue_deliveries(conn, [deliveries.OutboundEvent(event) for event in events])
        await triggers.enqueue_for_events(conn, triggers.from_bus(events), _locate)
        await event_inputs.queue_events(conn, triggers.from_bus(events))
