"""Random workflows that pass values around, and random definitions, for comparing both runners.

A case is built from its seed alone, so that a test and a worker's process have the same one.
"""

import dataclasses
import inspect
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import partial
from random import Random
from types import GenericAlias
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, BaseModel, Field, create_model

from runlane_sdk import Client, Error, PermanentError, RunHandle, Workflow, current_step, task
from runlane_sdk._values.large_values import expand

NONE = inspect.Parameter.empty


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Node(BaseModel):
    pay: Decimal = Field(alias="Pay")
    data: bytes = b"abcd"
    kids: list[Node] = []


@dataclass
class Point:
    day: date
    data: bytes


_SCALARS: dict[Any, list[Any]] = {
    int: [0, -7, 2**63 - 1],
    float: [0.1, 2.0, 1e17, 1e300, 1e-9],
    bool: [True, False],
    str: ["", "12.50", "2030-01-31", "żółć 🙂", '"__runlane_type__":'],
    bytes: [b"", b"abcd"],
    Decimal: [Decimal("12.50"), Decimal("-0.001"), Decimal(3)],
    date: [date(2030, 1, 31)],
    datetime: [
        datetime(2030, 1, 31, 9, tzinfo=each)
        for each in (None, UTC, timezone(timedelta(hours=2)), ZoneInfo("Europe/Berlin"))
    ],
    timedelta: [timedelta(days=400, microseconds=1), timedelta(seconds=-1)],
    UUID: [UUID(int=7)],
    Color: list(Color),
}
_OBJECTS: dict[Any, list[Any]] = {
    Node: [Node(Pay=Decimal(1)), Node(Pay=Decimal("2.0"), data=b"wxyz", kids=[Node(Pay=Decimal(3))])],
    Point: [Point(date(2030, 1, 1), b"abcd")],
}
_AT_THE_LIMITS: list[tuple[Any, Any]] = [
    (int, 2**63),
    (float, float("nan")),
    (str, "a\0b"),
    (str, "x" * 100_000),
    (str, "x" * 300_000),
    (bytes, b"\xff\xfe"),
    (dict, {"total": Decimal(1)}),
    (dict, {"__runlane_type__": "date", "value": "2030-01-31"}),
    (list[int], [0] * 26_000),
]


def draw_value(random: Random, depth: int = 2) -> tuple[Any, Any]:
    """Return an annotation, and a value that has it."""
    shape = random.choice(["leaf", "leaf", "list", "dict", "keys", "set", "optional"]) if depth else "leaf"
    if shape == "leaf":
        annotation, values = random.choice(list((_SCALARS | _OBJECTS).items()))
        return annotation, random.choice(values)
    if shape == "set":
        annotation = random.choice([int, str, Decimal, Color])
        return GenericAlias(set, annotation), set(_SCALARS[annotation])
    inner, value = draw_value(random, depth - 1)
    if shape == "list":
        return GenericAlias(list, inner), [value] * random.randrange(3)
    if shape == "dict":
        return GenericAlias(dict, (str, inner)), {"zebra": value, "ox": value}
    if shape == "keys":
        return GenericAlias(dict, (int, inner)), {10: value, 9: value}
    return inner | None, random.choice([value, None])


def describe(value: Any, order: Callable[[Any], Any] = sorted) -> str:
    """Return a text that differs whenever a value or a type in it does. `order` arranges a dict's items."""
    if isinstance(value, dict):
        parts = order(f"{key!r}: {describe(each, order)}" for key, each in value.items())
    elif isinstance(value, set):
        parts = sorted(map(describe, value))
    elif isinstance(value, list | tuple):
        parts = [describe(each, order) for each in value]
    else:
        parts = [value.isoformat() if isinstance(value, datetime) else repr(value)]
    text = ", ".join(parts)
    return f"{type(value).__name__}({len(text)}: {text[:2_000]})"


def _define(step_id: str, body: Callable[..., Any], returns: Any, **parameters: Any) -> Any:
    """Return a function with these annotations, of which `NONE` is left out."""

    def function(**arguments: Any) -> Any:
        return body(*arguments.values())

    named = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in parameters]
    vars(function)["__signature__"] = inspect.Signature(named)
    function.__annotations__ = {
        name: each for name, each in (parameters | {"return": returns}).items() if each is not NONE
    }
    function.__name__ = step_id
    return function


def _look(value: object) -> list[str]:
    return [describe(value), describe(value, list)]


def _to_cents(euros: int) -> int:
    if euros < 0:
        raise ValueError("A price is not negative")
    return euros * 100


Cents = Annotated[int, AfterValidator(_to_cents)]


class Case:
    """Starts a run, and describes how it ends."""

    run: RunHandle | None = None
    _refusal: object = None
    expected: str | None = None
    """What the step `read` must have got, if it completes."""

    def _start(self, client: Client) -> None:
        raise NotImplementedError

    def start(self, client: Client) -> None:
        self.run = None
        self._refusal = None
        try:
            self._start(client)
        except Error as error:
            paths = sorted(error.fields) if error.code != "request.invalid" else []
            self._refusal = (type(error).__name__, error.code, paths)
            self._cancel()

    def _cancel(self) -> None:
        if self.run:
            self.run.cancel()

    def read(self) -> dict[str, Any]:
        """Return the verdict and the values, once the run has ended."""
        if self._refusal or not self.run:
            return {"status": "refused", "error": self._refusal}
        run = self.run.wait()
        results = {}
        for step_id in run.statuses:
            jobs: Any = self.run.client.items(
                f"/v1/runs/{run.id}/steps/{step_id}/results", {"sort": "position"}
            )
            values = [job["value"] for job in jobs if job["status"] == "completed"]
            results[step_id] = expand(values, partial(self.run.client.get_large_value, run.id))
        # An undo gets None if its step has failed.
        expected = describe(None) if run.statuses.get("value") == "failed" else self.expected
        assert all(each[0] == expected for each in results.get("read", ())), (run.name, results)
        return {"status": run.status, "steps": run.statuses, "results": results}


class ValueCase(Case):
    """A workflow in which a value takes one of the routes to the step `read`."""

    def __init__(self, seed: int) -> None:
        random = self._random = Random(seed)
        self._type, self._value = (
            random.choice(_AT_THE_LIMITS) if random.random() < 0.15 else draw_value(random)
        )
        self._route = random.choice(
            ["field", "whole", "elements", "validator", "result", "fan-out", "undo", "sent", "config"]
        )
        self._is_by_name = random.random() < 0.5
        self._fields: dict[str, Any] = {"cents": random.choice([0] * 8 + [5, -1])}
        types: dict[str, Any] = {"cents": Cents}
        if self._route in ("field", "whole"):
            types["value"] = self._type
            self._fields["value"] = self._value
        elif self._route == "elements":
            types["value"] = GenericAlias(list, self._type)
            self._fields["value"] = [self._value] * 2
        elif self._route == "validator":
            self._fields["cents"] = random.choice([5, 5, -1, "five"])
            self._is_by_name = True
        self._is_model = random.random() < 0.6
        model = (
            create_model("Input", **types)
            if self._is_model
            else dataclasses.make_dataclass("Input", types.items())
        )
        self._flow: Workflow[Any] = Workflow(f"case{seed}", model)
        self.expected = describe(self._value)
        self._import_error: Error | None = None
        try:
            self._add_steps()
        except Error as error:
            self._import_error = error

    def _maybe(self, annotation: Any) -> Any:
        return self._random.choice([annotation, NONE])

    def _add_steps(self) -> None:
        flow = self._flow
        read = _define("read", _look, list[str], value=self._maybe(self._type))
        write = _define("value", lambda: self._value, self._maybe(self._type))
        match self._route:
            case "field":
                flow.step(read)
            case "whole":
                flow.step(_define("read", lambda given: _look(given.value), list[str], given=flow.input_type))
            case "elements":
                flow.for_each("value")(read)
            case "validator":
                flow.step(_define("read", _look, list[str], cents=self._random.choice([NONE, int, Cents])))
                self.expected = describe(500)
            case "result":
                flow.step(write)
                flow.step(read)
            case "fan-out":
                self._add_fan_out()
            case "undo":
                written = flow.step(write)
                flow.step(_define("fail", lambda: _pass_on(None), None), needs=[written])
                flow.undo(written)(_define("read", _look, list[str], result=self._maybe(self._type)))
            case "sent":
                flow.receive("value", self._type)
                flow.step(read)
            case "config":
                flow.step(read, config={"value": self._value})

    def _add_fan_out(self) -> None:
        """The second of three jobs fails, which must not move the third one's result."""
        element = GenericAlias(dict, (str, self._type))
        elements = [{"value": self._value}, {}, {"value": self._value}]
        listed = self._flow.step(
            _define("listed", lambda: elements, self._maybe(GenericAlias(list, element)))
        )
        self._flow.for_each(listed, tolerance=1)(
            _define("value", _pass_on, self._maybe(self._type), element=self._maybe(element))
        )
        self._flow.step(_define("read", _look, list[str], value=GenericAlias(list, self._type | None)))
        self.expected = describe([self._value, None, self._value])

    def _start(self, client: Client) -> None:
        if self._import_error:
            raise self._import_error
        model = self._flow.input_type
        given = (model.model_construct if self._is_model else model)(**self._fields | {"cents": 0})
        if self._is_by_name:
            values = self._flow.input.dump(given, "input") | {"cents": self._fields["cents"]}
            self.run = RunHandle(client.start_run(self._flow.name, input=values).id, client)
        else:
            given.cents = self._fields["cents"]
            self.run = self._flow.start(given, client=client)
        if self._route == "sent" and self._fields["cents"] != -1:
            self._send(self.run)

    def _send(self, run: RunHandle) -> None:
        step: Any = self._flow.steps["value"]
        run.send("value" if self._is_by_name and self._type is not dict else step, self._value)

    def read(self) -> dict[str, Any]:
        verdict = super().read()
        # A run with an invalid input fails by itself. On a server, an earlier value would race with that.
        if self.run and self._route == "sent" and self._fields["cents"] == -1:
            try:
                self._send(self.run)
            except Error as error:
                verdict["late_value"] = error.code
        return verdict


def _pass_on(element: Any) -> Any:
    if not element:
        raise PermanentError("It was drawn.")
    return element["value"]


@task(name="cases.prices")
def prices(count: int = 2, note: str = "") -> list[Decimal]:
    return [Decimal("12.50")] * count


@task(name="cases.show")
def show(value: Any = None) -> str:
    return describe([value, current_step().input], list)


_DEFINITION: dict[str, Any] = {
    "name": "drawn",
    "jobs": {"a": {"run": "task:cases.prices"}, "b": {"run": "task:cases.show", "needs": "a"}},
}
_CHANGES: dict[str, list[Any]] = {
    "definition.name": ["", "x" * 101, "billing.monthly"],
    "definition.timeout": ["1h", "1 week", 5],
    "definition.on": ["emitted:paid", "order.placed", "asset.*", "job.failed", "emitted:Paid"],
    "definition.inputs": [
        {"count": "integer"},
        {"count": "text"},
        {"ids": {"type": "array", "default": [1]}},
    ],
    "definition.input_schema": [{"type": "thing"}, {"required": ["ids"]}, {"type": "object"}],
    "definition.key": ["", {"input": "customer"}],
    "definition.retries": [3],
    "definition.jobs.B": [{"run": "approval"}],
    "definition.jobs.c": [
        {"run": "wait"},
        {"run": "task:cases.missing"},
        {"run": "task: cases.show"},
        {"run": "receive", "config": {"schema": {"type": 5}}},
        {"run": "approval", "config": {"message": "?" * 1_001}},
        {"run": "task:cases.show", "undoes": "a"},
        {"run": "task:cases.show", "undoes": "nothing"},
    ],
    "definition.jobs.a.needs": ["b", "nothing"],
    "definition.jobs.a.tolerance": ["10 %", "10%", -1, 0.5, 1],
    "definition.jobs.a.config": [
        {"count": 3},
        {"count": "3"},
        {"size": 1},
        {"note": "postgresql://app:app@localhost/app"},
    ],
    "definition.jobs.b.if": ["always", "failure", "never"],
    "definition.jobs.b.for_each": ["a", "a", "b", "$input.ids"],
    "definition.jobs.b.fail_fast": [True],
    "definition.jobs.b.arguments": [
        {"value": "a"},
        {"value": "$element"},
        {"value": "$input"},
        {"other": "a"},
    ],
    "input": [{"zebra": 1e17, "ox": -0.0}, {"count": "five"}, {"ids": [3, None]}, {"ids": "x" * 70_000}],
    "key": ["", "k" * 201, "a\nb"],
    "config": [{"a": {"count": 1}}, {"nothing": {}}],
}


class DefinitionCase(Case):
    """A request to start a definition, with a few changes of which most are mistakes."""

    def __init__(self, seed: int) -> None:
        random = Random(seed)
        self._request: dict[str, Any] = {"definition": deepcopy(_DEFINITION)}
        for path in random.sample(sorted(_CHANGES), random.choice([1, 1, 2])):
            *parents, name = path.split(".")
            parent = self._request
            for each in parents:
                parent = parent[each]
            parent[name] = random.choice(_CHANGES[path])
        if random.random() < 0.03:
            self._request["definition"]["jobs"] |= {f"s{n}": {"run": "approval"} for n in range(99)}

    def _start(self, client: Client) -> None:
        self.run = RunHandle(client.start_run(**self._request).id, client)


def draw_cases(seeds: range) -> dict[int, Case]:
    return {seed: DefinitionCase(seed) if seed % 3 == 2 else ValueCase(seed) for seed in seeds}
