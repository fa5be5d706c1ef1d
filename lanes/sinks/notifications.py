"""The lane that turns events into notifications for users."""

from collections.abc import Sequence

from lanes.consumer.sink import Sink
from runlane.alerts.notifications import service as notification_service
from runlane.alerts.notifications.model import may_notify
from runlane.bridge.events import BusEvent, Lane
from runlane.db.connection import Connection


class NotificationSink(Sink):
    lane = Lane.NOTIFICATIONS

    def accepts(self, event_type: str) -> bool:
        return may_notify(event_type)

    async def get_batch_limit(self, conn: Connection, events: Sequence[BusEvent]) -> int:
        """Return how many of `events` to handle in one transaction.

        The limit keeps one transaction from creating too many notifications.
        """
        return await notification_service.choose_batch_size(conn, events)

    async def select_relevant(self, conn: Connection, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        return await notification_service.select_notifiable(conn, events)

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await notification_service.create_notifications(conn, events)
