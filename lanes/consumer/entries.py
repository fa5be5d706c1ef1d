"""Classification of stream entries as subscribed, skipped or undecodable."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from runlane.bus.stream import Entry
from runlane.core.errors import Invalid
from runlane.events import BusEvent, find_leaf
from runlane.events.wire import decode, sequence_of

NOWHERE: Final = 0
"""Placeholder for an entry without a valid sequence number."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """An event as a lane received it."""

    sequence: int
    event: BusEvent | None = None  # None if the lane is not subscribed to it or cannot decode it.
    entry: Entry | None = None  # None if it was read from the outbox.
    fault: str | None = None  # The reason why it cannot be decoded.

    @property
    def outcome(self) -> str:
        """The counter to increment once the message is acknowledged."""
        if self.fault:
            return "unknown"
        return "acked" if self.event else "skipped"

    @property
    def is_ghost(self) -> bool:
        """Whether the entry was trimmed while it was pending, leaving only its id."""
        return self.entry is not None and not self.entry.fields


def arrive(entry: Entry, wants: Callable[[str], bool]) -> Arrival:
    """Classify an entry, decoding its data only if the lane accepts its type. Never raises."""
    if not entry.fields:
        return Arrival(NOWHERE, entry=entry)
    sequence = sequence_of(entry.fields)
    if sequence is None:
        return Arrival(NOWHERE, entry=entry, fault="The entry has no valid sequence number.")
    name = entry.fields.get(b"type", b"").decode(errors="replace")
    if find_leaf(name) is None:
        return Arrival(sequence, entry=entry, fault="The event type is not in the catalog.")
    if b"workspaceid" not in entry.fields:
        return Arrival(sequence, entry=entry, fault="The entry has no workspace id.")
    if not wants(name):
        return Arrival(sequence, entry=entry)
    try:
        return Arrival(sequence, decode(entry.fields), entry)
    except Invalid as error:
        return Arrival(sequence, entry=entry, fault=error.detail)


def without_place(arrival: Arrival) -> Arrival:
    return Arrival(NOWHERE, entry=arrival.entry, fault="The relay never assigned this sequence number.")


def unbroken(arrivals: list[Arrival]) -> list[Arrival]:
    """Return the longest prefix whose sequence numbers are consecutive."""
    for index in range(1, len(arrivals)):
        if arrivals[index].sequence != arrivals[index - 1].sequence + 1:
            return arrivals[:index]
    return arrivals
