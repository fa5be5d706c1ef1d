"""Event triggers: the `on` section of a workflow definition.

An entry is an event name, or an object with `event` and filters. An event matches an entry if it belongs to
the same workspace and matches at least one value of every filter.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Annotated, Final

from pydantic import AfterValidator, BeforeValidator, Field, ValidationInfo, field_validator, model_validator

from runlane.tools.vulnerabilities import Severity
from runlane.validation import StrictModel

REQUEST: Final = "request"
"""A manual start. Every definition allows it, so the entry is accepted but not stored."""

MAX_TRIGGERS: Final = 20
"""The maximum number of entries per definition, and of values per filter."""

_TARGET_FILTERS: Final = ("tags", "groups")
_ASSET_FILTERS: Final = (*_TARGET_FILTERS, "tools")
_RUN_FILTERS: Final = (*_TARGET_FILTERS, "definitions")

EVENTS: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "target.created": _TARGET_FILTERS,
        "asset.discovered": _ASSET_FILTERS,
        "asset.service.discovered": _ASSET_FILTERS,
        "asset.port.opened": _ASSET_FILTERS,
        "asset.url.discovered": _ASSET_FILTERS,
        "asset.technology.detected": _ASSET_FILTERS,
        "vulnerability.detected": (*_ASSET_FILTERS, "severity", "projects"),
        "project.assets.added": (*_TARGET_FILTERS, "projects"),
        "workflow.run.completed": _RUN_FILTERS,
        "workflow.run.failed": _RUN_FILTERS,
    }
)
"""The filters of each event that can start a run. The run scans the targets of the event."""


def _as_list(value: object) -> object:
    return value if isinstance(value, list) else [value]


def _check_filter(values: list[str], info: ValidationInfo) -> list[str]:
    event = info.data.get("event")
    supported = EVENTS.get(event or "", ())
    if event and info.field_name not in supported:
        raise ValueError(f"{event!r} does not have this filter; it has: {', '.join(supported) or 'none'}")
    if info.field_name == "severity" and not set(values) <= set(Severity):
        raise ValueError(f"Use one or more of: {', '.join(Severity)}")
    return values


_Filter = Annotated[
    list[Annotated[str, Field(min_length=1, max_length=100)]],
    Field(min_length=1, max_length=MAX_TRIGGERS),
    BeforeValidator(_as_list),
    AfterValidator(_check_filter),
]


class Trigger(StrictModel):
    """An event that starts a run, with optional filters."""

    event: str
    tags: _Filter = Field([])
    groups: _Filter = Field([])
    tools: _Filter = Field([])
    severity: _Filter = Field([])
    definitions: _Filter = Field([])
    projects: _Filter = Field([])

    @model_validator(mode="before")
    @classmethod
    def _expand_name(cls, raw: object) -> object:
        return {"event": raw} if isinstance(raw, str) else raw

    @field_validator("event")
    @classmethod
    def _check_event(cls, event: str) -> str:
        if event != REQUEST and event not in EVENTS:
            raise ValueError(f"Use one of: {', '.join((REQUEST, *EVENTS))}")
        return event

    @property
    def filters(self) -> dict[str, list[str]]:
        """The values of each filter that is set."""
        return self.model_dump(exclude={"event"}, exclude_unset=True)

    def as_json(self) -> object:
        """Return the stored form, which is only the event name if there are no filters."""
        return {"event": self.event, **self.filters} if self.filters else self.event


def _distinct_events(triggers: list[Trigger]) -> list[Trigger]:
    return list({repr(trigger): trigger for trigger in triggers if trigger.event != REQUEST}.values())


Triggers = Annotated[
    list[Trigger], Field(max_length=MAX_TRIGGERS), BeforeValidator(_as_list), AfterValidator(_distinct_events)
]
