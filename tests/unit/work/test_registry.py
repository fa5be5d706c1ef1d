"""Registration of kinds and handlers, and payload validation."""

import json
from collections.abc import Callable
from functools import partial
from typing import cast

import pytest

from runlane.core.errors import Invalid
from runlane.core.validation import MAX_ERRORS
from runlane.work import HandlerContext, KindRegistry, Payload, Refs, WorkHandler, WorkKind, handler
from runlane.work.handlers import HandlerFunction
from runlane.work.kinds import BUILT_IN_KINDS, RENDER_DOC
from runlane.work.payloads import Document
from runlane.work.registry import MAX_PAYLOAD_BYTES


class Letter(Payload):
    to: str
    copies: int = 1
    postage: float = 0.0
    pages: Refs = ("first",)


class Postcard(Payload):
    to: str


SEND = WorkKind(name="send_letter", payload=Letter)


@handler(SEND)
async def send(context: HandlerContext[Letter]) -> None:
    context.use(letters=context.item.payload.copies)


@handler(SEND)
async def send_otherwise(context: HandlerContext[Letter]) -> None:
    context.use(letters=0)


@pytest.fixture
def registry() -> KindRegistry:
    """Return a registry with one custom kind and its handler."""
    registry = KindRegistry()
    registry.declare(SEND)
    registry.add(send)
    return registry


def expect_invalid(action: Callable[[], object]) -> Invalid:
    with pytest.raises(Invalid) as caught:
        action()
    return caught.value


def test_built_in_kinds_have_no_handlers() -> None:
    registry = KindRegistry()

    assert {kind.name for kind in registry.kinds} == {kind.name for kind in BUILT_IN_KINDS}
    for kind in BUILT_IN_KINDS:
        assert expect_invalid(partial(registry.check, kind.name, {})).code == "kind.no_handler"


def test_handler_can_be_added_for_a_built_in_kind() -> None:
    @handler(RENDER_DOC)
    async def render(context: HandlerContext[Document]) -> None:
        context.progress(context.item.payload.doc_id)

    registry = KindRegistry()
    registry.add(render)

    assert registry.handler("render_doc") is render
    assert registry.check("render_doc", {"doc_id": "doc:1"}).kind is RENDER_DOC


@pytest.mark.parametrize(
    "name", ["", "send_letters", "SEND_LETTER", "'; DROP TABLE work_items", "x" * 10_000]
)
def test_unknown_kind_is_rejected_with_a_short_message(registry: KindRegistry, name: str) -> None:
    error = expect_invalid(lambda: registry.check(name, {}))

    assert error.code == "kind.unknown"
    assert len(error.detail) < 200


def test_duplicate_kind_name_is_rejected(registry: KindRegistry) -> None:
    other = WorkKind(name="send_letter", payload=Postcard)

    assert expect_invalid(lambda: registry.declare(other)).code == "kind.duplicate"
    assert (
        expect_invalid(lambda: registry.declare(WorkKind(name="render_doc", payload=Postcard))).code
        == "kind.duplicate"
    )
    assert registry.kind("send_letter") is SEND


def test_duplicate_handler_error_names_both_functions(registry: KindRegistry) -> None:
    error = expect_invalid(lambda: registry.add(send_otherwise))

    assert error.code == "kind.duplicate_handler"
    assert ".send " in error.detail
    assert error.detail.endswith(".send_otherwise")
    assert registry.handler("send_letter") is send


def test_handler_of_an_undeclared_kind_is_rejected() -> None:
    assert expect_invalid(lambda: KindRegistry().add(send)).code == "kind.unknown"


def test_handler_of_a_different_kind_with_the_same_name_is_rejected(registry: KindRegistry) -> None:
    async def run(context: HandlerContext[Postcard]) -> None:
        context.progress(context.item.payload.to)

    other = WorkHandler(WorkKind(name="send_letter", payload=Postcard), run)

    assert expect_invalid(lambda: registry.add(other)).code == "kind.duplicate"


def test_handler_must_be_async_with_one_argument() -> None:
    def plain(_context: HandlerContext[Letter]) -> None: ...

    async def of_two(_context: HandlerContext[Letter], _more: str) -> None: ...

    async def of_none() -> None: ...

    for run in (plain, of_two, of_none, 7):
        assert (
            expect_invalid(partial(handler(SEND), cast("HandlerFunction[Letter]", run))).code
            == "kind.handler"
        )


def test_payload_is_serialized_with_sorted_keys_and_no_defaults(registry: KindRegistry) -> None:
    from_dict = registry.check("send_letter", {"to": "Zoë", "copies": 2})
    model = registry.check("send_letter", Letter(copies=2, to="Zoë"))

    assert from_dict == model
    assert from_dict.payload == '{"copies":2,"to":"Zoë"}'
    assert registry.parse_payload("send_letter", from_dict.payload) == Letter(to="Zoë", copies=2)


def test_all_payload_errors_are_reported_together(registry: KindRegistry) -> None:
    payload = {"copies": "2", "pages": ["first", "second page", 3], "weight": 20}

    error = expect_invalid(lambda: registry.check("send_letter", payload))

    assert error.code == "work.payload"
    assert error.fields.keys() == {"to", "copies", "pages.1", "pages.2", "weight"}


def test_payload_error_report_is_bounded(registry: KindRegistry) -> None:
    error = expect_invalid(
        lambda: registry.check("send_letter", {f"{n}-{'x' * 1_000}": n for n in range(150)})
    )

    assert len(error.fields) == MAX_ERRORS
    assert len(json.dumps(error.fields)) < 50_000
    assert len(error.detail) < 1_500


def test_payload_size_limit_counts_bytes(registry: KindRegistry) -> None:
    frame = len('{"to":""}')
    longest = "é" * ((MAX_PAYLOAD_BYTES - frame) // 2)

    assert len(registry.check("send_letter", {"to": longest}).payload.encode()) <= MAX_PAYLOAD_BYTES
    assert expect_invalid(lambda: registry.check("send_letter", {"to": longest + "é"})).code == "work.payload"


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
def test_unstorable_payload_is_rejected(registry: KindRegistry, payload: object) -> None:
    error = expect_invalid(lambda: registry.check("send_letter", payload))  # type: ignore[arg-type]  # hostile

    assert error.code == "work.payload"


def test_literal_nul_escape_sequence_is_accepted(registry: KindRegistry) -> None:
    checked = registry.check("send_letter", {"to": "\\u0000"})

    assert registry.parse_payload("send_letter", checked.payload) == Letter(to="\\u0000")


def test_outdated_stored_payload_is_rejected(registry: KindRegistry) -> None:
    assert expect_invalid(lambda: registry.parse_payload("send_letter", '{"street":"x"}')).fields.keys() == {
        "to",
        "street",
    }
    assert expect_invalid(lambda: registry.parse_payload("send_letter", "{")).code == "work.payload"
