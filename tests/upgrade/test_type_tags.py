"""The conversion of the values that the versions up to 0.3.0 stored with type tags."""

import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from runpy import run_path
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel

from runlane.core.errors import Invalid
from runlane.work.enqueue import _has_same_arguments
from runlane.work.model import build_item
from runlane.work.registry import validate_payload
from runlane_sdk import task
from runlane_sdk._values.codec import to_plain
from runlane_sdk._values.snapshots import attach_snapshot
from runlane_sdk._values.untyped import (
    TYPE_KEY,
    as_plain_json,
    dump_untyped,
    identify_argument,
    restore_untyped,
    wrap,
)
from tests.support.paths import ROOT

MIGRATION = run_path(str(next(ROOT.glob("migrations/versions/*_convert_type_tags.py"))))
convert_value = MIGRATION["convert_value"]
convert_call = MIGRATION["convert_call"]


def add_tags(value):
    """Return a value as 0.3.0 stored it."""
    if isinstance(value, list):
        return [add_tags(each) for each in value]
    if isinstance(value, dict):
        if TYPE_KEY in value or not all(isinstance(key, str) for key in value):
            return {TYPE_KEY: "dict", "value": [add_tags(list(pair)) for pair in value.items()]}
        return {key: add_tags(each) for key, each in value.items()}
    if isinstance(value, set | frozenset):
        return {TYPE_KEY: type(value).__name__, "value": add_tags(sorted(value, key=repr))}
    if isinstance(value, bytes | date | Decimal | time | timedelta | UUID):
        return {TYPE_KEY: type(value).__name__, "value": to_plain(value)}
    return value


SCALARS = st.one_of(
    *(st.none(), st.booleans(), st.integers(-(2**63), 2**63 - 1), st.binary(max_size=4), st.uuids()),
    *(st.dates(), st.times(), st.datetimes(timezones=st.sampled_from([None, UTC]))),
    st.timedeltas(timedelta(days=-999), timedelta(days=999)),
    st.decimals(allow_nan=False, allow_infinity=False),
    st.floats(-1e9, 1e9),
    st.sampled_from(["", "a", "$", "value", "snapshot", TYPE_KEY]),
)
VALUES = st.recursive(
    SCALARS,
    lambda members: st.one_of(
        st.lists(members, max_size=3),
        st.sets(SCALARS, max_size=3),
        st.frozensets(SCALARS, max_size=3),
        st.dictionaries(SCALARS, members, max_size=3),
    ),
    max_leaves=8,
)


@given(VALUES)
def test_converted_value_is_the_same_value(value):
    converted = convert_value(add_tags(value))

    assert restore_untyped(converted) == value
    assert type(restore_untyped(converted)) is type(value)
    assert as_plain_json(converted) == as_plain_json(dump_untyped(value))
    assert convert_value(converted) == converted


@given(SCALARS)
def test_converted_argument_has_the_same_limit_key(value):
    assert identify_argument(convert_value(add_tags(value)), []) == add_tags(value)


def test_value_beside_a_snapshot_or_a_wrapper_is_converted():
    tagged = add_tags(Decimal(1))

    assert convert_value(attach_snapshot(tagged, "[]")) == attach_snapshot(convert_value(tagged), "[]")
    assert restore_untyped(convert_value({"all": [tagged, dump_untyped({2})]})) == {"all": [1, {2}]}


@pytest.mark.parametrize("stored", [wrap(add_tags(Decimal(1))), {TYPE_KEY: "date"}, {TYPE_KEY: "other"}])
def test_data_that_only_looks_tagged_is_left_alone(stored):
    assert convert_value(stored) == stored


class Basket(BaseModel):
    items: frozenset[int] | None = None


@task
def bill(amount, lines: list[int], basket: Basket, notes: dict, day=date(2030, 1, 1)) -> None: ...


SPEC = bill.kind.spec
STORED = {
    "amount": add_tags(Decimal("1.50")),
    "lines": [2, 1],
    "basket": {"items": [8, 1, 10]},
    "notes": add_tags(Decimal(7)),
    "day": add_tags(date(2030, 1, 1)),
}


@pytest.mark.parametrize(
    ("changes", "is_same"),
    [
        ({}, True),
        ({"amount": Decimal("1.51")}, False),
        ({"lines": [1, 2]}, False),
        ({"basket": Basket(items=frozenset({1, 8}))}, False),
        ({"day": datetime(2030, 1, 2, tzinfo=UTC)}, False),
    ],
)
def test_repeated_call_is_compared_by_value(changes, is_same):
    changed, digest = convert_call(SPEC.name, STORED, ["day"], [SPEC.payload_schema])
    arguments = {"amount": Decimal("1.50"), "lines": [2, 1], "basket": Basket(items=frozenset({1, 8, 10}))}
    payload = bill.kind.dump(bill.kind.payload(**arguments | changes, notes=STORED["notes"]))

    item = build_item(SPEC, validate_payload(SPEC, payload))

    assert changed.keys() == {"amount", "day"}
    assert _has_same_arguments(item, {"arguments_hash": digest}) is is_same


@task
def pack(pair: tuple[set[int], int], document: dict | None, sizes) -> None: ...


def test_sets_in_tuples_large_floats_and_optional_data_keep_their_meaning():
    spec = pack.kind.spec
    document = add_tags(date(2040, 1, 1))
    stored = {"pair": [[8, 1, 10], 5], "document": document, "sizes": [10**22, 2**62, add_tags(Decimal(1))]}
    sizes = [1e22, 2**62, Decimal(1)]

    changed, digest = convert_call(
        spec.name, MIGRATION["parse"](json.dumps(stored)), [], [spec.payload_schema]
    )

    assert changed.keys() == {"sizes"}
    assert repr(restore_untyped(changed["sizes"])) == repr(sizes)
    payload = pack.kind.dump(pack.kind.payload(pair=({8, 1, 10}, 5), document=document, sizes=sizes))
    assert _has_same_arguments(build_item(spec, validate_payload(spec, payload)), {"arguments_hash": digest})


def test_call_that_is_spelt_as_today_keeps_its_exact_digest():
    stored = STORED | {"amount": dump_untyped(Decimal(1)), "basket": {"items": [1, 10, 8]}, "day": "today"}

    assert convert_call(SPEC.name, stored, [], [SPEC.payload_schema]) == ({}, None)


def test_call_of_an_old_sdk_is_refused_unless_its_tags_are_annotated_data():
    with pytest.raises(Invalid) as raised:
        validate_payload(SPEC, STORED)

    assert raised.value.fields.keys() == {"amount", "day"}
    assert "upgrade that SDK" in raised.value.fields["amount"]
    assert json.loads(validate_payload(SPEC, STORED | {"amount": 1, "day": 2}))["notes"] == STORED["notes"]


@task
def add_up(*amounts) -> None: ...


@pytest.mark.parametrize(("last", "is_same"), [(7, True), (8, False)])
def test_variable_arguments_are_converted_one_by_one(last, is_same):
    spec = add_up.kind.spec
    amounts = [Decimal("1.50"), date(2030, 1, 1), 7]

    changed, digest = convert_call(spec.name, {"amounts": add_tags(amounts)}, [], [spec.payload_schema])

    assert list(map(restore_untyped, changed["amounts"])) == amounts
    payload = add_up.kind.dump(add_up.kind.payload(amounts=(*amounts[:2], last)))
    item = build_item(spec, validate_payload(spec, payload))
    assert _has_same_arguments(item, {"arguments_hash": digest}) is is_same
