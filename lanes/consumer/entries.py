"""Classification of Redis stream entries as events to handle, events to skip or undecodable entries."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from runlane.bus.stream import StreamEntry
from runlane.core.errors import Invalid
from runlane.events import BusEvent, find_leaf
from runlane.events.wire import decode, parse_sequence

NO_SEQUENCE: Final = 0
"""Placeholder for an entry without a valid sequence number."""


@dataclass(frozen=True, slots=True)
class LaneMessage:
    """A Redis stream entry or outbox event as read by an event consumer, with the result of decoding it."""

    sequence: int
    event: BusEvent | None = None  # None if the lane is not subscribed to it or cannot decode it.
    entry: StreamEntry | None = None  # None if it was read from the outbox.
    error: str | None = None  # The reason why it cannot be decoded.

    @property
    def outcome(self) -> str:
        """The statistics counter, such as `acked` or `skipped`, under which this message counts."""
        if self.error:
            return "unknown"
        return "acked" if self.event else "skipped"

    @property
    def is_trimmed(self) -> bool:
        """Whether Redis trimmed the stream entry before it was acknowledged, leaving only its id."""
        return self.entry is not None and not self.entry.fields


def classify_entry(entry: StreamEntry, accepts: Callable[[str], bool]) -> LaneMessage:
    """Convert a Redis stream entry to a message, decoding it only if `accepts` is true for its type.

    A malformed entry does not raise an exception. The reason is returned in the message's `error`.
    """
    if not entry.fields:
        return LaneMessage(NO_SEQUENCE, entry=entry)
    sequence = parse_sequence(entry.fields)
    if sequence is None:
        return LaneMessage(
            NO_SEQUENCE, entry=entry, error="The event stream entry has no valid sequence number."
        )
    name = entry.fields.get(b"type", b"").decode(errors="replace")
    if find_leaf(name) is None:
        return LaneMessage(sequence, entry=entry, error="The event type is not in the catalog.")
    if b"workspaceid" not in entry.fields:
        return LaneMessage(sequence, entry=entry, error="The event stream entry has no workspace id.")
    if not accepts(name):
        return LaneMessage(sequence, entry=entry)
    try:
        return LaneMessage(sequence, decode(entry.fields), entry)
    except Invalid as error:
        return LaneMessage(sequence, entry=entry, error=error.detail)


def reject_sequence(message: LaneMessage) -> LaneMessage:
    return LaneMessage(
        NO_SEQUENCE, entry=message.entry, error="Runlane never published an event with this sequence number."
    )


def consecutive_prefix(messages: list[LaneMessage]) -> list[LaneMessage]:
    """Return the longest prefix whose sequence numbers are consecutive."""
    for index in range(1, len(messages)):
        if messages[index].sequence != messages[index - 1].sequence + 1:
            return messages[:index]
    return messages
