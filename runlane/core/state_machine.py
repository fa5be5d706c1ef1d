"""Closed state machines: what may happen in which state, and where it leads. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Generic, TypeVar

from runlane.core.errors import ImpossibleTransition

StatusT = TypeVar("StatusT", bound=StrEnum)
VerbT = TypeVar("VerbT", bound=StrEnum)


@dataclass(frozen=True, slots=True)
class Machine(Generic[StatusT, VerbT]):
    """A closed state machine: what may happen in which state, and where it leads."""

    name: str
    initial: StatusT
    terminal: frozenset[StatusT]
    transitions: Mapping[tuple[StatusT, VerbT], StatusT]

    def advance(self, status: StatusT, verb: VerbT) -> StatusT:
        """State after `verb`.

        Raises:
            ImpossibleTransition: the table has no such move.
        """
        try:
            return self.transitions[status, verb]
        except KeyError as error:
            raise ImpossibleTransition(f"{self.name}: no {verb} from {status}") from error

    def sources_of(self, verb: VerbT) -> tuple[StatusT, ...]:
        """States from which `verb` is possible, in declaration order: the guard of a conditional write."""
        return tuple(status for status, v in self.transitions if v is verb)

    def target_of(self, verb: VerbT) -> StatusT:
        """The one state to which `verb` leads (each verb has one: asserted by a test)."""
        return next(target for (_, v), target in self.transitions.items() if v is verb)
