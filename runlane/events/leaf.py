"""The building blocks of the event catalog."""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from runlane.events.payloads.base import Payload
from runlane.events.policy import EventPolicy, Severity

PayloadT = TypeVar("PayloadT", bound=Payload)

EVENT_NAME_PATTERN: Final = re.compile(r"[a-z_]+(?:\.[a-z_]+){1,2}")
"""Grammar of event names (full match)."""


class Branch:
    """A read-only node of the event catalog's tree. Its event types and subgroups are class attributes."""

    if not TYPE_CHECKING:  # Type checkers would otherwise allow assignment to any attribute.

        def __setattr__(self, name: str, _value: object) -> None:
            raise AttributeError(f"Cannot set '{name}': the event catalog is read-only.")


@dataclass(frozen=True, slots=True)
class Leaf(Generic[PayloadT]):
    """One event type, which is a leaf of the event catalog's tree."""

    name: str
    payload: type[PayloadT]
    policy: EventPolicy
    producer: str  # The module that publishes the event.
    is_outbound: bool = False  # Integrations may deliver it to external systems.


@dataclass(frozen=True, slots=True)
class _LeafFactory:
    persist: bool

    def __call__(
        self,
        name: str,
        payload: type[PayloadT],
        severity: Severity,
        producer: str,
        *,
        outbound: bool = False,
    ) -> Leaf[PayloadT]:
        return Leaf(name, payload, EventPolicy(self.persist, severity), producer, outbound)


audited: Final = _LeafFactory(persist=True)
transient: Final = _LeafFactory(persist=False)
