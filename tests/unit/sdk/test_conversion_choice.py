"""Which version of a stored value a step gets."""

from typing import Any
from uuid import uuid4

import pytest
from pydantic import BaseModel

from runlane_sdk import InvalidInput, Workflow
from runlane_sdk.runner.conversions import select_version
from runlane_sdk.steps import Convertible, ValueVersion


class Basket(BaseModel):
    counts: list[int]


OLD, FIRST, SECOND = (ValueVersion(id=uuid4(), value=each) for each in ("unreadable", 1, 2))


def select(
    original: object, outputs: list[ValueVersion], convert: Any = None, steps: Any = None
) -> ValueVersion | None:
    def restore(_source: str, version: ValueVersion) -> None:
        int(version.value)

    flow = Workflow("basket", Basket)
    if convert:
        flow.convert(Basket)(convert)
    version = ValueVersion(value=original) if original else None
    stored = Convertible(
        source="$input", name="$input", original=version, outputs=outputs, latest={"counts": [1, 2]}, known=[]
    )
    return select_version(stored, flow, steps or {}, restore)


def drop_last(stored: Any) -> Basket:
    return Basket(counts=stored["counts"][:-1])


def test_oldest_readable_version_wins() -> None:
    assert select(3, [FIRST], drop_last) is None
    assert select("unreadable", [OLD, FIRST, SECOND], drop_last) is FIRST
    assert select(None, [SECOND]) is SECOND
    assert select("unreadable", [OLD]) is None
    with pytest.raises(InvalidInput, match="cannot read the run's input, nor what was converted"):
        select(None, [OLD])


def test_new_output_says_whether_it_has_changed_and_keeps_the_elements_of_a_fan_out() -> None:
    fan_out = {"pack": {"for_each": "$input.counts"}}

    outputs = [select(None, [OLD], drop_last), select(None, [], Basket.model_validate, fan_out)]

    assert [each and (each.id, each.is_changed) for each in outputs] == [(None, True), (None, False)]
    with pytest.raises(InvalidInput, match="A fan-out goes through counts"):
        select(None, [], drop_last, fan_out)
