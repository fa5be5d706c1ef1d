"""Dead-lettering: a row in the lane's transaction and a copy in Redis.

The copy is written before the commit. It is deduplicated, because a rollback dead-letters the event again.
"""

from datetime import UTC, datetime
from typing import Final

import structlog
from prometheus_client import Counter

from lanes.consumer.counters import Tally
from lanes.consumer.entries import Arrival
from runlane.bus import dead_letters
from runlane.bus.dead_letters import Failure, GivenUp
from runlane.bus.retries import Story
from runlane.bus.stream import Fields, LaneReader, Letter
from runlane.core.json_values import clean_text
from runlane.db.connection import Connection
from runlane.events import BusEvent, scrub, scrub_text
from runlane.events.wire import format_time, to_fields

log = structlog.get_logger(__name__)

MAX_CAUSE: Final = 500
"""The length limit of the `dead_letters.error` column."""

MAX_FIELDS: Final = 50
MAX_FIELD_BYTES: Final = 4_096
"""Limits on the stored part of an unroutable entry."""

_REFUSED_COPIES: Final = Counter(
    "bridge_dlq_refused_copies_total", "Dead letters that could not be copied to Redis.", ["lane"]
)


class Letters:
    def __init__(self, conn: Connection, reader: LaneReader, lane: str, tally: Tally) -> None:
        self._conn = conn
        self._reader = reader
        self._lane = lane
        self._tally = tally
        self._refused_copies = _REFUSED_COPIES.labels(lane)

    async def give_up(self, event: BusEvent, entry_id: str | None, story: Story, attempts: int) -> None:
        """Dead-letter an event that has used up its attempts."""
        sent, fields, error = event.envelope, to_fields(event), clean_text(story.error, MAX_CAUSE)
        given_up = GivenUp(
            self._lane, sent.workspace_id, sent.id, event.sequence, sent.type, sent.subject, fields, entry_id
        )
        await dead_letters.write(self._conn, given_up, Failure(attempts, error, story.first_at))
        now = datetime.now(UTC)
        notes = {
            "dlqerror": error,
            "dlqattempts": str(attempts),
            "dlqentry": entry_id or "",
            "dlqfirst": format_time(story.first_at or now),
            "dlqtime": format_time(now),
        }
        await self._copy(Letter(sent.workspace_id, key_of(self._lane, sent.id), fields, notes))
        self._tally.counts["dead"] += 1
        log.error("event_dead_lettered", lane=self._lane, event_id=str(sent.id), type=sent.type, error=error)

    async def reject(self, arrivals: list[Arrival]) -> None:
        """Store the entries that could not be decoded, so that an operator can inspect them."""
        for arrival in arrivals:
            if arrival.entry and arrival.fault:
                entry_id, fields = arrival.entry.id, _legible(arrival.entry.fields)
                await dead_letters.write_entry(
                    self._conn, self._lane, entry_id, fields, arrival.fault[:MAX_CAUSE]
                )
                notes = {"dlqerror": arrival.fault, "dlqtime": format_time(datetime.now(UTC))}
                await self._copy(Letter(None, entry_id, fields, notes))
                log.warning("entry_unroutable", lane=self._lane, entry_id=entry_id, error=arrival.fault)

    async def _copy(self, letter: Letter) -> None:
        if not await self._reader.dead_letter(letter):
            self._refused_copies.inc()


def key_of(lane: str, event_id: object) -> str:
    return f"{lane}/{event_id}"


def describe(error: Exception) -> str:
    """Format an error's type and message for storage, redacted and truncated."""
    return clean_text(scrub_text(f"{type(error).__name__}: {error}"), MAX_CAUSE)


def _legible(fields: Fields) -> dict[str, str]:
    """Decode, truncate and redact the fields of an untrusted entry."""
    texts = {
        clean_text(name.decode(errors="replace"), MAX_FIELD_BYTES): scrub_text(
            clean_text(value.decode(errors="replace"), MAX_FIELD_BYTES)
        )
        for name, value in list(fields.items())[:MAX_FIELDS]
    }
    return {name: str(text) for name, text in scrub(texts).items()}
