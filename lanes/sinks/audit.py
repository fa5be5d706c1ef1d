"""The lane that appends audited events to the audit log in strict order."""

from collections.abc import Sequence

from lanes.consumer.sink import Sink
from runlane.bridge.bus import audit_log
from runlane.bridge.events import EVENT_POLICY, BusEvent, Lane
from runlane.db.connection import Connection


class AuditSink(Sink):
    lane = Lane.AUDIT
    is_ordered = True
    from_oldest = True

    def accepts(self, event_type: str) -> bool:
        policy = EVENT_POLICY.get(event_type)
        return policy is not None and policy.persist

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await audit_log.append(conn, events)
