"""The stored form of snapshots. Open runs hold these texts, so later versions must keep reading them."""

import json
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import cached_property
from importlib import import_module
from types import MappingProxyType
from typing import Any, Generic, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, RootModel, SecretStr, TypeAdapter

from runlane_sdk._values.snapshots import (
    SNAPSHOT_KEY,
    attach_snapshot,
    build_object,
    describe_elements,
    detach_snapshot,
    find_field_snapshot,
    is_object_snapshot,
    restore_snapshot,
    take_snapshot,
)

T = TypeVar("T")
BERLIN = ZoneInfo("Europe/Berlin")


class Color(Enum):
    RED = 1


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Box:
    size: int
    label: str = "none"
    tags: list[str] = field(default_factory=list)

    @cached_property
    def area(self) -> int:
        return self.size**2


@dataclass
class Holder(Generic[T]):
    item: T


class Cart(BaseModel):
    count: int
    note: str = "none"


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    count: int = 0


class Guarded(BaseModel):
    token: str = Field(default="", exclude=True)
    _visits: int = PrivateAttr(0)
    _seen: list[int] = PrivateAttr(default_factory=list)


class Derived(BaseModel):
    count: int
    double: int = Field(default_factory=lambda fields: 2 * fields["count"])


class Numbers(RootModel[list[int]]):
    pass


class CountedNumbers(RootModel[list[int]]):
    _reads: int = 0


class Page(BaseModel, Generic[T]):
    item: T


class Outer:
    class Inner(Enum):
        ONE = 1


class Text(str):
    __slots__ = ()


def tag(kind: str, *details: object) -> dict[str, list[object]]:
    return {"$": [kind, *details]}


def name(cls: type) -> str:
    return f"{__name__}:{cls.__qualname__}"


def restore(form: object, *classes: type) -> Any:
    return restore_snapshot(json.dumps(form), classes, sys.modules.get)


FORMS = [
    ([None, True, 1, 1.0, "a", {"b": 1, "a": 2}], [None, True, 1, 1.0, "a", {"b": 1, "a": 2}]),
    (Decimal("1.50"), tag("scalar", "decimal:Decimal", "1.50")),
    (UUID(int=1), tag("scalar", "uuid:UUID", str(UUID(int=1)))),
    (date(2027, 1, 31), tag("scalar", "datetime:date", "2027-01-31")),
    (b"\xff", tag("scalar", "builtins:bytes", "_w==")),
    (timedelta(days=1), tag("scalar", "datetime:timedelta", "P1D")),
    (Fraction(1, 3), tag("scalar", "fractions:Fraction", "1/3")),
    ((2, 1), tag("tuple", [2, 1])),
    ({9, 10}, tag("set", [10, 9])),
    (frozenset({"b", 1}), tag("frozenset", ["b", 1])),
    (deque([1], 3), tag("deque", [1], 3)),
    (Point(1, 2), tag("namedtuple", name(Point), [1, 2])),
    ({1: "a"}, tag("dict", [[1, "a"]])),
    ({"$": 1}, tag("dict", [["$", 1]])),
    (OrderedDict(b=1, a=2), tag("OrderedDict", [["b", 1], ["a", 2]])),
    (Counter("aa"), tag("Counter", [["a", 2]])),
    (defaultdict(list, a=[1]), tag("defaultdict", [["a", [1]]], "list")),
    (Color.RED, tag("enum", name(Color), 1)),
    (Outer.Inner.ONE, tag("enum", name(Outer.Inner), 1)),
    (
        datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
        tag("zoned", "2026-10-25T02:30:00+01:00", "Europe/Berlin", 1),
    ),
    (time(2, 30, tzinfo=BERLIN), tag("zoned", "02:30:00", "Europe/Berlin", 0)),
    (datetime(2027, 1, 1), tag("datetime", "2027-01-01T00:00:00", None)),  # noqa: DTZ001
    (datetime(2027, 1, 1, tzinfo=UTC), tag("datetime", "2027-01-01T00:00:00+00:00", None)),
    (
        datetime(2027, 1, 1, tzinfo=timezone(timedelta(hours=9), "JST")),
        tag("datetime", "2027-01-01T00:00:00+09:00", "JST"),
    ),
    (
        datetime(2027, 1, 1, tzinfo=timezone(timedelta(0), "GMT")),
        tag("datetime", "2027-01-01T00:00:00+00:00", "GMT"),
    ),
    (
        TypeAdapter(datetime).validate_python("2027-01-01T00:00:00+09:00"),
        tag("scalar", "datetime:datetime", "2027-01-01T00:00:00+09:00"),
    ),
    (Box(2), tag("dataclass", name(Box), {"size": 2, "label": "none", "tags": []})),
    (Holder[int](1), tag("dataclass", name(Holder), {"item": 1})),
    (Cart(count=1), tag("model", name(Cart), {"count": 1, "note": "none"}, ["note"], None, {})),
    (Open.model_validate({"more": 2}), tag("model", name(Open), {"count": 0}, ["count"], {"more": 2}, {})),
    (Guarded(), tag("model", name(Guarded), {"token": ""}, ["token"], None, {"_visits": 0, "_seen": []})),
    (Numbers([1]), tag("model", name(Numbers), {"root": [1]}, [], None, {})),
    (CountedNumbers([1]), tag("model", name(CountedNumbers), {"root": [1]}, [], None, {"_reads": 0})),
]


@pytest.mark.parametrize(("value", "form"), FORMS, ids=[type(value).__name__ for value, _ in FORMS])
def test_value_has_one_stored_form_that_restores_it_exactly(value: object, form: object) -> None:
    restored = restore(form)

    assert take_snapshot(value) == json.dumps(form, separators=(",", ":"))
    assert (restored, repr(restored)) == (value, repr(value))
    if isinstance(value, BaseModel):
        assert (vars(restored), restored.model_fields_set) == (vars(value), value.model_fields_set)


@pytest.mark.parametrize(
    ("value", "form", "restored"),
    [
        (Text("a"), tag("json", '"a"'), "a"),
        (MappingProxyType({"a": 1}), tag("dict", [["a", 1]]), {"a": 1}),
        (defaultdict(lambda: 7, a=1), tag("dict", [["a", 1]]), {"a": 1}),
    ],
)
def test_subclass_is_restored_as_its_plain_base(value: object, form: object, restored: object) -> None:
    assert json.loads(take_snapshot(value) or "") == form
    assert repr(restore(form)) == repr(restored)


@pytest.mark.parametrize("value", [object(), SecretStr("a"), type("Pair", (tuple,), {})((1, 2))])
def test_value_of_another_class_has_no_snapshot(value: object) -> None:
    assert take_snapshot([value]) is None


def test_hidden_parts_are_stored_only_on_request() -> None:
    visited = Guarded()
    visited._visits = 2
    marked = Box(1)
    vars(marked)["mark"] = 3

    for value in (Guarded(token="secret"), visited, marked):
        assert take_snapshot(value) is None
        restored = restore_snapshot(take_snapshot(value, with_hidden=True) or "", (), sys.modules.get)
        assert (restored, vars(restored)) == (value, vars(value))


def test_attribute_that_was_never_set_is_not_hidden() -> None:
    class Lazy(BaseModel):
        _client: object = PrivateAttr()

    @dataclass
    class Unfinished:
        later: int = field(init=False)

    assert take_snapshot(Lazy())
    assert take_snapshot(Unfinished())


def test_excluded_field_of_a_dataclass_is_hidden() -> None:
    @pydantic.dataclasses.dataclass
    class Login:
        password: str = Field(default="", exclude=True)

    assert take_snapshot(Login())
    assert take_snapshot(Login("secret")) is None


def test_cached_property_is_not_stored() -> None:
    box = Box(2)

    assert box.area == 4
    assert take_snapshot(box) == take_snapshot(Box(2))


def test_missing_field_gets_its_default_or_is_reported() -> None:
    cart = build_object(Cart, {"count": 1, "removed": 2})

    assert (cart, cart.model_fields_set) == (Cart(count=1), {"count"})
    assert vars(build_object(Box, {"size": 1})) == vars(Box(1))
    assert build_object(Box, {"size": 1, "label": "a", "tags": ["b"]}) == Box(1, "a", ["b"])
    assert build_object(Derived, {"count": 2}).double == 4
    for cls, missing in ((Cart, "count"), (Box, "size")):
        with pytest.raises(ValueError, match=f"The stored {cls.__name__} lacks the field '{missing}'"):
            build_object(cls, {})


def test_class_is_found_by_its_name_before_its_module_and_its_fields() -> None:
    twin: type = dataclass(type("Box", (), {"__annotations__": {"size": int}, "__module__": "other"}))
    fields = {"size": 1, "label": "a", "tags": []}

    assert type(restore(tag("dataclass", "other:Box", fields), Box, twin)) is twin
    assert type(restore(tag("dataclass", name(Box), fields), twin)) is Box
    assert type(restore(tag("dataclass", "moved:Box", {"size": 1}), Cart, Box)) is Box
    assert type(restore(tag("dataclass", "moved:Renamed", fields), Color, Cart, Box)) is Box
    assert type(restore(tag("model", "moved:Renamed", {"count": 1}, [], None, {}), Cart, Open)) is Open
    assert type(restore(tag("model", f"{__name__}:Page[list[int]]", {"item": []}, [], None, {}))) is Page
    assert restore_snapshot(json.dumps(tag("enum", "moved:Color", 1)), [Color], import_module) is Color.RED


@pytest.mark.parametrize(
    ("form", "classes"),
    [
        (tag("enum", "moved:Renamed", 1), [Color]),
        (tag("enum", name(Box), 1), []),
        (tag("enum", f"{__name__}:tag", 1), []),
        (tag("namedtuple", name(Box), [1]), []),
        (tag("model", name(Box), {"size": 1}, [], None, {}), []),
        (tag("dataclass", "moved:Renamed", {"item": 1}), [Holder, Page]),
    ],
)
def test_missing_ambiguous_or_unsuitable_class_is_refused(form: object, classes: list[type]) -> None:
    with pytest.raises(
        ValueError, match=r"^Cannot find the class \S+\. Name it in the annotation, or define it"
    ):
        restore(form, *classes)


@pytest.mark.parametrize("named", ["subprocess:Popen", "uuid:uuid4"])
def test_scalar_cannot_name_other_code(named: str) -> None:
    with pytest.raises(ValueError, match=f"^Cannot restore the value: {named}$"):
        restore(tag("scalar", named, "id"))


def test_module_of_a_scalar_is_imported_if_necessary(monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot = take_snapshot(Fraction(1, 3)) or ""
    module = sys.modules["fractions"]

    assert restore_snapshot(snapshot, (), lambda _: None) == Fraction(1, 3)
    monkeypatch.delitem(sys.modules, "fractions")
    assert restore_snapshot(snapshot, (), {"fractions": module}.get) == Fraction(1, 3)


@pytest.mark.parametrize("value", [[1, 2], (1, 2), {1, 2}, frozenset({1, 2}), deque([1, 2]), Point(1, 2)])
def test_each_element_gets_its_part_of_a_snapshot(value: object) -> None:
    described = describe_elements(["a", "b"], take_snapshot(value))

    assert described == [{"element": "a", "snapshot": "1"}, {"element": "b", "snapshot": "2"}]


@pytest.mark.parametrize("snapshot", [None, "[1, 2]", "{}", "no JSON", "[" * 100_000], ids=range(5))
def test_snapshot_that_does_not_fit_is_ignored(snapshot: str | None) -> None:
    assert describe_elements(["a"], snapshot) == [{"element": "a"}]
    assert not is_object_snapshot(snapshot)
    assert find_field_snapshot(snapshot, "a") is None


@pytest.mark.parametrize(("value", "known"), [(Cart(count=3), "count"), (Box(3), "size")])
def test_field_has_its_own_snapshot(value: object, known: str) -> None:
    snapshot = take_snapshot(value)

    assert is_object_snapshot(snapshot)
    assert (find_field_snapshot(snapshot, known), find_field_snapshot(snapshot, "other")) == ("3", None)


@pytest.mark.parametrize("snapshot", [None, "1"])
@pytest.mark.parametrize("stored", [1, {"value": 1}, {"value": 1, SNAPSHOT_KEY: "2"}, [SNAPSHOT_KEY]])
def test_attached_snapshot_cannot_be_imitated(stored: object, snapshot: str | None) -> None:
    assert detach_snapshot(attach_snapshot(stored, snapshot)) == (stored, snapshot)


def test_only_text_counts_as_a_snapshot() -> None:
    assert attach_snapshot({"value": 1}, None) == {"value": 1}
    assert detach_snapshot({"value": 1, SNAPSHOT_KEY: 2}) == (1, None)
