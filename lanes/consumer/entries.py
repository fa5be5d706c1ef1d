"""Decoding of Redis stream entries into events, including the detection of malformed entries."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from runlane.bridge.bus.stream import StreamEntry
from runlane.bridge.events import BusEvent, find_leaf
from runlane.bridge.events.wire import decode, parse_sequence
from runlane.core.errors import Invalid

NO_SEQUENCE: Final = 0
"""Placeholder for an entry without a valid sequence number."""


@dataclass(frozen=True, slots=True)
class LaneMessage:
    """One item that a lane has read: an event to handle, an event to skip or a malformed entry."""

    sequence: int
    event: BusEvent | None = None  # None if the lane is not subscribed to it or cannot decode it.
    entry: StreamEntry | None = None  # None if it was read from the outbox.
    error: str | None = None  # The reason why it cannot be decoded.

    @property
    def outcome(self) -> str:
        """The name of the counter that this message is counted under.

        It is `acked` for an event to handle, `skipped` for an event to skip and `unknown` for a malformed
        entry.
        """
        if self.error:
            return "unknown"
        return "acked" if self.event else "skipped"

    @property
    def is_trimmed(self) -> bool:
        """Whether Redis has deleted the entry's content to shorten the stream, leaving only its id."""
        return self.entry is not None and not self.entry.fields


def classify_entry(entry: StreamEntry, accepts: Callable[[str], bool]) -> LaneMessage:
    """Decode a Redis stream entry into a `LaneMessage`.

    The message's `event` is None if `accepts` returns False for the event's type. For a malformed entry, the
    message's `error` describes the problem, and no exception is raised.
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
    """Return the messages before the first gap in their sequence numbers: 4, 5, 7, 8 gives 4, 5."""
    for index in range(1, len(messages)):
        if messages[index].sequence != messages[index - 1].sequence + 1:
            return messages[:index]
    return messages
