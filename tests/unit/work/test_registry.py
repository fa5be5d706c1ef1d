"""Payload validation."""

import json
from collections.abc import Callable

import pytest
from pydantic import Field

from runlane.core.errors import Invalid
from runlane.work.kinds import AnyKind
from runlane.work.payloads import Refs
from runlane.work.registry import require_kind, validate_payload
from runlane_sdk import InvalidInput, Payload, WorkKind
from runlane_sdk._values.codec import MAX_TASK_VALUE_BYTES
from runlane_sdk._values.validation import MAX_ERRORS
from runlane_sdk.kinds import split_defaults


class Letter(Payload):
    to: str
    copies: int = 1
    postage: float = 0.0
    pages: Refs = ("first",)


class Postcard(Payload):
    to: str


SEND = WorkKind(name="send_letter", payload=Letter)


@pytest.fixture(params=["built_in", "registered"])
def kind(request: pytest.FixtureRequest) -> AnyKind:
    """A kind that is validated by its class or by its JSON Schema."""
    return SEND if request.param == "built_in" else SEND.spec


def expect_invalid(action: Callable[[], object]) -> Invalid:
    with pytest.raises(Invalid) as caught:
        action()
    return caught.value


@pytest.mark.parametrize(
    "name", ["", "send_letters", "SEND_LETTER", "'; DROP TABLE work_items", "x" * 10_000]
)
def test_unknown_kind_is_rejected_with_a_short_message(kind: AnyKind, name: str) -> None:
    error = expect_invalid(lambda: require_kind({kind.name: kind}, name))

    assert error.code == "kind.unknown"
    assert len(error.detail) < 200


def test_payload_is_serialized_with_sorted_keys_and_no_defaults(kind: AnyKind) -> None:
    from_dict = validate_payload(kind, {"to": "Zoë", "copies": 2})
    model = validate_payload(kind, split_defaults(SEND.dump(Letter(copies=2, to="Zoë")))[0])

    assert from_dict == model
    assert from_dict == '{"copies":2,"to":"Zoë"}'
    assert SEND.parse(from_dict) == Letter(to="Zoë", copies=2)


def test_all_payload_errors_are_reported_together(kind: AnyKind) -> None:
    payload = {"copies": "2", "pages": ["first", "second page", 3], "weight": 20}

    error = expect_invalid(lambda: validate_payload(kind, payload))

    assert error.code == "work.payload"
    assert error.fields.keys() == {"to", "copies", "pages.1", "pages.2", "weight"}


def test_payload_error_report_is_bounded(kind: AnyKind) -> None:
    error = expect_invalid(lambda: validate_payload(kind, {f"{n}-{'x' * 1_000}": n for n in range(150)}))

    assert len(error.fields) == MAX_ERRORS
    assert len(json.dumps(error.fields)) < 50_000
    assert len(error.detail) < 1_500


def test_payload_size_limit_counts_bytes(kind: AnyKind) -> None:
    frame = len('{"to":""}')
    longest = "é" * ((MAX_TASK_VALUE_BYTES - frame) // 2)

    assert len(validate_payload(kind, {"to": longest}).encode()) <= MAX_TASK_VALUE_BYTES
    assert expect_invalid(lambda: validate_payload(kind, {"to": longest + "é"})).code == "work.payload"


def deep() -> object:
    value: object = []
    for _ in range(100_000):
        value = [value]
    return value


@pytest.mark.parametrize(
    "payload",
    [
        {"to": "a\x00b"},
        {"to": "\\\x00"},
        {"to": "\ud800"},
        {"to": "x", "postage": float("nan")},
        {"to": "x", "copies": 10**5_000},
        {"to": {"a", "b"}},
        {"to": b"bytes"},
        {1: "x", "to": "y"},
        {"to": deep()},
        ["to", "x"],
        None,
        Postcard(to="x"),
        Letter.model_construct(to=5),
    ],
    ids=[
        *("nul", "nul_behind_a_backslash", "half_a_surrogate", "nan", "endless_number", "set", "bytes"),
        *("number_as_key", "deep", "list", "none", "another_class", "unchecked_instance"),
    ],
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_unstorable_payload_is_rejected(kind: AnyKind, payload: object) -> None:
    error = expect_invalid(lambda: validate_payload(kind, payload))

    assert error.code == "work.payload"


def test_literal_nul_escape_sequence_is_accepted(kind: AnyKind) -> None:
    checked = validate_payload(kind, {"to": "\\u0000"})

    assert SEND.parse(checked) == Letter(to="\\u0000")


def test_outdated_stored_payload_is_rejected() -> None:
    with pytest.raises(InvalidInput) as raised:
        SEND.parse('{"street":"x"}')

    assert (raised.value.code, set(raised.value.fields)) == ("work.payload", {"to", "street"})


def test_registered_pattern_neither_backtracks_nor_quotes_the_value() -> None:
    class Name(Payload):
        name: str = Field(pattern=r"^(\p{L}+)+$")

    spec = WorkKind(name="name", payload=Name).spec

    assert validate_payload(spec, {"name": "Zoë"})
    assert "aaa" not in expect_invalid(lambda: validate_payload(spec, {"name": "a" * 99 + "!"})).detail
