"""The form that starts a workflow sends what the person chose."""

import json
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, Final, Literal

import pytest
from pydantic import BaseModel, Field, ValidationError, create_model

from runlane_sdk._values.annotations import build_input_schema
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import ConsoleClient, form_values, links_of, select, text_of
from tests.support.registry.triggers import save

pytestmark = pytest.mark.integration

LAST_INPUT: Final = "SELECT input FROM job_histories ORDER BY id DESC LIMIT 1"
VALUES: Final[dict[str, list[tuple[str, object]]]] = {
    "boolean": [("false", False), ("true", True)],
    "integer": [("0", 0), ("9007199254740993", 9007199254740993)],
    "number": [("0", 0), ("-0.25", -0.25)],
    "string": [(" a, b ", " a, b "), ("007\r\nnull", "007\nnull")],
    "array": [("[]", []), ('["a,b", null]', ["a,b", None])],
    "object": [("{}", {}), ('{"a": false}', {"a": False})],
}


class Speed(Enum):
    SLOW = "slow"
    FAST = "fast"


class Line(BaseModel):
    sku: str
    parts: list[Line] = []


class Order(BaseModel):
    is_gift: bool
    price: Decimal
    lines: list[Line]
    coupon: str | None
    speed: Speed = Speed.SLOW
    size: Literal[1, "1", ""] | None = None
    is_insured: bool | None = True
    limit: int | None = 5
    copies: int = 1
    greeting: str = "Hello"
    day: date | None = None
    due: datetime | None = None


FILLED: Final = {"input_is_gift": "false", "input_price": "1.10", "input_lines": "[]"}


async def save_form(caller: Caller, **fields: Any) -> str:
    definition_id = await save(caller, "release", jobs={"gate": {"run": "approval"}}, **fields)
    return f"/workflows/{definition_id}/start"


async def test_each_type_is_sent_as_entered_or_not_at_all(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    form = await save_form(caller, inputs={name: {"type": name, "required": False} for name in VALUES})
    assert text_of(await console.open(form), "#field-input_boolean") == "Not set Yes No"
    await console.submit(form)
    assert await api.pool.fetchval(LAST_INPUT) == {}

    for n in (0, 1):
        await console.submit(form, {f"input_{name}": each[n][0] for name, each in VALUES.items()})
        assert await api.pool.fetchval(LAST_INPUT) == {name: each[n][1] for name, each in VALUES.items()}


@pytest.mark.parametrize("n", [0, 1])
async def test_untouched_defaults_arrive_unchanged(
    api: ApiHarness, caller: Caller, console: ConsoleClient, n: int
) -> None:
    defaults = {name: each[n][1] for name, each in VALUES.items()}
    form = await save_form(
        caller, inputs={name: {"type": name, "default": defaults[name]} for name in VALUES}
    )
    await console.submit(form)
    assert await api.pool.fetchval(LAST_INPUT) == defaults


async def test_model_gets_a_field_for_each_of_its_own(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    form = await save_form(caller, input_schema=Order.model_json_schema())
    await console.submit(form, FILLED)
    expected = Order(is_gift=False, price=Decimal("1.10"), lines=[], coupon=None).model_dump(mode="json")
    assert await api.pool.fetchval(LAST_INPUT) == expected

    chosen = {"speed": "fast", "greeting": "", "day": "2030-01-31", "due": "2030-01-31T18:00:00+01:00"}
    texts = chosen | {"size": '"1"', "is_insured": "null", "limit": ""}
    await console.submit(form, FILLED | {f"input_{name}": text for name, text in texts.items()})
    assert await api.pool.fetchval(LAST_INPUT) == expected | chosen | {
        "size": "1",
        "is_insured": None,
        "limit": None,
    }


async def test_bad_value_is_refused_beside_its_field(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    form = await console.open(await save_form(caller, input_schema=Order.model_json_schema()))
    texts = {
        "is_gift": ["", "maybe"],
        "copies": ["", "1.5", "1,000", "NaN", "1e999", "9" * 30, "true"],
        "lines": ["[", "null", '[{"sku": 1}]'],
    }
    for name, each in texts.items():
        for text in each:
            response = await console.submit(form, FILLED | {f"input_{name}": text})
            assert select(response, f"#field-input_{name}-note.error"), (text, text_of(response))
    assert await api.pool.fetchval(LAST_INPUT) is None


async def test_open_schema_is_entered_as_json(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    schema = {"type": "object", "properties": {"a": {"type": "integer"}}, "additionalProperties": True}
    await console.submit(await save_form(caller, input_schema=schema), {"input": '{"a": 1, "b": null}'})
    assert await api.pool.fetchval(LAST_INPUT) == {"a": 1, "b": None}


class Sale(BaseModel):
    price: Decimal = Field(gt=0, le=100)
    tip: Decimal | None = Field(None, max_digits=4, decimal_places=2)
    fees: dict[str, list[Decimal]] = {}


async def test_decimal_is_refused_beside_its_field_exactly_if_the_worker_would_refuse_it(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    form = await console.open(await save_form(caller, input_schema=build_input_schema(Sale)))
    texts = [
        "-5",
        "0",
        "1,50",
        "abc",
        "NaN",
        "Infinity",
        "100.01",
        "100",
        "99.990",
        "0.001",
        " 1.50 ",
        "1e1",
        "1_0",
        "+2",
    ]
    for text in texts:
        for name, typed, value in (
            ("price", text, text),
            ("tip", text, text),
            ("fees", json.dumps({"post": ["1", text]}), {"post": ["1", text]}),
        ):
            response = await console.submit(form, {"input_price": "1", f"input_{name}": typed})
            marked = [node.attributes["name"] for node in select(response, "[aria-invalid]")]
            try:
                Sale.model_validate({"price": "1", name: value})
            except ValidationError:
                assert marked == [f"input_{name}"], (name, text)
            else:
                assert (marked, (await api.pool.fetchval(LAST_INPUT))[name]) == ([], value)


async def test_text_can_be_sent_to_a_field_that_only_looks_like_a_decimal(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    schema = create_model("Limit", limit=(float | str, ...)).model_json_schema()
    form = await save_form(caller, input_schema=schema)

    refused = await console.submit(form, {"input_limit": "auto"})
    await console.submit(refused, {"as_typed": "true"})

    assert refused.status_code == 422
    assert await api.pool.fetchval(LAST_INPUT) == {"limit": "auto"}
    assert not select(await console.open(await save_form(caller, inputs={"a": "number"})), "[name=as_typed]")


async def test_error_in_json_input_is_shown_beside_it(caller: Caller, console: ConsoleClient) -> None:
    form = await save_form(caller, input_schema=Sale.model_json_schema() | {"additionalProperties": True})

    refused = await console.submit(form, {"input": '{"price": "-5"}'})

    assert text_of(refused, "#field-input-note") == "price: Enter a number that is greater than 0."


async def test_schedule_of_a_workflow_has_its_input_fields_and_no_checks(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    form = (await save_form(caller, input_schema=Sale.model_json_schema())).replace("/start", "/schedule")
    stored = "SELECT run -> 'input' ->> 'price' FROM schedules"

    refused = await console.submit(form, {"name": "Daily", "input_price": "1,50"})
    created = await console.submit(refused, {"input_price": "1.50"})
    editor = await console.open(links_of(created, "a[href$='/edit']")[0])

    assert "not a number" in text_of(refused, "#field-input_price-note")
    assert "Checks" not in text_of(created)
    assert (form_values(editor)["input_price"], await api.pool.fetchval(stored)) == (["1.50"], "1.50")
    assert select(await console.submit(editor, {"input_price": "-1"}), "#field-input_price[aria-invalid]")
    await console.submit(editor, {"input_price": "2.00"})
    assert await api.pool.fetchval(stored) == "2.00"
