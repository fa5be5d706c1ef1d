# mypy: disable-error-code="no-untyped-def"
"""Workflows with validators that must run once, and with values that JSON alone would change."""

from collections import Counter, defaultdict
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from pathlib import Path
from typing import Annotated, NamedTuple, Self
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, BaseModel, model_validator

from runlane_sdk import PermanentError, Workflow


class Booking(BaseModel):
    record: Path
    cents: Annotated[int, AfterValidator(lambda euros: euros * 100)]
    guests: Annotated[list[str], AfterValidator(lambda names: sorted(set(names)))]
    due: Annotated[datetime, AfterValidator(lambda time: time.replace(tzinfo=UTC))]

    @model_validator(mode="after")
    def _is_new(self) -> Self:
        if self.record.exists():
            raise ValueError("The booking exists")
        return self


booking = Workflow("booking", Booking)
pause = booking.wait("pause", until="due")


@booking.for_each("guests", tolerance=1)
def seats(guest: str) -> str:
    if guest == "ada":
        raise PermanentError("No seat is left.")
    return guest


@booking.step(needs=[pause])
def book(record: Path, seats: list[str | None]) -> list[str | None]:
    record.touch()
    return seats


@booking.undo(book)
def refund(given: Booking) -> None:
    given.record.write_text(f"refunded {given.cents}")


review = booking.approval("review", needs=[book])


@booking.step(needs=[review])
def confirm(given: Booking, cents: int) -> list[int]:
    return [given.cents, cents]


class Color(StrEnum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: Decimal


class Plan(BaseModel):
    ranks: dict[str, int]
    start: datetime
    note: str = ""


PLAN = Plan(ranks={"zebra": 1, "ox": 2}, start=datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")))
VALUES = [
    PLAN,
    PLAN.ranks,
    PLAN.start,
    (1, 1e17),
    -0.0,
    float("nan"),
    [float("-inf"), 2**70],
    PLAN.start.timetz(),
    PLAN.start.astimezone(UTC),
    Point(1, Decimal(2)),
    Counter("bba"),
    Color.RED,
    defaultdict(list, a=[1]),
]

exact = Workflow("exact", Plan)
sent = exact.receive("sent", Plan)


@exact.step
def listed():
    return VALUES


@exact.for_each(listed)
def passed(value):
    return value


@exact.for_each(passed)
def shown(value):
    return repr(value)


@exact.step
def given(plan: Plan, sent, passed):
    return repr([plan.model_dump(exclude_unset=True), sent, passed])
