"""Base models and field types that several resources share. Times are UTC and ids are UUIDs."""

from datetime import datetime
from typing import Annotated, Final, Generic, TypeVar
from uuid import UUID

from fastapi import Query
from pydantic import AfterValidator, AwareDatetime, BaseModel, ConfigDict, Field, StringConstraints

from runlane.core.json_values import find_unstorable

ItemT = TypeVar("ItemT")


def _printable(value: str) -> str:
    if not value.isprintable():
        raise ValueError("a text without control characters is required")
    return value


def _storable(value: object) -> object:
    """Refuses what JSON can say and PostgreSQL cannot keep."""
    for path, loss in find_unstorable(value):
        raise ValueError(f"{path}: {loss}" if path else loss)
    return value


Printable = Annotated[str, AfterValidator(_printable)]
Name = Annotated[Printable, StringConstraints(min_length=1, max_length=200, strip_whitespace=True)]
JsonObject = Annotated[dict[str, object], AfterValidator(_storable)]


class Request(BaseModel):
    """Base of every body that is taken."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class Answer(BaseModel):
    """Base of everything that is answered."""

    model_config = ConfigDict(frozen=True, from_attributes=True)


NetworkRef = Annotated[
    Annotated[Printable, StringConstraints(min_length=1, max_length=100)] | None,
    Field(description="name or id of the internal network that it is in; null: in none"),
]


DefinitionSource = Annotated[
    Annotated[str, StringConstraints(max_length=65_536)] | JsonObject,
    Field(
        description="name of a saved or built-in definition, or a definition `{name, jobs: {…}}`",
        examples=["domain_discovery"],
    ),
]
TargetIds = Annotated[list[UUID], Field(max_length=1000, description="ids of targets; they must be there")]
GroupRef = Annotated[Printable, StringConstraints(max_length=100)]
TagName = Annotated[Printable, StringConstraints(max_length=64)]
GroupNames = Annotated[
    list[GroupRef], Field(max_length=100, description="names or ids: all targets of any of these groups")
]
TagNames = Annotated[list[TagName], Field(max_length=20, description="all targets with any of these tags")]
StepOptions = Annotated[
    dict[str, dict[str, object]],
    AfterValidator(_storable),
    Field(description="options by step id, laid over the definition's; `*`: every step"),
]


class PageOf(Answer, Generic[ItemT]):
    """One page of a list."""

    items: list[ItemT]
    next: str | None = Field(description="give it as `after` to get the next page; null at the end")


StepName = Annotated[str, Field(max_length=64, pattern=r"^[a-z0-9_-]+$")]
ToolId = Annotated[str, Field(max_length=80, pattern=r"^[a-z0-9_-]+$")]
Reason = Annotated[Printable, StringConstraints(max_length=1000)]
ReasonQuery = Annotated[Reason | None, Query(description="Reason to record in the audit log.")]


class ReasonRequest(Request):
    """Why it is done, for those who ask later."""

    reason: Reason | None = None


def reason_of(body: ReasonRequest | None) -> str | None:
    """What a request that need not have a body says of why."""
    return body.reason if body is not None else None


_YEARS: Final = range(1970, 9000)


def _validate_year(moment: datetime) -> datetime:
    if moment.year not in _YEARS:
        raise ValueError("a moment of our time is required")
    return moment


Moment = Annotated[AwareDatetime, AfterValidator(_validate_year)]
"""A moment with its zone, that a database can compare."""


class Items(Answer, Generic[ItemT]):
    """A list that is short enough to be given whole."""

    items: list[ItemT]
