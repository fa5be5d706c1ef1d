"""The option `reuse` in the test runner, and which inputs count as the same."""

from collections.abc import Iterator
from datetime import datetime
from decimal import Decimal

import pytest
from pydantic import BaseModel

from runlane_sdk import Client, Workflow
from runlane_sdk._engine.run_keys import digest_input
from runlane_sdk.errors import ApiError, InvalidInput
from runlane_sdk.testing import runlane_event_loop, runlane_queue  # noqa: F401
from runlane_sdk.workflows import DECLARED

pytestmark = pytest.mark.usefixtures("runlane_queue")


class Line(BaseModel):
    price: Decimal
    count: int = 1


class Order(BaseModel):
    number: int
    note: str = ""
    lines: list[Line] = []
    tags: set[str] = set()
    due_at: datetime | None = None


@pytest.fixture(autouse=True)
def _forget_workflow() -> Iterator[None]:
    yield
    DECLARED.pop("reused", None)


def define(reuse: bool | None) -> Workflow[Order]:
    workflow = Workflow("reused", Order, key="number", reuse=reuse)
    workflow.wait("pause", "1s")
    return workflow


@pytest.mark.parametrize(
    ("option", "call", "by_workflow", "by_client"),
    [
        (None, None, True, False),
        (True, None, True, True),
        (False, None, False, False),
        (True, False, False, False),
        (False, True, True, True),
    ],
)
def test_call_overrides_the_option(
    option: bool | None, call: bool | None, by_workflow: bool, by_client: bool
) -> None:
    workflow = define(option)
    first = workflow.start(Order(number=7))

    second = workflow.start(Order(number=7), reuse=call)
    third = Client().start_run("reused", input={"number": 7}, reuse=call)

    assert (second.id == first.id, third.id == second.id) == (by_workflow, by_client)
    assert ("reuse" in workflow.definition) == (option is not None)


def test_another_input_is_refused_and_names_the_run() -> None:
    workflow = define(None)
    first = workflow.start(Order(number=7))

    with pytest.raises(ApiError, match=str(first.id)) as refusal:
        workflow.start(Order(number=7, note="gift"))

    assert refusal.value.code == "run.input_differs"


def test_reuse_needs_a_key() -> None:
    with pytest.raises(InvalidInput, match="no key"):
        Workflow("reused", Order, reuse=True)


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ({"number": 7, "note": "a"}, {"note": "a", "number": 7.0}, True),
        ({"note": "", "due_at": None}, {}, True),
        ({"lines": [{"price": "1.50", "count": 1}]}, {"lines": [{"price": 1.5}]}, True),
        ({"due_at": "2027-01-01T01:00:00+01:00"}, {"due_at": "2027-01-01T00:00:00Z"}, True),
        ({"lines": [{"price": 1, "count": 2}]}, {"lines": [{"price": 1}]}, False),
        ({"tags": ["a", "b"]}, {"tags": ["b", "a"]}, True),
        ({"note": "1.0"}, {"note": "1"}, False),
        ({"number": 10**40}, {"number": 10**40 + 1}, False),
        ({"other": 1}, {"other": True}, False),
        ({"other": 1}, {"other": "1"}, False),
        ({"other": [1, 2]}, {"other": [2, 1]}, False),
    ],
)
def test_inputs_are_compared_by_meaning(
    first: dict[str, object], second: dict[str, object], is_same: bool
) -> None:
    definition = define(True).definition

    assert (digest_input(definition, first) == digest_input(definition, second)) == is_same
