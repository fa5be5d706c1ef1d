"""Large values are split and joined without loss, and have the same limits in a test as on a server."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane_sdk import Client, InvalidInput, Workflow, task
from runlane_sdk._engine.definitions.inputs import check_input_size
from runlane_sdk._values.codec import MAX_TASK_VALUE_BYTES, MAX_VALUE_BYTES
from runlane_sdk._values.json_limits import MAX_VALUE_PARTS
from runlane_sdk._values.json_schemas import list_schema_errors
from runlane_sdk._values.large_values import LARGE_KEY, Splitter, expand, expand_snapshot, is_reference
from runlane_sdk._values.round_trip import store
from runlane_sdk._values.snapshots import find_field_snapshot, take_snapshot
from runlane_sdk.testing import runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.registry import large_workflows as app

pytestmark = pytest.mark.usefixtures("runlane_queue")

_KEYS = st.sampled_from(["b", "aa", "a", "$", "bytes", "value", LARGE_KEY])
_LEAVES = st.sampled_from([None, 1, 1.5, "ż" * 200, "x", LARGE_KEY, {"bytes": 1, LARGE_KEY: "0" * 64}])
VALUES = st.recursive(
    _LEAVES, lambda each: st.lists(each, max_size=3) | st.dictionaries(_KEYS, each), max_leaves=9
)


@given(VALUES)
def test_split_value_is_small_and_comes_back_as_the_database_would_return_it(value: Any) -> None:
    splitter = Splitter(400)

    stored = store(splitter.split(value))
    snapshot = splitter.split_snapshot(take_snapshot(value))

    assert len(json.dumps(stored, separators=(",", ":"), ensure_ascii=False).encode()) <= 500
    assert json.dumps(expand(stored, splitter.texts.__getitem__)) == json.dumps(store(value))
    assert expand_snapshot(snapshot, splitter.texts.__getitem__) == take_snapshot(value)


def test_size_is_counted_in_bytes() -> None:
    assert [is_reference(Splitter(400).split("ż" * count)) for count in (199, 200)] == [False, True]


def test_input_that_looks_like_a_reference_is_none() -> None:
    splitter = Splitter()

    stored = splitter.split_input(app.IMITATION)

    assert not is_reference(stored)
    assert expand(stored, splitter.texts.__getitem__) == app.IMITATION


def test_small_fields_stay_and_equal_parts_are_stored_once() -> None:
    report = app.Report(title="Q1", rows={}, body="x" * 500)
    splitter = Splitter(400)

    stored = splitter.split(report.model_dump())
    snapshot = splitter.split_snapshot(take_snapshot(report))

    assert (stored["title"], is_reference(stored["body"])) == ("Q1", True)
    assert find_field_snapshot(snapshot, "title") == '"Q1"'
    assert splitter.split_input({"text": report.body}) == {"text": stored["body"]}
    assert len(splitter.texts) == 1


@pytest.mark.parametrize("name", app.QUICK)
def test_large_values_pass_through_a_run(name: str) -> None:
    app.QUICK[name](Client())


@pytest.mark.slow
@pytest.mark.parametrize("name", app.FULL)
def test_application_with_much_data_completes(name: str) -> None:
    app.FULL[name](Client())


@task(name="large_values.repeat")
def repeat(text: str, times: int = 1) -> str:
    return text * times


def test_task_has_a_higher_limit_as_a_step() -> None:
    sizes = Workflow("sizes", app.Listing)
    step = sizes.step(repeat, config={"text": "x", "times": MAX_VALUE_BYTES - 2})
    sizes.step(repeat, step_id="more", needs=[step], config={"text": "x", "times": MAX_VALUE_BYTES - 1})

    run = sizes.start({"names": 0}).wait()

    assert run.statuses == {"repeat": "completed", "more": "failed"}
    assert "the limit is 8,388,608. Keep the data in your own storage" in run.causes[0]
    for arguments in (("x", MAX_TASK_VALUE_BYTES), ("x" * MAX_TASK_VALUE_BYTES, 0)):
        with pytest.raises(InvalidInput, match="make the task a step of a workflow"):
            repeat.enqueue(*arguments)


def test_input_and_signal_of_one_byte_too_many_are_refused() -> None:
    run = app.chat.start(app.Chat(user="ada"))
    run.send(app.message, "x" * (MAX_VALUE_BYTES - 100), key="fits")

    with pytest.raises(InvalidInput, match="8,388,609 bytes"):
        run.send(app.message, "x" * (MAX_VALUE_BYTES - 1), key="too large")
    with pytest.raises(InvalidInput, match="the limit is 8,388,608"):
        app.chat.start(app.Chat(user="bo", history=["x" * MAX_VALUE_BYTES]))


def test_input_with_too_many_values_or_fields_names_its_remedy() -> None:
    check_input_size({"numbers": [0] * (MAX_VALUE_PARTS - 2)})
    check_input_size({str(number): 0 for number in range(5_000)})

    with pytest.raises(ValueError, match="Send a long list as one text"):
        check_input_size({"numbers": [0] * MAX_VALUE_PARTS})
    with pytest.raises(ValueError, match="Put them in one field"):
        check_input_size({str(number): "x" * 100 for number in range(5_000)})


@pytest.mark.parametrize("keyword", ["anyOf", "oneOf"])
def test_alternative_reports_only_its_first_error(keyword: str) -> None:
    schema = {keyword: [{"type": "array", "items": {"type": "integer"}}, {"type": "null"}]}

    assert list_schema_errors(schema, ["a", "b"], "v") == {
        "v": "Input should match type: integer or type: null"
    }
    assert not list_schema_errors(schema, [1], "v")
    assert bool(list_schema_errors({keyword: [{}, {}]}, 1, "v")) == (keyword == "oneOf")
