"""The generated event schemas and the detection of breaking changes."""

import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from uuid import UUID

import pytest
from pydantic import JsonValue, create_model

from runlane.bridge.events import LEAVES, Actor, BusEvent, Lane, envelope
from runlane.bridge.events.catalog import EVENT_CATALOG
from runlane.bridge.events.leaf import Leaf
from runlane.bridge.events.payloads import base, scanning
from runlane.bridge.events.payloads.administration import NetworkPayload
from runlane.bridge.events.schemas import ATTRIBUTES, OPTIONAL_ATTRIBUTES, asyncapi_document, event_schemas
from runlane.bridge.events.wire import to_fields
from tests.contracts.freeze import EVENT_SCHEMAS
from tests.support.event_compatibility import breaking_changes, get_shapes
from tests.support.paths import ROOT

WORKSPACE = UUID("01a22ba7-d81b-770c-84aa-4d540b75ff15")


def refs_in(node: JsonValue) -> Iterator[str]:
    if isinstance(node, dict):
        for name, value in node.items():
            if name == "$ref" and isinstance(value, str):
                yield value
            else:
                yield from refs_in(value)
    elif isinstance(node, list):
        for item in node:
            yield from refs_in(item)


def resolve_ref(document: JsonValue, ref: str) -> JsonValue:
    node = document
    for word in ref.removeprefix("#/").split("/"):
        assert isinstance(node, dict), ref
        node = node[word]
    return node


@pytest.mark.parametrize("text", [event_schemas(), asyncapi_document()], ids=["schemas", "asyncapi"])
def test_every_reference_resolves(text: str) -> None:
    document = json.loads(text)
    refs = set(refs_in(document))

    assert len(refs) >= len({leaf.payload for leaf in LEAVES.values()})
    assert [ref for ref in refs if not resolve_ref(document, ref)] == []


def test_schema_pairs_each_type_with_its_payload() -> None:
    document = json.loads(event_schemas())
    cases = {case["properties"]["type"]["const"]: case["properties"]["data"] for case in document["oneOf"]}

    assert cases.keys() == LEAVES.keys()
    assert cases["job.created"] == {"$ref": "#/$defs/JobCreated"}
    created = document["$defs"]["JobCreated"]
    assert "additionalProperties" not in created
    assert set(created["required"]) == set(scanning.JobCreated.model_fields)


def test_asyncapi_document_has_the_required_structure() -> None:
    document = json.loads(asyncapi_document())

    assert document["asyncapi"] == "3.0.0"
    assert {"title", "version"} <= document["info"].keys()
    assert document["channels"]["bus"]["address"] == "oasm:events"
    assert document["channels"]["deadLetters"]["address"] == "oasm:events:dlq:{workspaceId}"
    assert document["channels"]["deadLetters"]["parameters"].keys() == {"workspaceId"}
    assert document["components"]["messages"].keys() == LEAVES.keys()
    assert document["operations"].keys() == {"publish", *(f"lane.{lane}" for lane in Lane)}
    for operation in document["operations"].values():
        assert operation["action"] in {"send", "receive"}
        assert operation["channel"] == {"$ref": "#/channels/bus"}
        assert operation["messages"]
        assert all(item["$ref"].startswith("#/channels/bus/messages/") for item in operation["messages"])


def test_entry_fields_match_the_documented_attributes() -> None:
    event = envelope(
        EVENT_CATALOG.network.created,
        NetworkPayload(action="network.create", resource_id=WORKSPACE, value=None, jobs=None, reason=None),
        workspace_id=WORKSPACE,
        subject=f"network/{WORKSPACE}",
        cause="run",
        actor=Actor("x", "api_key"),
    )
    fields = to_fields(BusEvent(event, 1, datetime(2026, 12, 1, tzinfo=UTC)))

    assert fields.keys() - {"data"} <= ATTRIBUTES.keys()
    assert ATTRIBUTES.keys() - OPTIONAL_ATTRIBUTES <= fields.keys()


def with_fields(leaf: Leaf[base.Payload], **fields: object) -> Leaf[base.Payload]:
    """Return a copy of the leaf whose payload has the given fields."""
    model = create_model("Like", __base__=base.Payload, **fields)  # type: ignore[call-overload]
    return replace(leaf, payload=model)


LEAF = LEAVES["job.result.cleaned"]
BEFORE = get_shapes([with_fields(LEAF, ref=(str, ...), size=(int | None, None))])


@pytest.mark.parametrize(
    ("fields", "broken"),
    [
        ({"ref": (str, ...), "size": (int | None, None)}, []),
        ({"ref": (str, ...), "size": (int | None, None), "more": (str | None, None)}, []),
        ({"ref": (str, ...)}, ["job.result.cleaned: size was removed"]),
        ({"ref": (int, ...), "size": (int | None, None)}, ["job.result.cleaned: ref changed type"]),
        ({"ref": (str, ...), "size": (int, None)}, ["job.result.cleaned: size changed type"]),
        ({"ref": (str, ...), "size": (int | None, ...)}, ["job.result.cleaned: size became required"]),
        (
            {"ref": (str, ...), "size": (int | None, None), "more": (str, ...)},
            ["job.result.cleaned: more is new and required"],
        ),
    ],
    ids=["same", "optional", "removed", "retyped", "narrowed", "required", "new"],
)
def test_only_incompatible_field_changes_are_reported(fields: dict[str, object], broken: list[str]) -> None:
    assert breaking_changes(BEFORE, get_shapes([with_fields(LEAF, **fields)])) == broken


def test_removing_an_event_is_breaking_but_adding_one_is_not() -> None:
    everything = get_shapes(LEAVES.values())
    fewer = {name: fields for name, fields in everything.items() if name != "job.created"}

    assert breaking_changes(everything, fewer) == ["job.created was removed"]
    assert breaking_changes(fewer, everything) == []


def test_payloads_are_compatible_with_the_latest_release() -> None:
    broken = breaking_changes(json.loads(EVENT_SCHEMAS.read_text()), get_shapes(LEAVES.values()))

    assert broken == [], "Make the change compatible or increase EVENT_SCHEMA_VERSION."


@pytest.mark.parametrize(
    ("name", "text"),
    [("events.schema.json", event_schemas()), ("asyncapi.json", asyncapi_document())],
    ids=["schemas", "asyncapi"],
)
def test_generated_schemas_are_up_to_date(name: str, text: str) -> None:
    assert (ROOT / "docs/generated" / name).read_text() == text
