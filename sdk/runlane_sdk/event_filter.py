"""The selection of events, which is the same for every feature that receives them."""

import re
from typing import Annotated, Any, Final, Literal

from pydantic import BaseModel, ConfigDict, Field, StringConstraints

from runlane_sdk.scope import Scope

MAX_TYPES: Final = 100
EVENT_NAME: Final = r"^[a-z][a-z0-9_.]{0,63}$"
EMITTED_PREFIX: Final = "emitted:"  # In an event filter, selects the events that tasks emit under one name.

TypePattern = Annotated[str, StringConstraints(min_length=1, max_length=200)]
MinSeverity = Literal["info", "low", "medium", "high", "critical"]


def is_emitted(entry: str) -> bool:
    """Return whether an entry of `types` has the form `emitted:NAME`."""
    return entry.startswith(EMITTED_PREFIX) and bool(re.fullmatch(EVENT_NAME, entry[len(EMITTED_PREFIX) :]))


class EventFilter(BaseModel):
    """Selects the events that meet all of its conditions. A condition that is not set does not restrict."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    types: tuple[TypePattern, ...] = Field(default=(), max_length=MAX_TYPES)
    """Event types, such as `job.failed`, or patterns, such as `job.*`."""
    min_severity: MinSeverity | None = None
    """Events without a severity do not meet any minimum."""
    scope: Scope = Scope()
    """The event must concern at least one host in the scope."""

    def __bool__(self) -> bool:
        return bool(self.types or self.min_severity or self.scope)

    def __str__(self) -> str:
        severity = self.min_severity and f"at least {self.min_severity}"
        return (
            "; ".join(map(str, filter(None, (", ".join(self.types), severity, self.scope)))) or "all events"
        )

    def as_json(self) -> dict[str, Any]:
        """Return the conditions that are set, as they are written in a request's body."""
        values = {"types": list(self.types), "min_severity": self.min_severity, "scope": self.scope.as_json()}
        return {name: value for name, value in values.items() if value}

    def as_query(self) -> dict[str, Any]:
        """Return the conditions that are set, as query parameters."""
        values = {"type": list(self.types), "min_severity": self.min_severity, **self.scope.as_query()}
        return {name: value for name, value in values.items() if value}
