"""The classes that form the tree of event types: `Leaf` for one type and `Branch` for a group."""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from runlane.bridge.events.payloads.base import Payload
from runlane.bridge.events.policy import EventPolicy, Severity

EVENT_NAME_PATTERN: Final = re.compile(r"[a-z_]+(?:\.[a-z_]+){1,2}")
"""Grammar of event names (full match)."""


class Branch:
    """A read-only group of event types, such as all `job.*` events.

    A subclass lists its event types and subgroups as class attributes.
    """

    if not TYPE_CHECKING:  # Type checkers would otherwise allow assignment to any attribute.

        def __setattr__(self, name: str, _value: object) -> None:
            raise AttributeError(f"Cannot set '{name}': the event catalog is read-only.")


# Declared explicitly, because a type parameter would be inferred as covariant. A type checker would then
# accept any payload for any event type.
_InvariantT = TypeVar("_InvariantT", bound=Payload)


@dataclass(frozen=True, slots=True)
class Leaf(Generic[_InvariantT]):  # noqa: UP046
    """The definition of one event type, such as `job.created`. It is a leaf in the tree of event types."""

    name: str
    payload: type[_InvariantT]
    policy: EventPolicy
    producer: str  # The module that publishes the event.
    is_outbound: bool = False  # Integrations without an event filter receive it.


@dataclass(frozen=True, slots=True)
class _LeafFactory:
    persist: bool

    def __call__[PayloadT: Payload](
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
