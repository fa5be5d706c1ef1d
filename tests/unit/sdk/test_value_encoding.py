"""The JSON form of values, and the checks that it restores them. `test_values.py` tests whole runs."""

import math
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import PurePosixPath
from types import MappingProxyType
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AfterValidator,
    AnyUrl,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    PrivateAttr,
    RootModel,
    SecretStr,
    StringConstraints,
    field_serializer,
    field_validator,
)

from runlane_sdk import InvalidInput
from runlane_sdk._values import codec, values
from runlane_sdk._values.codec import MAX_VALUE_BYTES, Codec, to_json
from runlane_sdk._values.json_limits import MAX_DEPTH
from runlane_sdk._values.round_trip import (
    as_stored,
    drop_derived,
    list_parts,
    require_unchanged,
    require_unmasked,
    sort_sets,
)
from runlane_sdk._values.snapshots import take_snapshot
from runlane_sdk._values.untyped import (
    Untyped,
    as_plain_json,
    identify_argument,
    is_json_type,
    list_members,
    restore_untyped,
    wrap,
)
from runlane_sdk._values.values import (
    ValueType,
    WrongType,
    dump_fields,
    dump_plain,
    dump_undeclared,
    read_iterators,
    without_serializers,
)

TAG = "__runlane_type__"


class Color(Enum):
    RED = 1


class Point(NamedTuple):
    x: int


class Line(BaseModel):
    item_name: str = Field(alias="itemName")
    price: Decimal = Decimal(0)


class Blob(BaseModel):
    data: bytes


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    hidden: int = Field(default=0, exclude=True)
    _visits: int = PrivateAttr(0)


class Doubled(BaseModel):
    count: int

    @field_validator("count")
    @classmethod
    def double(cls, count: int) -> int:
        return 2 * count


class Printed(BaseModel):
    """It writes a format that it cannot read."""

    day: date

    @field_serializer("day")
    def print_day(self, day: date) -> str:
        return day.strftime("%d %B")


class Renamed(BaseModel):
    count: int = Field(serialization_alias="total")


class Positive(BaseModel):
    """Its validator would refuse its default."""

    user_name: str = Field(alias="userName")
    count: int = Field(default=0, gt=0)
    tags: frozenset[int] = frozenset()


class Frozen(BaseModel, frozen=True):
    item_name: str = Field(alias="itemName")
    extra: Json[Any]

    def __hash__(self) -> int:
        return hash(self.item_name)


class Tags(RootModel[set[int]]):
    pass


@dataclass
class Square:
    side: int
    area: int = field(init=False)

    def __post_init__(self) -> None:
        self.area = self.side**2


class Opaque:
    pass


class Array:
    """Compares by element, as NumPy's arrays do."""

    __hash__ = None  # type: ignore[assignment]

    def __init__(self, is_equal: bool) -> None:
        self._is_equal = is_equal

    def __eq__(self, other: object) -> Any:
        return self

    def all(self, *, axis: None) -> bool:
        return self._is_equal


def tagged(name: str, value: object) -> dict[str, object]:
    return {TAG: name, "value": value}


def nest(depth: int, wrap: Callable[[object], object]) -> object:
    value: object = 1
    for _ in range(depth):
        value = wrap(value)
    return value


def catch(call: Callable[..., object], *arguments: object) -> InvalidInput:
    with pytest.raises(InvalidInput) as raised:
        call(*arguments)
    return raised.value


def test_json_is_compact_and_keeps_its_characters() -> None:
    value = {"é": [b"\xff", PurePosixPath("/a"), Line(itemName="b")]}

    assert to_json(value, "result") == '{"é":["_w==","/a",{"itemName":"b","price":"0"}]}'


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (math.nan, "Out of range"),
        (Opaque(), "Opaque is not plain data. Pass an ID"),
        ("é" * 4, "has 10 bytes as JSON, and the limit is 9"),
    ],
)
def test_value_without_json_is_refused(value: object, problem: str) -> None:
    assert to_json("é" * 4, "event", 10)
    with pytest.raises(InvalidInput, match=f"^The event .*{problem}") as raised:
        to_json(value, "event", 9)
    assert raised.value.code == "work.event"


def test_codec_writes_aliases_and_refuses_other_types_and_large_values(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert Codec[Line](Line).encode(Line(itemName="b")) == '{"itemName":"b","price":"0"}'
    assert Codec[bytes](bytes).decode('"_w=="') == b"\xff"
    with pytest.raises(ValueError, match="Expected `int`"):
        Codec[Any](int).encode("a")
    monkeypatch.setattr(codec, "MAX_TRANSFER_BYTES", 3)
    assert Codec[int](int).encode(100) == "100"
    with pytest.raises(ValueError, match="It has 4 bytes as JSON; the limit is 3"):
        Codec[int](int).encode(1000)


def test_codec_forbids_other_fields_only_on_request() -> None:
    given = {"itemName": "b", "other": 1}

    assert Codec[Line](Line).convert(given) == Line(itemName="b")
    with pytest.raises(ValueError, match="Extra inputs"):
        Codec[Line](Line).convert(given, forbid_extra=True)


def test_codec_lists_the_classes_that_its_type_mentions() -> None:
    class Settings(BaseModel):
        default: Color
        metadata: Square
        serialization: dict[str, Any] = {"cls": Opaque}

    assert Codec[Any](list[Settings | Point]).classes == {Settings, Color, Square, Point}


@pytest.mark.parametrize(
    ("annotation", "has_validators"),
    [
        (Doubled, True),
        (Square, True),
        (Annotated[int, AfterValidator(lambda value, info: value)], True),
        (Annotated[int, AfterValidator(partial(abs))], True),
        (Annotated[str, StringConstraints(to_lower=True)], True),
        (Annotated[Any, Field(gt=0)], False),
        *((each, False) for each in (Line, Printed, Untyped, AnyUrl, deque[int], OrderedDict[str, int])),
    ],
)
def test_codec_knows_whether_decoding_runs_a_users_code(annotation: object, has_validators: bool) -> None:
    assert Codec[Any](annotation).has_validators is has_validators


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        ({"a": [1, None]}, {"a": [1, None]}),
        ({"a": Decimal("1.50")}, {"a": "1.50"}),
        ([b"\xff"], ["_w=="]),
        ({9, 10}, [10, 9]),
        (frozenset({date(2027, 1, 1)}), ["2027-01-01"]),
        ({Decimal(1): {2}}, {"1": [2]}),
        ({TAG: "date"}, {TAG: "date"}),
    ],
)
def test_value_without_annotation_has_a_snapshot(value: object, plain: object) -> None:
    stored = ValueType(Untyped).dump(value, "payload")

    assert stored == value or stored.keys() == {TAG, "value", "snapshot"}
    assert as_plain_json(stored) == plain
    assert take_snapshot(restore_untyped(stored)) == take_snapshot(value)


def test_members_of_a_wrapped_set_keep_their_types() -> None:
    stored = ValueType(Untyped).dump({Decimal(9), Decimal(10), "a"}, "result")

    assert [restore_untyped(each) for each in list_members(stored) or ()] == ["a", Decimal(10), Decimal(9)]


def test_limit_key_of_an_argument_never_changes() -> None:
    day = tagged("date", "2027-01-01")
    stored = ValueType(Untyped).dump({"day": date(2027, 1, 1), "shop": "a"}, "payload")

    assert identify_argument(stored, ["day"]) == day
    assert identify_argument(stored, ["shop"]) == "a"


def test_wrappers_are_read_only_from_json() -> None:
    wrapper = ValueType(Untyped).dump({1}, "result")

    assert Codec[Any](Untyped).convert(wrapper) == wrapper


@pytest.mark.parametrize("read", [as_plain_json, restore_untyped])
def test_value_of_an_old_sdk_is_refused_and_not_taken_for_a_dict(read: Callable[[Any], Any]) -> None:
    with pytest.raises(ValueError, match="upgrade that SDK"):
        read({"prices": [tagged("Decimal", "1.50")]})


@pytest.mark.parametrize(
    ("stored", "members"),
    [
        ([1], [1]),
        (ValueType(Untyped).dump({1}, "result"), [1]),
        (ValueType(Untyped).dump(frozenset({1}), "result"), [1]),
        (ValueType(Untyped).dump({1: 2}, "result"), None),
    ],
)
def test_only_lists_and_sets_have_members(stored: object, members: object) -> None:
    assert list_members(stored) == members


def test_json_types_are_recognized() -> None:
    assert all(map(is_json_type, (None, dict, dict[str, list[int | None]], Any)))
    assert not any(map(is_json_type, (dict[int, str], dict[str, date], list[date], set[int], int | date)))


def test_database_reorders_keys_and_drops_the_sign_of_zero() -> None:
    assert (
        as_stored('{"é": -0.0, "bb": 1.5, "c": 1, "a": 2}') == '{"a": 2, "c": 1, "bb": 1.5, "\\u00e9": 0.0}'
    )
    assert as_stored('{"\\ud800": 1}') == '{"\\ud800": 1}'


REPEATED_HOUR = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)


@pytest.mark.parametrize(
    ("sent", "received"),
    [
        ((1, 2), [1, 2]),
        (MappingProxyType({"a": 1}), {"a": 1}),
        ({"b": 1, "a": 2}, {"a": 2, "b": 1}),
        (float("nan"), float("nan")),
        (REPEATED_HOUR, datetime.fromisoformat(REPEATED_HOUR.isoformat())),
        (iter([1]), [1]),
        (Opaque(), Opaque()),
        (Array(True), Array(True)),
    ],
)
def test_harmless_differences_are_accepted(sent: object, received: object) -> None:
    require_unchanged(sent, received, "result")


def build_visited(visits: int) -> Open:
    model = Open()
    model._visits = visits
    return model


@pytest.mark.parametrize(
    ("sent", "received", "path", "problem"),
    [
        ({"a": [1, 2]}, {"a": [1, 3]}, ".a.1", "Its value would change. Check its aliases"),
        ([Decimal(1), None], ["1", None], ".0", "Its type would change from Decimal to str. Annotate its"),
        (deque([1]), [1], "", "Its type would change from deque to list."),
        ((1,), deque([1]), "", "Its type would change from tuple to deque."),
        (Square(1), {"side": 1, "area": 1}, "", "Its type would change from Square to dict."),
        ([1], 1, "", "Its type would change from list to int."),
        ({1: 2}, {"1": 2}, "", "Its keys or length would change."),
        (OrderedDict(b=1, a=2), OrderedDict(a=2, b=1), "", "Its keys would be reordered."),
        (SecretStr("a"), SecretStr("*"), "", "A secret would arrive masked."),
        (math.nan, 1.0, "", "Its value would change."),
        (math.nan, None, "", "Its type would change from float to NoneType."),
        (REPEATED_HOUR, REPEATED_HOUR + timedelta(days=1), "", "Its value would change."),
        (REPEATED_HOUR, "2026", "", "Its type would change from datetime to str."),
        (Opaque(), "text", "", "Its type would change from Opaque to str."),
        (Array(False), Array(False), "", "Its value would change."),
        (Line(itemName="a"), Line(itemName="b"), ".itemName", "Its value would change."),
        (Open.model_validate({"x": 1}), Open.model_validate({"x": 2}), ".x", "Its value would change."),
        (build_visited(1), build_visited(2), "._visits", "Its value would change."),
        (Square(-1), Square(1), ".side", "Its value would change."),
    ],
)
def test_change_is_reported_with_its_path(sent: object, received: object, path: str, problem: str) -> None:
    error = catch(require_unchanged, sent, received, "result")

    assert (error.code, error.detail) == ("work.result", "The result would change when it is stored as JSON.")
    assert list(error.fields) == [f"result{path}"]
    assert error.fields[f"result{path}"].startswith(problem)


def test_tuple_in_an_event_must_not_become_a_list() -> None:
    assert catch(require_unchanged, (1,), [1], "event").code == "work.event"


def test_shared_part_is_compared_with_each_of_its_copies() -> None:
    shared = [1]

    assert list(catch(require_unchanged, [shared, shared], [[2], [1]], "result").fields) == ["result.0.0"]
    assert list(catch(require_unchanged, [[2], [1]], [shared, shared], "result").fields) == ["result.0.0"]


def test_checks_end_on_a_value_that_contains_itself() -> None:
    first: list[object] = [{7}]
    second: list[object] = [{7}]
    first.append(first)
    second.append(second)

    require_unchanged(first, second, "result")
    require_unmasked(first, "*" * 10, "result")
    assert list(list_parts(first)) == [first, {7}, 7]


def test_masked_secret_is_found_at_any_depth() -> None:
    error = catch(dump_plain, {"a": [{SecretStr("x")}, 1], "b": 2}, "event")

    assert (error.code, list(error.fields)) == ("work.event", ["event.a.0.0"])
    assert error.fields["event.a.0.0"].startswith("A secret would arrive masked.")
    assert dump_plain({"a": "*" * 10}, "event") == {"a": "*" * 10}


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        ({9, 10}, [10, 9]),
        ([{9, 10}], [[10, 9]]),
        ({1: {9, 10}}, {"1": [10, 9]}),
        (Tags({9, 10}), [10, 9]),
        ({frozenset({9, 10})}, [[10, 9]]),
        ([9, 10, (9, 10)], [9, 10, [9, 10]]),
    ],
)
def test_sets_are_stored_in_the_same_order_by_every_process(value: object, stored: object) -> None:
    assert dump_plain(value, "result") == stored


def test_set_that_a_serializer_has_turned_into_something_else_is_left_alone() -> None:
    assert sort_sets({9, 10}, {"b": 1, "a": 2}) == {"b": 1, "a": 2}


def test_derived_fields_are_stored_only_in_a_result() -> None:
    plain = {"1": [{"side": 2, "area": 4}]}

    assert drop_derived({1: [Square(2)]}, plain) == {"1": [{"side": 2}]}
    assert ValueType(Square).dump(Square(2), "payload") == {"side": 2}
    assert ValueType(Square).dump(Square(2), "result") == {"side": 2, "area": 4}


@pytest.mark.parametrize("value", ["\0", {"\0": 1}, [2**64], {"a": ["\0"]}])
def test_value_that_the_database_refuses_is_reported(value: object) -> None:
    error = catch(ValueType(Untyped).dump, value, "result")

    assert error.code == "work.result"
    assert error.detail.startswith("Cannot store the value of result")


@pytest.mark.parametrize("wrap", [lambda each: [each], lambda each: {"a": each}], ids=["list", "dict"])
def test_nesting_is_limited(wrap: Callable[[object], object]) -> None:
    deepest = nest(MAX_DEPTH, wrap)

    assert ValueType(Untyped).dump_result(deepest) == (deepest, None)
    assert read_iterators(wrap(deepest), "event") == wrap(deepest)
    assert catch(ValueType(Untyped).dump_result, wrap(deepest)).code == "work.result"
    error = catch(read_iterators, wrap(wrap(deepest)), "event")
    assert (error.code, error.detail[:33]) == ("work.event", "The event must not contain itself")


def test_iterators_and_views_become_lists() -> None:
    value = {"a": (each for each in [range(2)]), "b": {"c": 1}.values()}

    assert ValueType(Untyped).dump(value, "payload") == {"a": [[0, 1]], "b": [1]}
    assert ValueType(Untyped).dump_result(iter([1])) == ([1], None)
    assert ValueType(list[int]).dump_sent(iter([1])) == ([1], None)


@pytest.mark.parametrize(
    ("annotation", "value", "stored", "has_snapshot"),
    [
        (Untyped, {"a": 1, "bb": [{"c": 1.5}]}, {"a": 1, "bb": [{"c": 1.5}]}, False),
        (Untyped, {"b": 1, "aa": 0.0}, {"b": 1, "aa": 0.0}, False),
        (Untyped, [{"a": {"c": 1, "b": 2}}], [{"a": {"c": 1, "b": 2}}], True),
        (Untyped, -0.0, -0.0, True),
        (Untyped, Decimal("1.50"), "1.50", True),
        (Untyped, {1: 2}, {"1": 2}, True),
        (Untyped, {TAG: 1}, wrap({TAG: 1}), False),
        (Untyped, (Decimal(1),), ["1"], True),
        (Untyped, [Line(itemName="a"), Decimal(1)], [{"itemName": "a", "price": "0"}, "1"], True),
        (dict[str, Any], {TAG: 1}, wrap({TAG: 1}), True),
        (Decimal, Decimal("1.50"), "1.50", False),
        (Line, Line(itemName="a", price=Decimal(1)), {"itemName": "a", "price": "1"}, False),
        (Line, Line(itemName="a"), {"itemName": "a", "price": "0"}, True),
        (Doubled, Doubled(count=0), {"count": 0}, True),
        (Blob, Blob(data=b"\xff"), {"data": "_w=="}, True),
        (list[float], [math.inf, 1.5], ["Infinity", 1.5], False),
        (Untyped, [2**64, 1], [str(2**64), 1], True),
        (Untyped, {(9,), (10,)}, [[10], [9]], True),
    ],
)
def test_result_has_a_snapshot_only_if_its_json_loses_something(
    annotation: object, value: object, stored: object, has_snapshot: bool
) -> None:
    declared = ValueType(annotation)

    dumped = declared.dump_result(value)

    assert dumped == (stored, take_snapshot(value) if has_snapshot else None)
    assert take_snapshot(declared.restore_result(*dumped)) == take_snapshot(value)


def test_result_gets_its_declared_type_unless_that_changes_it() -> None:
    assert ValueType(Decimal).dump_result(0) == ("0", None)
    assert ValueType(Doubled).dump_result({"count": 1})[0] == {"count": 2}
    assert catch(ValueType(int).dump_result, "1").code == "work.result"
    assert catch(ValueType(Line).dump_result, {"itemName": "a", "other": 1}).code == "work.result"
    assert catch(ValueType(Untyped).dump_result, SecretStr("a")).code == "work.result"


@pytest.mark.parametrize("value", ["x" * MAX_VALUE_BYTES, ("x" * MAX_VALUE_BYTES,)], ids=["plain", "typed"])
def test_large_result_is_refused(value: object) -> None:
    error = catch(ValueType(Untyped).dump_result, value)

    assert (error.code, error.detail[:15]) == ("work.result", "The result has ")


def test_snapshot_has_a_limit_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    size = len(take_snapshot((1,)) or "")
    monkeypatch.setattr(values, "MAX_SNAPSHOT_BYTES", size)

    assert ValueType(Untyped).dump_result((1,))[1]
    error = catch(ValueType(Untyped).dump_result, (10,))
    assert (error.code, error.detail[:30]) == ("work.result", "With its types, the result has")


def test_result_of_a_class_that_no_reader_could_find_is_refused() -> None:
    @dataclass
    class Local:
        count: int

    error = catch(ValueType(Untyped).dump_result, Local(1))

    assert (error.code, error.detail[:30]) == ("work.result", "The result cannot be restored.")


def test_value_of_another_type_is_refused_with_the_callers_code() -> None:
    def explode(value: int) -> int:
        raise KeyError(value)

    wrong = catch(ValueType(int).dump, "a", "event")
    failed = catch(ValueType(Annotated[int, AfterValidator(explode)]).dump, 1, "value", "step.value")
    untyped = catch(ValueType(Untyped).dump, {(1,)}, "payload")

    assert all(isinstance(each, WrongType) for each in (wrong, failed))
    assert "Annotate its exact type" in untyped.detail
    assert (wrong.code, failed.code, untyped.code) == ("work.event", "step.value", "work.payload")
    assert wrong.detail.startswith("The event is no int.")
    assert wrong.fields
    assert failed.detail.startswith("The value is no ")


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (Positive(userName="a", tags=frozenset({9, 10})), {"userName": "a", "tags": [10, 9]}),
        (Renamed(count=1), {"count": 1}),
        (Printed(day=date(2027, 1, 31)), {"day": "2027-01-31"}),
        (Blob(data=b"\xff"), None),
        (Doubled(count=1), None),
    ],
)
def test_model_is_written_in_a_form_that_it_can_read(value: BaseModel, stored: object) -> None:
    if stored is None:
        assert catch(dump_undeclared, {"a": [value]}, "event").code == "work.event"
    else:
        assert dump_undeclared({1: (value, 2)}, "event") == {"1": [stored, 2]}


def test_consumed_iterator_is_not_written_again_as_empty() -> None:
    declared = ValueType(tuple[list[int], Printed])

    error = catch(declared.dump, (iter([1]), Printed(day=date(2027, 1, 1))), "event")

    assert error.code == "work.event"


def test_models_are_replaced_with_the_fields_that_they_show() -> None:
    value = {"a": (Tags({1}), Line(itemName="b"), Open.model_validate({"hidden": 1, "more": 2}))}

    assert without_serializers(value) == {"a": [{1}, {"itemName": "b", "price": 0}, {"more": 2}]}


def test_fields_must_become_an_object() -> None:
    error = catch(dump_fields, [1], "event")

    assert dump_fields(Square(2), "event") == {"side": 2}
    assert (error.code, error.detail[:20]) == ("work.event", "The event is a list.")
    assert catch(dump_fields, {"a": Opaque()}, "event").code == "work.event"


def test_given_value_is_converted_without_being_shared() -> None:
    given: dict[str, list[int]] = {"a": []}

    assert ValueType(dict[str, Any]).convert_given(given, "value", "step.value")["a"] is not given["a"]
    assert ValueType(Annotated[tuple[int], Field(strict=True)]).convert_given((1,), "value", "x") == (1,)
    error = catch(ValueType(int).convert_given, "a", "value", "step.value")
    assert (error.code, error.detail[:20]) == ("step.value", "The value is no int.")


@pytest.mark.parametrize(
    ("annotation", "value", "stored", "has_snapshot"),
    [
        (int, 1, 1, False),
        (Decimal, "1.50", "1.50", False),
        (Doubled, {"count": 1}, {"count": 1}, False),
        (dict[str, int], {"b": 1, "a": 2}, {"b": 1, "a": 2}, True),
        (Printed, Printed(day=date(2027, 1, 31)), {"day": "2027-01-31"}, False),
    ],
)
def test_sent_value_has_a_snapshot_only_if_its_json_loses_something(
    annotation: object, value: object, stored: object, has_snapshot: bool
) -> None:
    assert ValueType(annotation).dump_sent(value) == (stored, take_snapshot(value) if has_snapshot else None)


@pytest.mark.parametrize("value", ["a", Square(1)])
def test_sent_value_of_another_type_is_refused(value: object) -> None:
    error = catch(ValueType(int).dump_sent, value)

    assert (error.code, error.detail[:20]) == ("step.value", "The value is no int.")


def test_callers_snapshot_adds_details_but_bypasses_no_validation() -> None:
    declared = ValueType(dict[str, Any])
    validated = {"a": 1, "b": 2}

    assert list(declared.refine(validated, take_snapshot({"b": 2, "a": 1}))) == ["b", "a"]
    for other in ({"b": 3, "a": 1}, {"b": 2, "a": True}, {"b": 2, "a": Color.RED}):
        assert declared.refine(validated, take_snapshot(other)) is validated
    for snapshot in (None, "no JSON"):
        assert declared.refine(validated, snapshot) is validated


def test_callers_snapshot_may_name_a_class_that_has_moved() -> None:
    snapshot = (take_snapshot(Color.RED) or "").replace(__name__, "moved")

    assert ValueType(Color).restore_declared(snapshot) is Color.RED


def test_wrong_result_does_not_become_none() -> None:
    assert isinstance(catch(ValueType(int | None).dump_result, "a"), WrongType)
    assert isinstance(catch(ValueType(int | None).convert_given, "a", "value", "step.value"), WrongType)


def test_plain_payload_is_checked_against_its_validators() -> None:
    declared = ValueType(Annotated[int, AfterValidator(lambda number: 2 * number)])

    assert catch(declared.dump, 1, "payload").code == "work.payload"


@pytest.mark.parametrize(
    ("annotation", "value", "stored"),
    [
        (Renamed, Renamed(count=1), {"total": 1}),
        (Untyped, {(1, 2): 3}, {"1,2": 3}),
        (set[bytes], {b"\xff"}, ["_w=="]),
        (set[Frozen], {Frozen(itemName="a", extra="[1]")}, [{"itemName": "a", "extra": "[1]"}]),
    ],
)
def test_result_that_only_its_snapshot_restores_is_still_shown_as_plain_json(
    annotation: object, value: object, stored: object
) -> None:
    assert ValueType(annotation).dump_result(value)[0] == stored


def test_result_is_not_restored_as_a_similar_class() -> None:
    twin = type("Square", (Square,), {"__module__": __name__})

    assert catch(ValueType(Untyped).dump_result, twin(2)).code == "work.result"


@pytest.mark.parametrize("value", [nest(MAX_DEPTH + 2, lambda each: [each]), {"\0"}], ids=["deep", "nul"])
def test_error_names_what_could_not_be_stored(value: object) -> None:
    declared = ValueType(Untyped)

    assert catch(declared.dump_result, value).code == "work.result"
    assert catch(declared.dump, value, "event").code == "work.event"
    assert catch(declared.dump_sent, value).code == "work.value"


def test_equal_member_does_not_hide_a_changed_one() -> None:
    error = catch(require_unchanged, [1, Decimal(2)], [3, Decimal(2)], "result")

    assert list(error.fields) == ["result.0"]
