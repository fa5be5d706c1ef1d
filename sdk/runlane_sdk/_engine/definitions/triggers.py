"""The entries of a definition's `on`, which start runs.

Each entry is an event's name, or an object with `types` and filters such as `tools`. A filter is a list of
values, and an event must match one value of every filter.

Events about targets and hosts are collected into one scan, unless the definition takes the event as input.
"""

from collections.abc import Mapping
from functools import cache
from types import MappingProxyType
from typing import Annotated, Final

from pydantic import AfterValidator, BeforeValidator, Field, ValidationInfo, field_validator, model_validator

from runlane_sdk._values.validation import StrictModel, as_list
from runlane_sdk.event_filter import MAX_TYPES, EventFilter, MinSeverity, TypePattern, is_emitted
from runlane_sdk.scope import Scope

REQUEST: Final = "request"
"""The trigger name for a manual start. Every definition allows that, so it is accepted but not stored."""

MAX_TRIGGERS: Final = 20
"""The maximum number of entries per definition, and of values per filter."""


TRIGGER_EVENTS: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "target.created": (),
        "asset.discovered": ("tools",),
        "asset.service.discovered": ("tools",),
        "asset.port.opened": ("tools",),
        "asset.url.discovered": ("tools",),
        "asset.technology.detected": ("tools",),
        "vulnerability.detected": ("tools",),
        "vulnerability.reopened": ("tools",),
        "project.assets.added": (),
        "workflow.run.completed": ("definitions",),
        "workflow.run.failed": ("definitions",),
    }
)
"""The filters of each event that can start a run, besides those of an event filter."""


@cache
def list_input_events() -> Mapping[str, tuple[str, ...]]:
    """Return the names of the fields of each event that can become a run's input.

    Most events of runs and jobs are left out, because each run would cause several more.
    """
    from runlane_sdk.events import EVENT_CLASSES  # Slow to import.

    return {
        name: tuple(payload.model_fields)
        for name, payload in EVENT_CLASSES.items()
        if name in TRIGGER_EVENTS or name.startswith(("target.", "asset.", "vulnerability."))
    }


def mark_per_event(entry: object) -> object:
    """Set `per_event` in a raw entry of `on`, if it names any of Runlane's own events."""
    fields = {"types": [entry]} if isinstance(entry, str) else entry
    if not isinstance(fields, dict):
        return entry
    has_own = any(each != REQUEST and not is_emitted(str(each)) for each in as_list(fields.get("types")))
    return fields | {"per_event": True} if has_own else entry


def _check_filter(values: list[str], info: ValidationInfo) -> list[str]:
    if info.field_name == "tools" and info.data.get("per_event"):
        raise ValueError("An event that becomes a run's input names no tool. Remove `tools`.")
    for event in info.data.get("types", ()):
        if info.field_name not in TRIGGER_EVENTS.get(event, ()):
            raise ValueError(
                f"Event {event!r} cannot be filtered by {info.field_name!r}. Remove one of the two."
            )
    return values


_Filter = Annotated[
    list[Annotated[str, Field(min_length=1, max_length=100)]],
    Field(min_length=1, max_length=MAX_TRIGGERS),
    BeforeValidator(as_list),
    AfterValidator(_check_filter),
]


class Trigger(StrictModel):
    """An event filter that starts a run. Validation replaces the patterns in `types` with their types."""

    per_event: bool = False
    """Whether each event gets a run of its own, as its input. Set for a definition with required inputs."""
    min_severity: MinSeverity | None = None
    types: Annotated[list[TypePattern], Field(min_length=1, max_length=MAX_TYPES), BeforeValidator(as_list)]
    scope: Scope = Field(default_factory=Scope)
    tools: _Filter = Field([])
    definitions: _Filter = Field([])

    @model_validator(mode="before")
    @classmethod
    def _expand_name(cls, raw: object) -> object:
        return {"types": [raw]} if isinstance(raw, str) else raw

    @field_validator("types")
    @classmethod
    def _expand_types(cls, types: list[str], info: ValidationInfo) -> list[str]:
        if types == [REQUEST]:
            return types
        event_filter = EventFilter(types=tuple(types), min_severity=info.data.get("min_severity"))
        available = list_input_events() if info.data.get("per_event") else TRIGGER_EVENTS
        return [*info.context.list_trigger_types(event_filter, available), *filter(is_emitted, types)]  # type: ignore[union-attr]

    def as_json(self) -> object:
        """Return this trigger as stored JSON: an object, or a string if it has nothing but one type."""
        stored = {
            name: value
            for name, value in (self.model_dump() | {"scope": self.scope.as_json()}).items()
            if value
        }
        return self.types[0] if stored == {"types": self.types[:1]} else stored


def _distinct_events(triggers: list[Trigger]) -> list[Trigger]:
    return list({repr(trigger): trigger for trigger in triggers if trigger.types != [REQUEST]}.values())


Triggers = Annotated[
    list[Trigger], Field(max_length=MAX_TRIGGERS), BeforeValidator(as_list), AfterValidator(_distinct_events)
]
