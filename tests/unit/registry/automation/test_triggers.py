"""Parsing of the `on` section of a definition."""

import pytest

from runlane.bridge.events.catalog import LEAVES
from runlane.core.errors import Invalid
from runlane.registry.definitions.model import parse_definition
from runlane_sdk._engine.definitions.triggers import TRIGGER_EVENTS

JOBS = {"a": {"run": "noop"}}


def on(entry: object) -> object:
    return parse_definition({"name": "x", "on": entry, "jobs": JOBS}).as_json().get("on")


def test_trigger_events_are_catalog_events_about_targets() -> None:
    assert TRIGGER_EVENTS.keys() <= LEAVES.keys()
    assert all(not name.startswith(("job.", "worker.", "operator.")) for name in TRIGGER_EVENTS)


@pytest.mark.parametrize(
    ("entry", "normalized"),
    [
        ("target.created", ["target.created"]),
        (["request", "target.created", "target.created"], ["target.created"]),
        ("request", None),
        ("workflow.run.*", [{"types": ["workflow.run.completed", "workflow.run.failed"]}]),
        ({"types": "workflow.*", "min_severity": "low"},
         [{"types": ["workflow.run.failed"], "min_severity": "low"}]),
        ({"types": ["vulnerability.detected"], "min_severity": "high"},
         [{"types": ["vulnerability.detected"], "min_severity": "high"}]),
        ([{"types": ["workflow.run.completed"], "definitions": ["a", "b"], "scope": {"tags": "shop"}}],
         [{"types": ["workflow.run.completed"], "definitions": ["a", "b"], "scope": {"tags": ["shop"]}}]),
    ],
)  # fmt: skip
def test_trigger_is_normalized_to_a_stable_form(entry: object, normalized: object) -> None:
    assert on(entry) == normalized
    assert on(normalized or []) == normalized


@pytest.mark.parametrize(
    ("entry", "fields"),
    [
        ("job.completed", {"on.0.types"}),
        (["target.created", {"types": ["nothing"]}], {"on.1.types"}),
        ([7], {"on.0"}),
        ("vulnerability", {"on.0.types"}),
        ({"min_severity": "high"}, {"on.0.types"}),
        ({"types": ["asset.*", "target.created"], "tools": "x"}, {"on.0.tools"}),
        ({"types": ["target.created"], "min_severity": "high"}, {"on.0.types"}),
        (
            {"types": ["vulnerability.detected"], "min_severity": "grave", "tools": []},
            {"on.0.min_severity", "on.0.tools"},
        ),
        (
            {"types": ["asset.discovered"], "tools": [1], "scope": {"tags": ""}},
            {"on.0.tools.0", "on.0.scope.tags.0"},
        ),
        ({"types": ["request"], "tools": ["x"]}, {"on.0.tools"}),
        (["target.created"] * 21, {"on"}),
    ],
)
def test_validation_reports_every_invalid_trigger_field(entry: object, fields: set[str]) -> None:
    with pytest.raises(Invalid) as rejected:
        on(entry)

    assert rejected.value.code == "definition.invalid"
    assert rejected.value.fields.keys() == fields
