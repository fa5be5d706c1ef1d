"""Checking a value looks at each part a bounded number of times."""

import json
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from runlane.registry.compatibility.step_fit import declare
from runlane.work.declared_types import Reader
from runlane_sdk._values.json_schemas import list_schema_errors
from tests.support.registry.rule_workflows import Policy, nest

LEVELS = 40
"""If each level multiplied the work, no test here would end."""
TAGGED = Policy.model_json_schema()


def _without_tags(keyword: str) -> Any:
    return json.loads(json.dumps(TAGGED).replace('"discriminator"', '"x"').replace('"oneOf"', f'"{keyword}"'))


SCHEMAS = {"tagged": TAGGED, "oneOf": _without_tags("oneOf"), "anyOf": _without_tags("anyOf")}


@pytest.mark.parametrize("name", SCHEMAS)
def test_deep_rule_is_accepted_and_its_one_wrong_leaf_is_found(name: str) -> None:
    assert list_schema_errors(SCHEMAS[name], nest(LEVELS), "input") == {}
    assert len(list_schema_errors(SCHEMAS[name], nest(LEVELS, "one"), "input")) == 1


@pytest.mark.parametrize("name", SCHEMAS)
@pytest.mark.parametrize(
    "rule", [{}, [], "xor", {"type": "nor"}, {"type": ["xor"]}, {"value": 1}, nest(4)["rule"]]
)
def test_verdict_is_that_of_the_standard(name: str, rule: object) -> None:
    value = {"rule": {"type": "or", "left": rule, "right": rule}}

    errors = list_schema_errors(SCHEMAS[name], value, "input")

    assert (not errors) == Draft202012Validator(SCHEMAS[name]).is_valid(value)


def test_equal_parts_are_each_reported_at_their_own_path() -> None:
    schema = {"items": {"$ref": "#/$defs/name"}, "$defs": {"name": {"type": "string"}}}

    assert list(list_schema_errors(schema, [1, "a", 1], "input")) == ["input.0", "input.2"]


def test_references_that_branch_do_not_multiply_the_work() -> None:
    models: dict[str, object] = {str(n): {"allOf": [{"$ref": f"#/$defs/{n + 1}"}] * 2} for n in range(LEVELS)}
    schema = {"$ref": "#/$defs/0", "$defs": models | {str(LEVELS): {"type": "integer"}}}

    assert list_schema_errors(schema, 1, "input") == {}
    assert list_schema_errors(schema, "one", "input") == {"input": "Input should match type: integer"}


def test_deep_rule_is_read_with_a_changed_model() -> None:
    changed = json.loads(json.dumps(TAGGED))
    changed["$defs"]["Leaf"]["properties"]["note"] = {"type": "string", "default": ""}

    for written in (None, declare(TAGGED)):
        assert Reader().read(nest(LEVELS), written, declare(changed), "input") == nest(LEVELS)


@pytest.mark.parametrize("extra", [False, {"type": "string"}])
def test_names_are_matched_without_backtracking(extra: object) -> None:
    schema = {"patternProperties": {"^([a-z]+-?)+$": {}}, "additionalProperties": extra}
    schema["unevaluatedProperties"] = False
    other = "a" * 100 + "_"

    assert list_schema_errors(schema, {"a-b": 1}, "it") == {}
    assert list(list_schema_errors(schema, {"a-b": 1, other: 1}, "it")) == [f"it.{other}"]


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        ({"format": "date"}, "2030-02-28", "2030-02-30"),
        ({"format": "date-time"}, "2030-02-28T10:00:00Z", "2030-02-28T25:00:00Z"),
        ({"format": "duration"}, "P1DT2H", "soon"),
        ({"format": "time"}, "10:00:00", "25:00:00"),
        ({"format": "uri"}, "ftp://a.test/", "a.test"),
        ({"format": "uuid"}, "00000000-0000-7000-8000-000000000000", "7"),
        ({"format": "uuid"}, None, ""),
        ({"x-schemes": ["http", "https"]}, " HTTPS://a.test/", "ftp://a.test/"),
        ({"x-schemes": ["https"]}, None, ""),
        ({"properties": {"a": {}}, "unevaluatedProperties": False}, {"a": 1}, {"b": 1}),
    ],
)
def test_rule_refuses_only_what_breaks_it(schema: dict[str, object], valid: object, invalid: object) -> None:
    assert [len(list_schema_errors(schema, each, "it")) for each in (valid, invalid)] == [0, 1]


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"multipleOf": 0.1}, 0.3),
        ({"pattern": "^(?!x)"}, "a"),
        ({"patternProperties": {"^(?!x)": {}}, "additionalProperties": False}, {"a": 1}),
        ({"format": "shoe-size"}, "a"),
    ],
)
def test_valid_value_passes_a_rule_that_is_left_to_the_handler(
    schema: dict[str, object], value: object
) -> None:
    assert list_schema_errors(schema, value, "it") == {}


@pytest.mark.parametrize("reference", ["#/$defs/missing", "#"])
def test_reference_that_leads_nowhere_is_an_error_of_the_definition(reference: str) -> None:
    assert "leads nowhere" in list_schema_errors({"$ref": reference}, 1, "it")["it"]
