"""Table-driven state machines."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from runlane.core.errors import ImpossibleTransition


@dataclass(frozen=True, slots=True)
class StateMachine[StatusT: StrEnum, VerbT: StrEnum]:
    """A transition table that maps a status and an action (`verb`) to the next status."""

    name: str
    initial: StatusT
    terminal: frozenset[StatusT]
    transitions: Mapping[tuple[StatusT, VerbT], StatusT]

    def advance(self, status: StatusT, verb: VerbT) -> StatusT:
        """Return the new status after the action `verb` is applied in `status`.

        Raises:
            ImpossibleTransition: The verb is not allowed in this status.
        """
        try:
            return self.transitions[status, verb]
        except KeyError as error:
            raise ImpossibleTransition(f"Cannot {verb} a {self.name} with status {status}.") from error

    def source_statuses(self, verb: VerbT) -> tuple[StatusT, ...]:
        """Return the statuses from which the transition `verb` is allowed, in declaration order."""
        return tuple(status for status, v in self.transitions if v is verb)

    def target_status(self, verb: VerbT) -> StatusT:
        """Return the status that results from the action `verb`.

        Use this only for an action that always leads to the same status.
        """
        return next(target for (_, v), target in self.transitions.items() if v is verb)


def source_statuses_sql[StatusT: StrEnum, VerbT: StrEnum](
    machine: StateMachine[StatusT, VerbT], verb: VerbT
) -> str:
    return ", ".join(f"'{status}'" for status in machine.source_statuses(verb))
