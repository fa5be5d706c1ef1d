# mypy: disable-error-code="no-untyped-def"
# ruff: noqa: PLW0108  # A step needs a function with named parameters.
"""The values that steps receive: their types, the input's validators, and the results of fan-outs."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Generic, Literal, NamedTuple, Self, TypeVar
from unittest.mock import Mock
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    field_serializer,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from runlane.registry.definitions.model import parse_definition
from runlane_sdk import (
    ApiError,
    Client,
    InvalidInput,
    PermanentError,
    RunFailed,
    RunHandle,
    Skip,
    Workflow,
    current_context,
)
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401

T = TypeVar("T")
PRICE = Decimal("12.50")
DAY = date(2030, 1, 31)


@pytest.fixture(autouse=True)
def queue(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("runlane_queue")


def start_by_name(flow: Workflow[Any], **values: object) -> RunHandle:
    return RunHandle(Client().start_run(flow.name, input=values).id)


class Size(Enum):
    SMALL = 1


class Pair(NamedTuple):
    day: date
    price: Decimal


class Row(TypedDict):
    price: Decimal


@dataclass(frozen=True, slots=True)
class Line:
    price: Decimal
    data: bytes = b"abcd"
    tags: list[str] = field(default_factory=list)


@dataclass
class Derived:
    price: Decimal
    double: Decimal = field(init=False)

    def __post_init__(self) -> None:
        self.double = self.price * 2


class Contact(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)

    full_name: str
    phone: str | None = None

    @field_validator("phone")
    @classmethod
    def _strip(cls, phone: str) -> str:  # It never gets the default.
        return phone.strip()

    @computed_field
    def initial(self) -> str:
        return self.full_name[0]


class Node(BaseModel):
    pay: Decimal
    kids: list["Node"] = []


class Leaf(Node):
    size: int


class Box(BaseModel, Generic[T]):
    content: T


VALUES = [
    (Decimal, PRICE),
    (bytes, b"abcd"),
    (Size, Size.SMALL),
    (Pair, Pair(DAY, PRICE)),
    (Row, {"price": PRICE}),
    (Line, Line(PRICE)),
    (Derived, Derived(PRICE)),
    (Contact, Contact(full_name="Ada")),
    (Node, Node(pay=PRICE, kids=[Node(pay=PRICE)])),
    (Line | Node, Node(pay=PRICE)),
    (RootModel[list[date]], RootModel[list[date]]([DAY])),
    (Path, Path("a/b")),
    (HttpUrl, HttpUrl("https://example.com/a")),
    (Literal["a"], "a"),
    (tuple[date, Decimal], (DAY, PRICE)),
    (frozenset[date], frozenset({DAY})),
    (Sequence[Line], [Line(PRICE)]),
    (dict[date, list[Decimal]], {DAY: [PRICE]}),
    (Annotated[Decimal, Field(gt=0)], PRICE),
]


@pytest.mark.parametrize("is_annotated", [False, True])
@pytest.mark.parametrize(("annotation", "value"), VALUES, ids=[type(each).__name__ for _, each in VALUES])
def test_value_arrives_unchanged_on_every_route(annotation: Any, value: Any, is_annotated: bool) -> None:
    flow = Workflow("routes", create_model("Input", given=annotation, many=list[annotation]))
    got = []

    def written():
        return value

    def listed():
        return [value]

    def read(element, given, written, sent, fixed) -> None:
        got.extend([element, given, written, sent, fixed])

    written.__annotations__["return"] = annotation
    listed.__annotations__["return"] = list[annotation]
    if is_annotated:
        read.__annotations__ |= dict.fromkeys(("element", "given", "written", "sent", "fixed"), annotation)
    result = flow.step(written)
    sent = flow.receive("sent", annotation)
    flow.for_each(flow.step(listed), config={"fixed": value})(read)
    flow.for_each("many", config={"fixed": value}, step_id="again")(read)

    run = flow.start(flow.input_type(given=value, many=[value]))
    run.send(sent, value)

    assert [repr(each) for each in (run.result(result), *got)] == [repr(value)] * 11


@pytest.mark.parametrize(
    ("written_as", "write", "read_as", "expected"),
    [
        (dict, lambda: {"total": PRICE}, dict, {"total": PRICE}),
        (dict[str, Any], lambda: {"day": DAY}, None, {"day": DAY}),
        (None, lambda: [(DAY, PRICE)], list[tuple], [(DAY, PRICE)]),  # type: ignore[type-arg]
        (None, lambda: (each for each in [PRICE]), None, [PRICE]),
        (None, lambda: {"a": PRICE}.values(), list, [PRICE]),
        (None, lambda: {"pay": PRICE}, Node, Node(pay=PRICE)),
        (None, lambda: "2030-01-31", date, DAY),
        (None, lambda: [Line(PRICE), Size.SMALL, Path("a")], None, [Line(PRICE), Size.SMALL, Path("a")]),
        (dict, lambda: {(1, 2): Node(pay=PRICE)}, dict, {(1, 2): Node(pay=PRICE)}),
        (Node, lambda: Leaf(pay=PRICE, size=1), Node, Leaf(pay=PRICE, size=1)),
        (Box[Decimal], lambda: Box[Decimal](content=PRICE), Box, Box[Decimal](content=PRICE)),
        (dict, lambda: {"prices": map(Decimal, ["12.50"])}, dict, {"prices": [PRICE]}),
        (int, lambda: 1, float, 1.0),
        (Decimal, lambda: sum([]), None, Decimal(0)),
        (Decimal, lambda: PRICE, str | Decimal, PRICE),
    ],
)
def test_reader_decides_only_what_its_annotation_says(
    written_as: Any, write: Any, read_as: Any, expected: object
) -> None:
    flow = Workflow("loose")

    def read(value):
        return repr(value)

    write.__annotations__ = {"return": written_as} if written_as else {}
    read.__annotations__ = {"value": read_as} if read_as else {}
    flow.step(write, step_id="value")
    flow.step(read)

    assert flow.start().result("read") == repr(expected)


class Mean(BaseModel):
    value: float


@dataclass
class Range:
    low: float


@pytest.mark.parametrize("is_annotated", [False, True])
@pytest.mark.parametrize(
    ("annotation", "value", "shown"),
    [
        (float, math.inf, "Infinity"),
        (float | str, math.nan, "NaN"),
        (int, 2**64, str(2**64)),
        (set[int], {2**64}, [str(2**64)]),
        (dict[str, float], {"a": math.nan, "b": 1.0}, {"a": "NaN", "b": 1.0}),
        (Mean, Mean(value=math.nan), {"value": "NaN"}),
        (Range, Range(-math.inf), {"low": "-Infinity"}),
    ],
)
def test_result_keeps_a_number_that_json_lacks(
    annotation: Any, value: Any, shown: Any, is_annotated: bool
) -> None:
    flow = Workflow("numbers")

    def written():
        return value

    def listed():
        return [value]

    def read(element, written) -> str:
        return repr([element, written])

    if is_annotated:
        written.__annotations__["return"] = annotation
        listed.__annotations__["return"] = list[annotation]
        read.__annotations__ |= {"element": annotation, "written": annotation}
    flow.step(written)
    step = flow.for_each(flow.step(listed))(read)
    run = flow.start()

    assert run.result(step) == [read(value, value)]
    assert run.result("written") == shown


@pytest.mark.parametrize(
    "value", ["a\0", "\udcff", [math.nan, SecretStr("a")], SecretStr("a"), create_model("Local")(), object()]
)
def test_result_that_cannot_arrive_fails_the_step_that_wrote_it(value: object) -> None:
    flow = Workflow("lossy")
    flow.step(lambda: value, step_id="write")

    assert flow.start().wait().statuses == {"write": "failed"}


@pytest.mark.parametrize(
    "value", [Line(PRICE), Line(PRICE, b"\xff"), Derived(PRICE), Node(pay=PRICE), Contact(full_name="Ada")]
)
def test_model_or_dataclass_is_an_input_and_an_event(queue: InlineQueue, value: Any) -> None:
    flow = Workflow("whole", type(value))

    def announce(given):
        current_context().emit("placed", given)
        return given == value

    announce.__annotations__["given"] = type(value)
    step = flow.step(announce)

    assert flow.start(value).result(step)
    assert start_by_name(flow, **queue.attempts[0].events[0][1]).result(step)


def test_field_of_an_input_that_contains_itself_can_be_read() -> None:
    flow = Workflow("tree", Node)
    double = flow.step(lambda pay: pay * 2, step_id="double")

    assert flow.start(Node(pay=PRICE)).result(double) == Decimal(25)
    assert parse_definition(flow.definition).prepare_start({"pay": 1})[0] == {"pay": 1, "kids": []}


Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


class Bill(BaseModel):
    price: Cents
    tip: Cents = 5
    fee: int = 0

    @model_validator(mode="after")
    def _add_fee(self) -> Self:
        if self.price < 0:
            raise ValueError("A price is not negative")
        self.fee += 1
        return self


def test_validators_transform_an_input_once() -> None:
    flow = Workflow("bill", Bill)

    @flow.step
    def first(price: Cents, tip, fee: int) -> list[int]:
        return [price, tip, fee]

    @flow.step
    def second(first, bill: Bill, price: Annotated[Cents, Field(gt=0)] | None):
        return [*first, bill.price, bill.fee, price]

    for run in (start_by_name(flow, price=2), flow.start({"price": 2}), flow.start(Bill(price=2))):
        assert run.result(second) == [200, 5, 1, 200, 1, 200]


def test_model_that_would_be_transformed_again_is_refused_where_it_is_written() -> None:
    flow = Workflow("bill", Bill)
    note = flow.receive("note", Bill)
    run = start_by_name(flow, price=2)
    writers: list[Any] = [
        lambda bill: Client().start_run("bill", input=bill),
        lambda bill: Client().emit("billed", bill),
        lambda bill: run.send(note, bill),
        lambda bill: run.send("note", bill),
    ]

    for write in writers:
        with pytest.raises(InvalidInput, match="must leave its own output"):
            write(Bill(price=0))


def test_no_function_runs_on_an_invalid_input(queue: InlineQueue) -> None:
    flow = Workflow("bill", Bill)
    tolerated = flow.step(lambda: None, step_id="tolerated", tolerance=1)
    charge = flow.step(lambda: None, step_id="charge", needs=[tolerated])
    flow.step(lambda: None, step_id="tidy", needs=[charge], when="always")
    flow.undo(charge, step_id="refund")(lambda: None)

    with pytest.raises(RunFailed, match="A price is not negative") as raised:
        start_by_name(flow, price=-1).result(charge)

    assert (queue.attempts, raised.value.run.owed_undos) == ([], [])


def test_input_is_validated_on_a_queue_that_the_application_uses() -> None:
    flow = Workflow("bill", Bill)
    review = flow.approval("review")
    assert {each.kind.queue for each in flow.list_handlers()} == {"general"}

    flow.step(lambda: None, step_id="charge", needs=[review], queue="billing")
    assert {each.kind.queue for each in flow.list_handlers()} == {"billing"}


def test_validator_that_the_run_has_outdated_does_not_stop_it(queue: InlineQueue) -> None:
    users = set[str]()

    class Signup(BaseModel):
        name: str
        email: Annotated[str, AfterValidator(lambda text: text.lower())]
        due: datetime

        @field_validator("name", "due")
        @classmethod
        def _is_new(cls, value: Any) -> Any:
            assert value not in users if isinstance(value, str) else value > queue.now
            return value

    flow = Workflow("signup", Signup)
    create = flow.step(
        lambda name: users.add(name), step_id="create", needs=[flow.wait("pause", until="due")]
    )
    greet = flow.step(lambda email: email, step_id="greet", needs=[create])
    queue.freeze_time()
    run = start_by_name(flow, name="ada", email="ADA@example.com", due=queue.now + timedelta(days=1))

    queue.advance_time("2d")

    assert run.result(greet) == "ada@example.com"


def test_open_run_finishes_after_its_input_has_gained_a_field(queue: InlineQueue) -> None:
    for fields in ({}, dict[str, Any](customer=str)):
        flow = Workflow("grown", create_model("Input", price=Decimal, **fields))
        double = flow.step(lambda price: price * 2, step_id="double")
        if not fields:
            queue.save_definition(flow.definition)

    assert start_by_name(flow, price=PRICE).result(double) == Decimal(25)


class Mailing(BaseModel):
    users: Annotated[list[str], AfterValidator(lambda names: sorted({name.lower() for name in names}))]


def bill(user: str) -> str:
    if user in ("a", "c"):
        raise PermanentError("Declined") if user == "a" else Skip()
    return f"bill of {user}"


def test_results_of_a_fan_out_line_up_if_the_reader_accepts_none() -> None:
    flow = Workflow("mailing", Mailing)
    flow.for_each(flow.for_each("users", tolerance=1)(bill), step_id="sent")(lambda text: text.upper())

    @flow.step
    def report(users: list[str], sent: list[str | None]) -> dict[str, str | None]:
        return dict(zip(users, sent, strict=True))

    with pytest.warns(UserWarning, match=r"list\[T \| None\]") as warned:
        short = flow.step(lambda sent: sent, step_id="short")
    run = start_by_name(flow, users=["D", "c", "B", "a"])

    assert run.result(report) == {"a": None, "b": "BILL OF B", "c": None, "d": "BILL OF D"}
    assert run.result(short) == ["BILL OF B", "BILL OF D"]
    assert warned[0].filename == __file__


def test_fan_out_without_a_list_has_no_places() -> None:
    flow = Workflow("mailing")
    flow.for_each(flow.step(lambda: bill("c"), step_id="users"))(bill)

    @flow.step(when="always")
    def report(bill: list[str | None]) -> int:
        return len(bill)

    assert flow.start().result(report) == 0


def test_fan_out_has_a_job_for_each_element_that_the_validator_leaves() -> None:
    flow = Workflow("mailing", Mailing)
    bills = flow.for_each("users")(bill)

    assert start_by_name(flow, users=["b", "B"]).result(bills) == ["bill of b"]


def test_values_are_stored_as_on_a_server() -> None:
    flow = Workflow("stored", create_model("Input", text=str))
    flow.step(lambda: {"zebra": 9, "ox": 1}, step_id="animals")
    first = flow.step(lambda animals: next(iter(animals)), step_id="first")
    flow.receive("paid", int)
    run = start_by_name(flow, text="")

    assert run.step_result(first) == "zebra"
    with pytest.raises(ApiError, match="type: integer"):
        run.send("paid", "five")
    with pytest.raises(ApiError, match="Put them in one field"):
        Client().start_run("stored", input={str(number): "x" * 100 for number in range(5_000)})
    with pytest.raises(ApiError, match="printable"):
        Client().start_run("stored", input={"text": ""}, key="")


def test_schema_that_cannot_be_checked_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane_sdk._values.json_schemas._HAS_JSONSCHEMA", False)
    flow = Workflow("tree", Node)
    flow.step(lambda: None, step_id="act")

    with pytest.warns(UserWarning, match="Install jsonschema"):
        assert start_by_name(flow, pay=[]).status() == "failed"


def test_credential_in_a_default_stays_in_the_worker() -> None:
    flow = Workflow("load")

    @flow.step
    def load(
        dsn: str = "postgresql://app:app@localhost/app", api_key: str = "Zq7madeUp42x", max_tokens: int = 5
    ) -> int:
        return len(dsn + api_key)

    assert parse_definition(flow.definition).steps[0].config == {"max_tokens": 5}
    assert flow.start().result(load) == load()


@pytest.mark.parametrize("annotation", [None, dict, Box])
@pytest.mark.parametrize(
    "forged",
    [
        {"__runlane_type__": "date", "value": "2030-01-31"},
        {"zebra": 1, "$": ["dataclass", "forged", {}]},
        {"value": 1, "__runlane_snapshot__": '{"$": ["dataclass", "forged", {}]}'},
    ],
)
def test_data_that_imitates_a_tag_creates_no_object(
    forged: Any, annotation: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "runlane_sdk._values.snapshots._Reader._find_class", find_class := Mock(return_value=Box)
    )
    flow = Workflow("forged")
    sent = flow.receive("sent", dict)

    def relay(sent):
        return Box(content=sent) if annotation is Box else sent

    relay.__annotations__ = {"return": annotation} if annotation else {}
    step = flow.step(relay)
    run = flow.start()
    run.send(sent, forged)

    assert run.result(step) == step(forged)
    assert "forged" not in [each.args[0] for each in find_class.call_args_list]


def test_default_need_not_be_valid_as_in_pydantic() -> None:
    flow = Workflow("notes", create_model("Input", note=(str, None), title=(str, Field("", min_length=1))))

    @flow.step
    def show(note: str, title: str) -> str:
        return repr([note, title])

    assert flow.start().result(show) == start_by_name(flow).result(show) == "[None, '']"


class Ticket(BaseModel):
    order: str
    seats: int = 1
    trace: UUID = Field(default_factory=uuid4)


@dataclass
class PlainTicket:
    order: str
    seats: int = 1
    trace: UUID = field(default_factory=uuid4)


@pytest.mark.parametrize(("cls", "build"), [(Ticket, Ticket), (Ticket, dict), (PlainTicket, PlainTicket)])
def test_generated_field_does_not_make_another_input(cls: Any, build: Any) -> None:
    flow = Workflow("ticket", cls, key="order", reuse=True)
    flow.step(lambda: None, step_id="act")

    assert flow.start(build(order="a")) == flow.start(build(order="a"))
    for other in (build(order="a", seats=2), {"order": "a", "trace": uuid4()}):
        with pytest.raises(ApiError, match="another input"):
            flow.start(other)


def test_key_is_made_from_the_validated_fields() -> None:
    model = create_model("Input", name=Annotated[str, AfterValidator(lambda text: text.lower())])
    flow = Workflow("names", model, key="name")
    flow.step(lambda: None, step_id="act")

    assert flow.start({"name": "ADA"}) == flow.find("ada")


class Payment(BaseModel):
    order: Annotated[str, AfterValidator(lambda text: text.lower())]
    price: Cents


def test_key_that_runs_once_does_not_run_again_in_another_spelling(queue: InlineQueue) -> None:
    flow = Workflow("payments", Payment, key="order", reuse=True)
    charge = flow.step(lambda price: price, step_id="charge")
    run = flow.start({"order": "A7", "price": 2})

    assert run == flow.find("a7") == start_by_name(flow, order="a7", price=2)
    with pytest.raises(RunFailed, match="from 'A7' to 'a7'"):
        start_by_name(flow, order="A7", price=2).result(charge)
    assert [each.result for each in queue.attempts] == [200]


@pytest.mark.parametrize(
    ("annotation", "reuse"), [(Annotated[str, AfterValidator(str.lower)], None), (UUID, True)]
)
def test_other_spelling_of_a_key_runs_if_that_repeats_no_order(annotation: Any, reuse: bool | None) -> None:
    flow = Workflow(
        "payments", create_model("Input", order=annotation, price=Cents), key="order", reuse=reuse
    )
    charge = flow.step(lambda price: price, step_id="charge")

    assert start_by_name(flow, order=str(UUID(int=10)).upper(), price=2).result(charge) == 200


def test_input_takes_other_fields_only_if_its_model_says_so() -> None:
    def start(config: ConfigDict) -> object:
        flow = Workflow("listener", create_model("Input", __config__=config, price=Decimal))
        step = flow.step(lambda price: price, step_id="read")
        return start_by_name(flow, price=PRICE, note="").result(step)

    with pytest.raises(ApiError, match='extra="ignore"'):
        start(ConfigDict())
    assert start(ConfigDict(extra="ignore")) == PRICE


def test_input_need_not_read_the_format_that_it_writes() -> None:
    class Report(BaseModel):
        day: date

        @field_serializer("day")
        def _format(self, day: date) -> str:
            return f"{day:%d.%m.%Y}"

    flow = Workflow("report", Report)
    step = flow.step(lambda day: day, step_id="read")

    assert flow.start(Report(day=DAY)).result(step) == DAY


def test_event_has_the_same_json_from_a_dict_as_from_a_model(queue: InlineQueue) -> None:
    flow = Workflow("events")
    data = {"price": PRICE, "days": [DAY], "node": Node(pay=PRICE)}
    flow.step(lambda: current_context().emit("paid", data), step_id="announce")

    flow.start()

    expected = {"price": "12.50", "days": ["2030-01-31"], "node": {"pay": "12.50", "kids": []}}
    assert queue.attempts[0].events == [("paid", expected)]


def test_secret_is_reported_at_import() -> None:
    with pytest.warns(UserWarning, match="look the secret up"):
        flow = Workflow("login", create_model("Input", password=SecretStr))

    def token() -> SecretStr:
        return SecretStr("a")

    with pytest.raises(InvalidInput, match="returns a secret"):
        flow.step(token)
    with pytest.raises(InvalidInput, match="would arrive masked"):
        flow.start({"password": SecretStr("a")})


def test_outdated_input_that_has_no_snapshot_keeps_its_validated_values() -> None:
    taken = set[int]()

    class Login(BaseModel):
        password: SecretStr
        price: Cents

        @model_validator(mode="after")
        def _is_new(self) -> Self:
            assert self.price not in taken
            return self

    with pytest.warns(UserWarning, match="has a secret"):
        flow = Workflow("login", Login)
    flow.step(lambda price: taken.add(price), step_id="take")

    @flow.step
    def read(take, login: Login, price):
        return [login.password.get_secret_value(), login.price, price]

    assert start_by_name(flow, password="a", price=2).result(read) == ["a", 200, 200]


class Reading(BaseModel):
    at: datetime
    weights: dict[str, float]


@pytest.mark.parametrize("weight", [-0.0, 1e22])
def test_number_that_the_database_rewrites_costs_an_input_no_detail(weight: float) -> None:
    flow = Workflow("readings", Reading)
    given = Reading(at=datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")), weights={"zz": weight, "a": 1})

    @flow.step
    def show(reading: Reading) -> str:
        return repr(reading)

    assert flow.start(given).result(show) == repr(given)


def test_pure_path_is_a_result_like_any_path() -> None:
    flow = Workflow("paths")

    @flow.step
    def locate() -> PurePosixPath:
        return PurePosixPath("/srv/a")

    @flow.step
    def show(locate) -> str:
        return repr(locate)

    assert flow.start().result(show) == "PurePosixPath('/srv/a')"
