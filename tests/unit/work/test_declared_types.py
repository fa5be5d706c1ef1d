"""Which values, and which calls, fit another version of their types."""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import IntEnum, StrEnum
from types import GenericAlias
from typing import Annotated, Any, ForwardRef, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, ConfigDict, Field, create_model

from runlane.work.declared_types import DeclaredType, Misfit, Reader, covers
from runlane.work.task_versions import Call, TaskVersion
from runlane_sdk._transport.protocol import TaskTypes
from runlane_sdk._values.annotations import build_declared_schema

NOW = datetime(2030, 1, 1, tzinfo=UTC)
Size = StrEnum("Size", "a b")
Positive = Annotated[int, Field(gt=0)]


def model(extra: Any = None, title: str = "Item", **fields: Any) -> Any:
    return create_model(title, __config__=ConfigDict(extra=extra), **fields)


def declare(annotation: Any) -> DeclaredType:
    return DeclaredType(build_declared_schema(annotation))


def read(value: object, old: Any, new: Any) -> object:
    return Reader().read(value, declare(old), declare(new), "it")


def tree(**fields: Any) -> Any:
    return model(title="Node", children=(GenericAlias(list, ForwardRef("Node")), []), **fields)


def chain(**fields: Any) -> Any:
    return model(title="Link", next=(ForwardRef("Link | None"), None), **fields)


class Settings(BaseModel):
    colour: str = "red"


Refund = model(title="Refund", amount=int)
Payout = model(title="Payout", amount=int)
Charge = model(title="Charge", amount=int, currency=(str, "EUR"))
Level = IntEnum("Level", "low high")

FITTING: list[tuple[object, Any, Any]] = [
    ({"a": 1}, model(a=int), model(a=int, b=(str | None, None))),
    ({"a": 1}, model(a=int), model(a=int, b=(Settings, Field(default_factory=Settings)))),
    ({"a": 1}, model(a=int), model(a=int, b=(list[str], Field(default_factory=lambda: ["en"])))),
    ([{"a": 1}], list[model(a=int)], list[model(title="Renamed", a=int, b=(int, 0))]),  # type: ignore[misc]
    ({"k": {"a": 1}}, dict[str, model(a=int)], dict[str, model(a=int, b=(int, 0))]),  # type: ignore[misc]
    ({"children": [{"children": []}]}, tree(), tree(label=(str, ""))),
    ({"next": {"next": None}}, chain(), chain(label=(str, ""))),
    ({"a": {"next": None}}, model(a=chain()), model(a=chain(), label=(str, ""))),
    ({"a": 1, "b": 2}, model(a=int, b=int), model("allow", a=int)),
    ("a", Literal["a", "b"], Literal["a", "b", "c"]),
    ("a", Literal["a", "b"], Literal["a"]),
    ({"a": "a"}, model(a=Size), model(a=StrEnum("Width", "a b c"))),
    ("a", Size, Size | None),
    (1, Positive, int),
    (1, int, Positive),
    (1, int, int | str | None),
    (1, int | None, int),
    ("1.5", Decimal, Decimal | None),
    ("1.5", Decimal, Annotated[Decimal, Field(gt=1)]),
    (1, float, float | None),
    (1, Any, int),
    (None, Literal[None, "a"], int | None),
    (True, Literal[True, "a"], bool),
    ("a", Literal[1, "a"], str),
    ("0.3", Decimal, Annotated[Decimal, Field(multiple_of=Decimal("0.1"))]),
    (1, int, Any),
    ({"amount": 1}, Refund, Refund | Payout),
    ({"amount": 1}, Charge | Refund, Refund),
    ({"amount": 1}, Charge | Refund, Charge | Refund | None),
    ({"amount": 1}, Refund | Charge, Payout | Charge),
    ({"amount": 1}, Refund | Payout, Refund | Payout | None),
    ({"amount": 1, "currency": "EUR"}, Charge, Refund | Charge),
    ("soon", str, date | str),
    ("2030-01-01", str, str | date),
    ("2030-01-01", date, date | str),
    (1, int, float | int),
    (1, Literal[1, "a"], int | str),
    ({"1": 1}, dict[int, int], dict[int, int | None]),
    ({}, dict[str, int], dict[int, int]),
    ({"2030-01-01": 1}, dict[date, int], dict[date, int | None]),
    ({"2030-01-01": 1}, dict[date, int], dict),
    ({"a": 1}, GenericAlias(dict, (Size, int)), GenericAlias(dict, (StrEnum("Size", "a c"), int))),
    ({"1": 1}, GenericAlias(dict, (Level, int)), GenericAlias(dict, (Level, int | None))),
]
MISFITS: list[tuple[object, Any, Any, str]] = [
    (5, int, Decimal, "it"),
    (5, int, float, "it"),
    (1, Literal[1, "a"], float | None, "it"),
    ({"1": 1}, dict[str, int], dict[int, int], "it.keys()"),
    ({"1": 1}, dict[int, int], dict[str, int], "it.keys()"),
    (5, Any, Decimal, "it"),
    (1.5, float, Decimal, "it"),
    ("1.5", Decimal, str, "it"),
    ("0.5", Decimal, Annotated[Decimal, Field(gt=1)], "it"),
    ("2030-01-01", str, date, "it"),
    ([1, 1], list[int], set[int], "it"),
    ([1], list[int], list[str], "it[]"),
    ([1, "a"], tuple[int, str], tuple[int, date], "it[]"),
    ("a", str, Size, "it"),
    ("a", Size, str, "it"),
    ({"a": "a"}, model(a=Literal["a", "b"]), model(a=Size), "it.a"),
    ("b", Size, StrEnum("Size", "a c"), "it"),
    (None, int | None, int, "it"),
    (0, int, Positive, "it"),
    (3, int, Annotated[int, Field(multiple_of=2)], "it"),
    ([1], tuple[int], list[int], "it"),
    ({"a": 1}, dict[str, int], dict[str, str], "it[]"),
    ({"a": 0}, model(a=(int, 0)), model(b=(bool, False)), "it.a"),
    ("abc", str, Annotated[str, Field(max_length=2)], "it"),
    ("abc", str, Annotated[str, Field(pattern="^x")], "it"),
    ("b", Literal["a", "b"], Literal["a", "c"], "it"),
    ({"a": 1}, model(a=int), model(a=int, b=int), "it.b"),
    ({"a": 1}, model(a=int), model(a=int, b=(UUID, Field(default_factory=uuid4))), "it.b"),
    (
        {"a": 1},
        model(a=int),
        model(a=int, b=(date, Field(default_factory=lambda: date.max))),
        "it.b",
    ),
    ({"a": 1, "b": 2}, model(a=int, b=(int, 0)), model(a=int), "it.b"),
    ({"a": 1}, model(a=(int, 1)), model(b=(int, 2)), "it.a"),
    ({"a": 1}, model(a=int), model("ignore", b=(int, 0)), "it.a"),
    ({"a": 1}, model(a=int), model("allow", b=(int, 0)), "it.a"),
    ({"a": 1, "x": 2}, model("allow", a=int), model(a=int), "it.x"),
    ({"a": 1}, model(a=int), model(a=str) | model(title="Other", a=int), "it.a"),
    ({"children": [{"children": [], "n": 1}], "n": 0}, tree(n=(int, 0)), tree(), "it.children[].n"),
    ({"amount": 1}, Refund | Charge, Charge, "it"),
    ({"amount": 1}, Charge | Refund, Charge, "it"),
    ({"amount": 1}, Refund | Payout, Refund, "it"),
    ({"2030-01-01": 1}, dict[str, int], dict[date, int], "it.keys()"),
    ({"2030-01-01": 1}, dict[date, int], dict[str, int], "it.keys()"),
    (
        {"b": 1},
        GenericAlias(dict, (Size, int)),
        GenericAlias(dict, (StrEnum("Size", "a c"), int)),
        "it.keys()",
    ),
]


@pytest.mark.parametrize(("value", "old", "new"), FITTING)
def test_value_that_fits_is_unchanged(value: object, old: Any, new: Any) -> None:
    assert read(value, old, new) == value


@pytest.mark.parametrize(("value", "old", "new", "path"), MISFITS)
def test_misfit_names_its_field_and_the_types_do_not_cover_it(
    value: object, old: Any, new: Any, path: str
) -> None:
    with pytest.raises(Misfit) as raised:
        read(value, old, new)

    assert raised.value.path == path
    assert not covers(declare(new), declare(old))


@pytest.mark.parametrize(
    ("value", "old", "new"),
    [
        ({"amount": 1}, Refund, Payout | Refund),
        ({"amount": 1}, Refund, Charge | Refund),
        ("2030-01-01", str, date | str),
        ("2030-01-01", date, str | date),
    ],
)
def test_new_member_of_a_union_does_not_take_over_a_stored_value(value: object, old: Any, new: Any) -> None:
    with pytest.raises(Misfit, match="would now be read as"):
        read(value, old, new)


@pytest.mark.parametrize(
    ("annotation", "bound", "inside", "outside"),
    [
        (int, Field(ge=2), 2, 1),
        (int, Field(le=2), 2, 3),
        (int, Field(lt=2), 1, 2),
        (str, Field(min_length=2), "ab", "a"),
        (str, Field(max_length=2), "ab", "abc"),
        (list[int], Field(min_length=1), [1], []),
        (list[int], Field(max_length=1), [1], [1, 2]),
        (dict[str, int], Field(min_length=1), {"a": 1}, {}),
        (dict[str, int], Field(max_length=1), {"a": 1}, {"a": 1, "b": 2}),
    ],
)
def test_new_bound_holds_back_only_what_is_beyond_it(
    annotation: Any, bound: Any, inside: object, outside: object
) -> None:
    assert read(inside, annotation, Annotated[annotation, bound]) == inside
    with pytest.raises(Misfit, match="no longer allowed"):
        read(outside, annotation, Annotated[annotation, bound])


def test_recursive_union_is_compared_to_its_end() -> None:
    assert covers(declare(chain(label=(str, ""))), declare(chain()))
    assert not covers(declare(chain(label=str)), declare(chain()))


def test_only_a_default_or_an_ignored_field_is_dropped() -> None:
    old = model(a=int, b=(int, 0))

    assert read({"a": 1, "b": 0}, old, model(a=int)) == {"a": 1}
    assert read({"a": 1, "b": 2}, old, model("ignore", a=int)) == {"a": 1}
    assert read({"a": 1, "x": 2}, model("ignore", a=int), model(a=int)) == {"a": 1}


def test_field_that_was_left_out_keeps_its_old_default() -> None:
    assert read({}, model(a=(int, 1)), model(a=(int, 2), b=(int, 0))) == {"a": 1}


@pytest.mark.parametrize(
    ("origin", "before", "value", "expected"),
    [
        (list, (), [{}], [{"a": 1}]),
        (tuple, (int,), [0, {}], [0, {"a": 1}]),
        (dict, (str,), {"k": {}}, {"k": {"a": 1}}),
    ],
)
def test_changed_default_is_noticed_in_any_container(
    origin: type, before: tuple[type, ...], value: object, expected: object
) -> None:
    old, new = (model(items=GenericAlias(origin, (*before, model(title="In", a=(int, n))))) for n in (1, 2))

    assert read({"items": value}, old, new) == {"items": expected}


def test_reader_records_the_defaults_that_it_adds() -> None:
    reader = Reader()

    reader.read([{}], declare(list[model()]), declare(list[model(b=(int, 3))]), "it")  # type: ignore[misc]

    assert reader.added == {"it[].b": 3}


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        (Positive, int),
        (Annotated[int, Field(gt=5)], Positive),
        (Literal["a"], Literal["a", "b"]),
        (Literal["a"], str),
        (list[int], list[int | None]),
        (tuple[str, int], tuple[str, int | None]),
        (dict[str, int], dict[str, int | None]),
        (Annotated[int, Field(le=1)], Annotated[int, Field(le=2)]),
        (model(a=int, b=int), model("ignore", a=int)),
        (model(a=int, b=int), model("allow", a=int)),
        (model(a=int), model("allow", a=int)),
        (model(a=int), model(a=int, b=(int, 0))),
        (tree(), tree(n=(int, 0))),
    ],
)
def test_wider_type_covers_a_narrower_one_but_not_the_reverse(narrow: Any, wide: Any) -> None:
    assert covers(declare(wide), declare(narrow))
    assert not covers(declare(narrow), declare(wide))


def version(day: int, **parameters: Any) -> TaskVersion:
    types = TaskTypes(parameters=build_declared_schema(model(**parameters)))
    return TaskVersion(types, f"shop@{day}", NOW + timedelta(days=day))


def run(call: Call, wanted: TaskVersion, *others: TaskVersion) -> object:
    return call.read(call.find_writer(wanted, [wanted, *others]), wanted)


def enqueue(day: int, *defaults: str, **payload: object) -> Call:
    return Call(payload, {"defaults": list(defaults)}, NOW + timedelta(days=day, hours=1))


def test_later_version_leaves_out_an_argument_but_an_earlier_one_only_a_default() -> None:
    with_copies = version(2, to=str, copies=(int, 1))

    assert run(enqueue(2, to="ada", copies=2), version(3, to=str), with_copies) == {"to": "ada"}
    assert run(enqueue(2, "copies", to="ada", copies=1), version(1, to=str), with_copies) == {"to": "ada"}
    with pytest.raises(Misfit, match="earlier version"):
        run(enqueue(2, to="ada", copies=2), version(1, to=str), with_copies)


def test_call_waits_for_a_renamed_or_a_new_required_parameter() -> None:
    old = version(1, note=str)

    with pytest.raises(Misfit, match="renamed"):
        run(enqueue(1, note="hi"), version(2, remark=(str, "")), old)
    with pytest.raises(Misfit, match="`to` has no stored value"):
        run(enqueue(1, note="hi"), version(2, note=str, to=str), old)


def test_changed_type_holds_back_only_the_calls_from_before_the_change() -> None:
    old, new = version(1, amount=int), version(2, amount=Decimal)

    with pytest.raises(Misfit, match="stored as int"):
        run(enqueue(1, amount=5), new, old)
    assert run(enqueue(2, amount=5), new, old) == {"amount": 5}
    assert run(enqueue(2, amount=5), old, new) == {"amount": 5}


def test_earlier_version_with_kwargs_gets_a_new_argument() -> None:
    earlier, later = version(1, extra="allow", to=str), version(2, to=str, copies=(int, 1))
    call = enqueue(2, to="ada", copies=2)

    assert call.read(later, earlier) == call.payload


def test_call_of_an_unknown_version_loses_only_the_defaults_that_its_function_lacks() -> None:
    call = enqueue(1, "to", "copies", to="ada", copies=1, note="hi")

    assert run(call, version(1, to=str)) == {"to": "ada", "note": "hi"}


def test_call_was_made_for_the_latest_existing_version_that_accepts_it() -> None:
    versions = [version(day, amount=each) for day, each in enumerate((int, float, str, Decimal))]

    assert enqueue(2, amount=5).find_writer(versions[3], versions[::-1]) is versions[1]
