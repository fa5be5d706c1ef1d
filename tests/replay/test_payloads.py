"""Compatibility of Temporal payloads across versions: fields may only be added, and need a default."""

import json

import pytest
from temporalio.api.common.v1 import Payload

from activities.conversion import DATA_CONVERTER
from tests.replay.payload_types import BASELINE, build_sample, find_payload_types, required_fields

PAYLOAD_TYPES = find_payload_types()


def load(value: object, hint: type) -> object:
    """Decode a JSON value with the production data converter."""
    payload = Payload(metadata={"encoding": b"json/plain"}, data=json.dumps(value).encode())
    return DATA_CONVERTER.payload_converter.from_payload(payload, hint)


@pytest.mark.parametrize("name", PAYLOAD_TYPES)
def test_payload_loads_without_optional_fields(name: str) -> None:
    loaded = load(build_sample(PAYLOAD_TYPES[name]), PAYLOAD_TYPES[name])

    assert isinstance(loaded, PAYLOAD_TYPES[name])


@pytest.mark.parametrize("name", PAYLOAD_TYPES)
def test_unknown_payload_field_is_ignored(name: str) -> None:
    sample = build_sample(PAYLOAD_TYPES[name])
    assert isinstance(sample, dict)

    loaded = load({**sample, "of_a_later_version": {"deep": [1]}}, PAYLOAD_TYPES[name])

    assert isinstance(loaded, PAYLOAD_TYPES[name])
    assert not hasattr(loaded, "of_a_later_version")


def test_no_required_field_was_added_since_the_baseline() -> None:
    baseline: dict[str, list[str]] = json.loads(BASELINE.read_text())
    missing = sorted(baseline.keys() - PAYLOAD_TYPES.keys())
    assert not missing, f"{missing} were renamed, moved or removed. Update their keys in {BASELINE.name}."
    required = {name: set(required_fields(PAYLOAD_TYPES[name])) for name in baseline}

    assert {name: fields - set(baseline[name]) for name, fields in required.items()} == {
        name: set() for name in required
    }, "New payload fields must have a default."
