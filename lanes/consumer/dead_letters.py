"""Storage of dead letters.

Each dead letter is stored as a database row and also copied to Redis. Redis keeps only one copy, even if the
database transaction is rolled back and repeated.
"""

from datetime import UTC, datetime
from typing import Final

import structlog
from prometheus_client import Counter

from lanes.consumer.counters import LaneCounters
from lanes.consumer.entries import LaneMessage
from runlane.bridge.bus import dead_letters
from runlane.bridge.bus.dead_letters import FailedEvent, HandlerFailure
from runlane.bridge.bus.retries import FailureHistory
from runlane.bridge.bus.stream import DeadLetterCopy, Fields, LaneReader
from runlane.bridge.events import BusEvent
from runlane.bridge.events.wire import format_time, to_fields
from runlane.core.json_values import clean_text
from runlane.core.redaction.scrub import scrub, scrub_text
from runlane.db.connection import Connection

log = structlog.get_logger(__name__)

MAX_ERROR_LENGTH: Final = 500
"""The length limit of the `dead_letters.error` column."""

MAX_FIELDS: Final = 50
MAX_FIELD_BYTES: Final = 4_096
"""Limits on the stored part of an unroutable entry."""

_REFUSED_COPIES: Final = Counter(
    "bridge_dlq_refused_copies_total", "Dead letters that could not be copied to Redis.", ["lane"]
)


class DeadLetterWriter:
    def __init__(self, conn: Connection, reader: LaneReader, lane: str, counters: LaneCounters) -> None:
        self._conn = conn
        self._reader = reader
        self._lane = lane
        self._counters = counters
        self._refused_copies = _REFUSED_COPIES.labels(lane)

    async def write_event(
        self, event: BusEvent, entry_id: str | None, history: FailureHistory, attempts: int
    ) -> None:
        """Store an event in the dead-letter table after its last attempt has failed, and copy it to Redis."""
        envelope, fields, error = (
            event.envelope,
            to_fields(event),
            clean_text(history.error, MAX_ERROR_LENGTH),
        )
        failed = FailedEvent(
            self._lane,
            envelope.workspace_id,
            envelope.id,
            event.sequence,
            envelope.type,
            envelope.subject,
            fields,
            entry_id,
        )
        await dead_letters.create(self._conn, failed, HandlerFailure(attempts, error, history.first_at))
        now = datetime.now(UTC)
        details = {
            "dlqerror": error,
            "dlqattempts": str(attempts),
            "dlqentry": entry_id or "",
            "dlqfirst": format_time(history.first_at or now),
            "dlqtime": format_time(now),
        }
        await self._copy(
            DeadLetterCopy(envelope.workspace_id, dead_letter_key(self._lane, envelope.id), fields, details)
        )
        self._counters.counts["dead"] += 1
        log.error(
            "event_dead_lettered", lane=self._lane, event_id=str(envelope.id), type=envelope.type, error=error
        )

    async def write_unroutable(self, messages: list[LaneMessage]) -> None:
        """Store the stream entries that could not be decoded, so that an operator can inspect them."""
        for message in messages:
            if message.entry and message.error:
                entry_id, fields = message.entry.id, _sanitize_fields(message.entry.fields)
                await dead_letters.create_unroutable(
                    self._conn, self._lane, entry_id, fields, message.error[:MAX_ERROR_LENGTH]
                )
                details = {"dlqerror": message.error, "dlqtime": format_time(datetime.now(UTC))}
                await self._copy(DeadLetterCopy(None, entry_id, fields, details))
                log.warning("entry_unroutable", lane=self._lane, entry_id=entry_id, error=message.error)

    async def _copy(self, copy: DeadLetterCopy) -> None:
        if not await self._reader.copy_dead_letter(copy):
            self._refused_copies.inc()


def dead_letter_key(lane: str, event_id: object) -> str:
    return f"{lane}/{event_id}"


def _sanitize_fields(fields: Fields) -> dict[str, str]:
    """Decode, truncate and redact the fields of an untrusted Redis stream entry."""
    texts = {
        clean_text(name.decode(errors="replace"), MAX_FIELD_BYTES): scrub_text(
            clean_text(value.decode(errors="replace"), MAX_FIELD_BYTES)
        )
        for name, value in list(fields.items())[:MAX_FIELDS]
    }
    return {name: str(text) for name, text in scrub(texts).items()}
