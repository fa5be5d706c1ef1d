"""Base models and field types that several resources share. Times are UTC and ids are UUIDs."""

from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Self

from fastapi import Query
from pydantic import (
    AfterValidator,
    AwareDatetime,
    BaseModel,
    ConfigDict,
    Field,
    StringConstraints,
    model_validator,
)
from pydantic_core import to_json

from runlane.inventory.scopes import name_scope
from runlane_sdk._engine.definitions.inputs import check_input_size
from runlane_sdk._values.json_limits import check_complexity, find_unstorable
from runlane_sdk._values.large_values import MAX_INLINE_INPUT_BYTES
from runlane_sdk.event_filter import MAX_TYPES, EventFilter, MinSeverity, TypePattern
from runlane_sdk.scope import Entries, Scope

if TYPE_CHECKING:
    from api.dependencies import Access


def _validate_printable(value: str) -> str:
    if not value.isprintable():
        raise ValueError("The text must not contain control characters.")
    return value


def _validate_storable(value: object) -> object:
    """Reject JSON values that PostgreSQL cannot store."""
    for path, reason in find_unstorable(value):
        raise ValueError(f"{path}: {reason}" if path else reason)
    return value


Printable = Annotated[str, AfterValidator(_validate_printable)]
Name = Annotated[Printable, StringConstraints(min_length=1, max_length=200, strip_whitespace=True)]
ShortValue = Annotated[Printable, StringConstraints(min_length=1, max_length=253)]
JsonObject = Annotated[dict[str, object], AfterValidator(_validate_storable)]


class RequestModel(BaseModel):
    """The base of all request bodies."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    opaque_keys: ClassVar[tuple[str, ...]] = ()
    """The fields, at any depth, that hold free-form JSON."""

    @model_validator(mode="before")
    @classmethod
    def _check_complexity(cls, data: object) -> object:
        check_complexity(data, cls.opaque_keys)
        return data


class ResponseModel(BaseModel):
    """The base of all response bodies."""

    model_config = ConfigDict(frozen=True, from_attributes=True)


ScopeField = Annotated[Scope, Field(default_factory=Scope)]
"""The field `scope` of a request body."""


class ScopeParams(RequestModel):
    """A scope as query parameters or form fields."""

    target: Entries = Field(default=[], description="A target's value or ID. Repeatable.")
    host: Entries = Field(default=[], description="A host name, address, `*.DOMAIN` or CIDR. Repeatable.")
    tag: Entries = Field(default=[], description="A tag of targets or hosts. Repeatable.")
    project: Entries = Field(default=[], description="A project's name or ID. Repeatable.")

    @property
    def scope(self) -> Scope:
        return Scope(targets=self.target, hosts=self.host, tags=self.tag, projects=self.project)


SCOPE_PARAMS: Final = set(ScopeParams.model_fields)

_EventTypes = Annotated[
    list[TypePattern],
    Field(
        max_length=MAX_TYPES,
        description="Event types, or patterns such as `job.*`.",
        examples=[["vulnerability.*"]],
    ),
]
_MinSeverity = Annotated[MinSeverity | None, Field(description="Events without a severity meet no minimum.")]


class EventFilterRequest(RequestModel):
    """An event filter in a request body."""

    types: _EventTypes = []  # pydantic copies it.
    min_severity: _MinSeverity = None
    scope: Scope = Field(default_factory=Scope)

    @property
    def filter(self) -> EventFilter:
        return EventFilter(types=tuple(self.types), min_severity=self.min_severity, scope=self.scope)


class EventFilterParams(ScopeParams):
    """An event filter as query parameters or form fields."""

    type: _EventTypes = []  # pydantic copies it.
    min_severity: _MinSeverity = None

    @property
    def filter(self) -> EventFilter:
        return EventFilter(types=tuple(self.type), min_severity=self.min_severity, scope=self.scope)


class EventFilterResponse(ResponseModel):
    """The base of the resources that have an event filter."""

    types: tuple[str, ...]
    min_severity: MinSeverity | None
    scope: Scope

    @classmethod
    async def of(cls, access: Access, row: Any, **extra: object) -> Self:
        """Convert a dataclass with a resolved `filter`."""
        scope = await name_scope(access.conn, access.workspace_id, row.filter.scope)
        return cls.model_validate({**asdict(row), **dict(row.filter), "scope": scope, **extra})


NetworkRef = Annotated[
    Annotated[Printable, StringConstraints(min_length=1, max_length=100)] | None,
    Field(description="Name or id of the internal network, or null for none."),
]


DefinitionRef = Annotated[
    Annotated[str, StringConstraints(max_length=65_536), AfterValidator(_validate_storable)] | JsonObject,
    Field(
        description="The name of a saved or built-in definition, or an inline one: `{name, jobs: {…}}`.",
        examples=["domain_discovery"],
    ),
]
RunInput = Annotated[
    dict[str, object],
    AfterValidator(check_input_size),
    AfterValidator(_validate_storable),
    Field(description="Values for the run's tasks, which they read from `current_step().input`."),
]


def _validate_schedule_input(values: dict[str, object]) -> dict[str, object]:
    if (size := len(to_json(values))) > MAX_INLINE_INPUT_BYTES:
        raise ValueError(
            f"A schedule's input has {size:,} bytes, and the limit is {MAX_INLINE_INPUT_BYTES:,}. Let the "
            "first step load the data."
        )
    return values


ScheduleInput = Annotated[RunInput, AfterValidator(_validate_schedule_input)]
TagName = Annotated[Printable, StringConstraints(max_length=64)]
StepOptions = Annotated[
    dict[str, dict[str, object]],
    AfterValidator(_validate_storable),
    Field(description="Options by step id, which override the definition's. `*` applies to every step."),
]


StepName = Annotated[str, Field(max_length=64, pattern=r"^[a-z0-9_-]+$")]
ToolId = Annotated[str, Field(max_length=80, pattern=r"^[a-z0-9_-]+$")]
Reason = Annotated[Printable, StringConstraints(max_length=1000)]
ReasonQuery = Annotated[Reason | None, Query(description="Reason to record in the audit log.")]


class Confirmed(RequestModel):
    """A request for an action that has a preview."""

    # It is no part of what an idempotency key identifies.
    shown: list[Annotated[Printable, Field(max_length=1_000)]] | None = Field(
        default=None,
        max_length=10_000,
        exclude=True,
        description="The preview's `shown`. The action is refused (`plan.changed`) if it would do more.",
    )


class ReasonRequest(RequestModel):
    """An optional reason to record in the audit log."""

    reason: Reason | None = None


def get_reason(body: ReasonRequest | None) -> str | None:
    return body.reason if body is not None else None


_YEARS: Final = range(1970, 9000)


def _validate_year(moment: datetime) -> datetime:
    if moment.year not in _YEARS:
        raise ValueError(f"The year must be between {_YEARS[0]} and {_YEARS[-1]}, not {moment.year}.")
    return moment


Timestamp = Annotated[AwareDatetime, AfterValidator(_validate_year)]
"""A timezone-aware time within a range that the database can compare."""


class Items[ItemT](ResponseModel):
    """A complete list, without paging."""

    items: list[ItemT]
