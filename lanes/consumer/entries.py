"""Classification of stream entries as subscribed, skipped or undecodable."""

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
    """An event as a lane (event consumer) received it."""

    sequence: int
    event: BusEvent | None = None  # None if the lane is not subscribed to it or cannot decode it.
    entry: StreamEntry | None = None  # None if it was read from the outbox.
    error: str | None = None  # The reason why it cannot be decoded.

    @property
    def outcome(self) -> str:
        """The counter, such as `acked` or `skipped`, to increment once the message is acknowledged."""
        if self.error:
            return "unknown"
        return "acked" if self.event else "skipped"

    @property
    def is_trimmed(self) -> bool:
        """Whether the entry was trimmed while it was pending, leaving only its id."""
        return self.entry is not None and not self.entry.fields


def classify_entry(entry: StreamEntry, accepts: Callable[[str], bool]) -> LaneMessage:
    """Classify an entry, decoding its data only if the lane accepts its type. Never raises."""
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
