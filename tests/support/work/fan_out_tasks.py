"""Tasks that pass lists and typed values between steps."""

from datetime import date
from decimal import Decimal
from typing import Any

from pydantic import BaseModel

from runlane_sdk import PermanentError, Skip, current_step, task


class Line(BaseModel):
    day: date
    price: Decimal


LINE = Line(day=date.min, price=Decimal("1.10"))


@task(name="fan.annotated")
def annotated() -> list[Line]:
    return [LINE]


@task(name="fan.unannotated")
def unannotated():  # type: ignore[no-untyped-def]
    return [dict(LINE)]


@task(name="fan.take_line")
def take_line(line: Line) -> Decimal:
    return line.price


@task(name="fan.take_dict")
def take_dict(line: dict[str, Any]) -> Decimal:
    price: Decimal = line["price"] * line["day"].year
    return price


@task(name="fan.take_any")
def take_any(value):  # type: ignore[no-untyped-def]
    return value


@task(name="fan.report")
def report(since: date) -> dict[str, str]:
    step = current_step()
    values = {name: repr([job.value for job in step.results(name)]) for name in step.upstream}
    return values | {"since": repr(since), "by task": repr(step.result(annotated))}


@task(name="fan.judge")
def judge(verdict: str) -> str:
    if verdict == "skip":
        raise Skip("Not this one.")
    if verdict == "fail":
        raise PermanentError("It broke.")
    return verdict
