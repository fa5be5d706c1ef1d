"""A definition's declared inputs, key and timeout."""

from typing import Any

import pytest

from runlane.core.errors import Invalid
from runlane.registry.definitions.model import Definition, parse_definition

INPUTS = {
    "version": {"type": "string", "pattern": r"^\d+\.\d+$"},
    "replicas": {"type": "integer", "minimum": 0, "default": 0},
    "channel": {"type": "string", "enum": ["stable", "beta"], "required": False},
    "dry_run": {"type": "boolean", "default": False},
}


def define(**keys: object) -> Definition:
    return parse_definition({"name": "release", "jobs": {"gate": {"run": "approval"}}, **keys})


def test_input_gets_its_defaults_and_keeps_its_own_values() -> None:
    values, _ = define(inputs=INPUTS).prepare_start({"version": "1.4", "dry_run": True})

    assert values == {"version": "1.4", "replicas": 0, "dry_run": True}


@pytest.mark.parametrize(
    ("values", "fields"),
    [
        ({"verison": "1.4"}, {"version", "verison"}),
        ({"version": "1.4", "chanel": "beta"}, {"chanel"}),
        ({"version": 1.4, "replicas": "3"}, {"version", "replicas"}),
        ({"version": "x", "replicas": -1, "channel": "edge"}, {"version", "replicas", "channel"}),
        ({"version": None, "replicas": True, "dry_run": 0}, {"version", "replicas", "dry_run"}),
    ],
)
def test_input_that_does_not_fit_is_refused_by_name(values: dict[str, object], fields: set[str]) -> None:
    with pytest.raises(Invalid, match=r"takes version \(string\)") as raised:
        define(inputs=INPUTS).prepare_start(values)

    assert (raised.value.code, set(raised.value.fields)) == ("run.input", {f"input.{x}" for x in fields})


def test_only_a_definition_without_inputs_takes_anything() -> None:
    assert define().prepare_start({"a": 1}) == ({"a": 1}, None)
    with pytest.raises(Invalid, match="takes nothing"):
        define(inputs={}).prepare_start({"a": 1})


@pytest.mark.parametrize(
    ("key", "values", "requested", "expected"),
    [
        (None, {}, "mine", "mine"),
        ("deploy", {}, None, "deploy"),
        ({"input": "id"}, {"id": 0}, None, "release/0"),
        ({"input": "id"}, {"id": "ada"}, None, "release/ada"),
    ],
)
def test_key_comes_from_the_definition_or_the_request(
    key: object, values: dict[str, object], requested: str | None, expected: str
) -> None:
    assert define(key=key).prepare_start(values, requested)[1] == expected


@pytest.mark.parametrize("value", [None, "", True, 1.5, ["a"], "x" * 201])
def test_input_that_makes_no_key_is_refused(value: object) -> None:
    with pytest.raises(Invalid, match="key is made from the input 'id'"):
        define(key={"input": "id"}).prepare_start({"id": value})


def test_request_cannot_replace_the_definitions_key() -> None:
    with pytest.raises(Invalid, match="has its own key"):
        define(key="deploy").prepare_start({}, "other")


@pytest.mark.parametrize(
    ("keys", "path"),
    [
        ({"inputs": {"a": "text"}}, "inputs.a.type"),
        ({"inputs": {"a": {"type": "string", "$ref": "#"}}}, "inputs.a.$ref"),
        ({"inputs": {"a": {"type": "integer", "default": "1"}}}, "inputs.a"),
        ({"inputs": {"a": {"type": "string", "enum": [1]}}}, "inputs.a"),
        ({"inputs": {"a": {"type": "string", "minimum": 1}}}, "inputs.a"),
        ({"inputs": {"a": {"type": "string", "pattern": "(?!a)"}}}, "inputs.a"),
        ({"inputs": {"a": {"type": "integer", "default": 10**30}}}, "inputs.a"),
        ({"inputs": {"a": "string"}, "key": {"input": "b"}}, "key"),
        ({"inputs": INPUTS, "key": {"input": "channel"}}, "key"),
        ({"inputs": {"a": "string"}, "on": "target.created"}, "on.0"),
        ({"timeout": 5}, "timeout"),
    ],
)
def test_declaration_that_could_not_work_is_refused(keys: dict[str, Any], path: str) -> None:
    with pytest.raises(Invalid) as raised:
        define(**keys)

    assert list(raised.value.fields) == [path]


@pytest.mark.parametrize("inputs", [INPUTS, {}])
def test_declarations_survive_storage_and_options(inputs: dict[str, object]) -> None:
    definition = define(inputs=inputs, key={"input": "version"} if inputs else "a", timeout="2m")

    assert parse_definition(definition.with_config({}).as_json()) == definition
    assert definition.timeout_s == 120
