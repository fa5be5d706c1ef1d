"""Arguments and results arrive unchanged or are refused."""

from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, Field, HttpUrl, SecretBytes, SecretStr

from runlane_sdk import (
    Client,
    InvalidInput,
    Payload,
    Statement,
    WorkKind,
    current_context,
    handler,
    task,
    testing,
)
from runlane_sdk.testing import InlineQueue

runlane_queue, runlane_event_loop = testing.runlane_queue, testing.runlane_event_loop
pytestmark = pytest.mark.usefixtures("runlane_queue")


class Color(Enum):
    RED = 1
    BLUE = 2


class Renamed(BaseModel):
    user_id: int = Field(0, serialization_alias="userId")


class Excluded(BaseModel):
    color: Color = Field(Color.RED, exclude=True)


class User(BaseModel):
    user_id: int = Field(default=0, alias="userId")
    _role: str = "guest"

    def promote(self) -> "User":
        self._role = "admin"
        return self


class Admin(User):
    level: int = 1


@dataclass
class Note:
    value: Any = field(compare=False)


SECRET = SecretStr("hunter2")
CHANGED = [
    (SecretStr, SECRET),
    (list[SecretBytes], [SecretBytes(b"hunter2")]),
    (Renamed, Renamed(user_id=7)),
    (Excluded, Excluded(color=Color.BLUE)),
    (User, Admin()),
    (User, User().promote()),
    (Note, Note(date.min)),
    (Annotated[int, AfterValidator(lambda value: value * 100)], 5),
    (list[int] | set[int], {1}),
    (float | None, float("nan")),
    (OrderedDict[str, int], OrderedDict(b=1, a=2)),
    *((Any, value) for value in ({1: "a"}, {1}, b"a", Decimal("1.5"), User(), Color.RED, float("inf"))),
]
UNCHANGED = [
    (User, User(userId=7)),
    (list[User], [User(), User()]),
    (Note, Note([1])),
    (dict[int, set[Color]], {2: {Color.RED}, 1: set()}),
    (tuple[Decimal, Path, timedelta, bytes], (Decimal("1.50"), Path("a"), timedelta(-1, 0, 1), b"\xff")),
    (HttpUrl, HttpUrl("http://a.test")),
    (float, 1),
    (float, 1e300),
    (float, 1e17),
    (Any, [1e17, 2.0**60]),
    (dict[str, Any], {"a": [-1e16]}),
    (Any, {"b": [1.5, None, True], "a": "**********"}),
]


def echo_task(annotation: Any) -> Any:
    def echo(value: Any) -> Any:
        return value

    echo.__annotations__ = {"value": annotation, "return": annotation}
    return task(name="echo")(echo)


@pytest.mark.parametrize(("annotation", "value"), UNCHANGED)
def test_value_arrives_unchanged(annotation: Any, value: object) -> None:
    assert echo_task(annotation).enqueue(value).result() == value


def test_time_in_a_repeated_hour_is_accepted() -> None:
    time = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))

    assert echo_task(datetime).enqueue(time).result().timestamp() == time.timestamp()


@pytest.mark.parametrize(("annotation", "value"), CHANGED)
def test_argument_that_would_change_is_refused(annotation: Any, value: object) -> None:
    echo = echo_task(annotation)
    parent = task(name="parent")(lambda: echo.follow_up(value))

    for enqueue in (lambda: echo.enqueue(value), parent.enqueue):
        with pytest.raises(InvalidInput) as refused:
            enqueue()
        assert refused.value.code == "work.payload"
        assert "hunter2" not in str(refused.value)


def test_result_with_an_alias_for_its_output_arrives_unchanged() -> None:
    def produce() -> Renamed:
        return Renamed(user_id=7)

    assert task(name="produce")(produce).enqueue().result() == Renamed(user_id=7)


@pytest.mark.parametrize(("annotation", "value"), [each for each in CHANGED if each[0] is not Renamed])
def test_result_that_would_change_is_refused(annotation: Any, value: object) -> None:
    def produce() -> Any:
        return value

    produce.__annotations__["return"] = annotation
    with pytest.raises(InvalidInput) as refused:
        task(name="produce")(produce).enqueue()
    assert refused.value.code == "work.result"


def test_unannotated_tuple_result_becomes_a_list() -> None:
    pair: Any = task(name="pair")(lambda: (1, 2))

    assert pair.enqueue().result() == [1, 2]


class Alternative(NamedTuple):
    content: str
    mimetype: str


@pytest.mark.parametrize("annotation", [Any, dict, dict[str, list[Any]]])
def test_undeclared_tuple_in_an_argument_becomes_a_list(annotation: Any) -> None:
    mail = {"parts": [Alternative("<p>", "text/html"), ("a.txt", "a")]}

    assert echo_task(annotation).enqueue(mail).result() == {"parts": [["<p>", "text/html"], ["a.txt", "a"]]}


@pytest.mark.parametrize(
    "value",
    [
        [datetime(2026, 1, 1, tzinfo=UTC), date.min, datetime.min.time(), timedelta(1)],
        {"id": UUID(int=1), "price": Decimal("1.50"), "file": b"\xff"},
        {1: {2}, date.min: frozenset("a")},
        {"__runlane_type__": "date", "value": "2026-01-01"},
    ],
)
def test_unannotated_values_keep_their_types(value: object) -> None:
    echo: Any = task(name="untyped")(lambda first, *args, **kwargs: [first, args[0], kwargs["last"]])

    received = echo.enqueue(value, value, last=value).result()

    assert received == [value] * 3
    assert type(received[0]) is type(value)


@pytest.mark.parametrize("value", [SECRET, User(), Color.RED, {(1, 2): 3}, object()])
def test_unannotated_argument_that_would_change_is_refused(value: object) -> None:
    with pytest.raises(InvalidInput) as refused:
        task(name="untyped")(lambda value: None).enqueue([value])
    assert refused.value.code == "work.payload"


def test_callable_without_a_name_is_refused() -> None:
    with pytest.raises(InvalidInput, match="A partial object cannot be a task"):
        task(name="rounded")(partial(round, ndigits=2))


def test_error_names_the_field() -> None:
    with pytest.raises(InvalidInput, match=r"payload\.value\.0\.user_id: Its value would change"):
        echo_task(list[Renamed]).enqueue([Renamed(user_id=7)])


def test_generated_default_of_a_payload_is_sent(runlane_queue: InlineQueue) -> None:
    class Order(Payload):
        id: UUID = Field(default_factory=uuid4)
        copies: int = 1

    runlane_queue.enqueue(handler(WorkKind(name="order", payload=Order))(lambda _: None), order := Order())

    assert runlane_queue.attempts[0].payload == {"id": str(order.id), "copies": 1}


def test_secret_in_an_untyped_value_is_refused(runlane_queue: InlineQueue) -> None:
    with Client("http://127.0.0.1:1", "key") as client, pytest.raises(InvalidInput, match="masked"):
        client.enqueue("log_in", {"tokens": [SECRET]})
    with pytest.raises(InvalidInput, match="masked"):
        runlane_queue.enqueue(handler(WorkKind(name="a", payload=Payload))(lambda _: SECRET), Payload())
    with pytest.raises(InvalidInput, match="masked"):
        task(name="a")(lambda: current_context().commit(Statement("SELECT $1"), [SECRET])).enqueue()


@pytest.mark.parametrize(
    ("config", "on", "received"),
    [
        ({}, (), None),
        ({"extra": "ignore"}, (), {"id": 1}),
        ({"extra": "allow"}, (), {"id": 1, "lang": "de"}),
        ({}, ("asset.discovered",), {"id": 1}),
    ],
)
def test_new_field_of_a_nested_model_is_dropped_only_on_request(
    config: Any, on: tuple[str, ...], received: object
) -> None:
    class Reader(BaseModel):
        model_config = config
        id: int

    class Mailing(Payload):
        readers: list[Reader | None]

    kind, text = WorkKind(name="mail", payload=Mailing, on=on), '{"readers": [{"id": 1, "lang": "de"}]}'
    if received is None:
        with pytest.raises(InvalidInput, match="lang: Extra inputs"):
            kind.parse(text)
    else:
        assert kind.parse(text).model_dump() == {"readers": [received]}


@pytest.mark.parametrize("value", [SECRET, {1: "a"}, (1, 2), b"raw", {"a"}])
def test_event_data_that_would_change_is_refused(value: object) -> None:
    with pytest.raises(InvalidInput, match="The event would change"):
        task(name="a")(lambda: current_context().emit("paid", {"value": value})).enqueue()
