"""Only plain data passes between steps. Other classes are refused as early as they can be known."""

import enum
import re
import threading
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import Annotated, Any, Literal, Self, cast
from uuid import uuid4

import pytest
from pydantic import BaseModel, ConfigDict, Field, PlainSerializer, SecretStr, model_validator
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

from runlane_sdk import ApiError, Client, InvalidInput, Workflow, task
from runlane_sdk._values.snapshots import restore_snapshot, take_snapshot
from runlane_sdk._values.values import ValueType
from runlane_sdk.testing import runlane_event_loop, runlane_queue  # noqa: F401

pytestmark = pytest.mark.usefixtures("runlane_queue")


class Base(MappedAsDataclass, DeclarativeBase): ...


class Row(Base):
    __tablename__ = "rows"
    id: Mapped[int] = mapped_column(primary_key=True)


class Titled(BaseModel):
    title: str = "a"


class Tracked(Titled):
    """Like the documents of some ORMs, it has a slot that only its constructor fills."""

    __slots__ = ("changes",)

    def __init__(self, **values: Any) -> None:
        super().__init__(**values)
        object.__setattr__(self, "changes", [])


class Inherited(Tracked): ...


@dataclass
class Session:
    password: SecretStr | None


class Limited(BaseModel):
    password: Annotated[SecretStr, Field(min_length=1)]
    error: type[Exception]


class Required(BaseModel):
    token: str = Field(exclude=True)

    @model_validator(mode="after")
    def _check(self) -> Self:
        return self


class Page(BaseModel):
    items: list[Tracked] = []


class Hiding(BaseModel):
    token: str = Field(default="", exclude=True)


class Login(BaseModel):
    password: SecretStr


class Connected(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)
    done: threading.Event | None


class Derived(BaseModel):
    name: str = "Ada"
    initial: str = Field(default="", exclude=True)

    @model_validator(mode="after")
    def _derive(self) -> Self:
        self.initial = self.name[0]
        return self


@dataclass(slots=True)
class Slotted:
    count: int = 1


class Cached(BaseModel):
    password: Annotated[SecretStr, PlainSerializer(SecretStr.get_secret_value)] = SecretStr("a")
    kind: Literal["a"] = "a"
    when: datetime | None = None

    @cached_property
    def size(self) -> int:
        return 1


def build_workflow(annotation: Any, value: object = None) -> tuple[Workflow[Any], list[object]]:
    workflow = Workflow("plain_data")
    calls: list[object] = []

    def make():  # type: ignore[no-untyped-def]
        calls.append("make")
        return value

    if annotation:
        make.__annotations__["return"] = annotation
    workflow.step(make)

    @workflow.step
    def use(make: Any) -> None:
        calls.append(make)

    return workflow, calls


@pytest.mark.parametrize(
    ("annotation", "problem"),
    [
        (Tracked, "Tracked is not plain data.*Pass an ID"),
        (dict[str, Page] | None, "Tracked is not plain data"),
        (Hiding, "Hiding.token has exclude=True"),
        (Inherited, "Inherited is not plain data"),
        (list[Login], "Login.password has a secret"),
        (list[SecretStr], "It has a secret"),
        (Session, "Session.password has a secret"),
        (Limited, "Limited.password has a secret"),
        (Required, "Required.token has exclude=True"),
        (Connected, "Connected.done has the type Event, which is not plain data"),
    ],
)
def test_annotation_that_cannot_pass_is_refused_before_any_step_runs(
    annotation: Any, problem: str, caplog: pytest.LogCaptureFixture
) -> None:
    workflow, calls = build_workflow(annotation)

    with pytest.raises(ApiError, match=f"step 'make'.*{problem}"):
        workflow.start()

    assert not calls
    assert list(workflow.spec.refusals) == caplog.messages != []


def test_input_and_signal_must_be_plain_data_too() -> None:
    workflow = Workflow("plain_data", Page)
    workflow.receive("edit", Tracked, timeout="1h")
    workflow.receive("login", Hiding, timeout="1h")

    assert [each.split(" cannot")[0] for each in workflow.list_refusals()] == [
        "The input of 'plain_data'",
        "The result of step 'edit' of 'plain_data'",
    ]


@pytest.mark.parametrize("value", [Derived(), Slotted(), Cached()], ids=repr)
def test_plain_class_passes(value: object) -> None:
    workflow, calls = build_workflow(type(value), value)

    workflow.start()

    assert calls == ["make", value]


@pytest.mark.parametrize(
    ("annotation", "value"), [(None, {"rows": [Row(1)]}), (Titled, Tracked()), (None, object())]
)
def test_object_that_no_annotation_shows_is_refused_when_it_is_returned(
    annotation: Any, value: object
) -> None:
    workflow, calls = build_workflow(annotation, value)

    (cause,) = workflow.start().wait().causes

    assert "is not plain data" in cause
    assert "Pass an ID" in cause
    assert calls == ["make"]


@dataclass
class Ticket:
    title: str = "a"

    def __post_init__(self) -> None:
        self.number = uuid4()
        self.tags: list[str] = []


@dataclass
class Configured:
    def __post_init__(self) -> None:
        self.password = "from the environment"
        self._lock = threading.Lock()


class Doubled(BaseModel):
    def __init__(self, **values: Any) -> None:
        super().__init__(**values)
        object.__setattr__(self, "factor", 2)


def test_attribute_that_is_no_field_arrives_unchanged() -> None:
    ticket = Ticket()
    ticket.tags.append("urgent")
    workflow, calls = build_workflow(list[Ticket], [ticket])

    workflow.start()

    assert vars(cast("Any", calls[1])[0]) == vars(ticket)


@dataclass
class Price:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100
        self.label = f"{self.cents}c"


def test_converted_field_arrives_with_the_attribute_that_is_derived_from_it() -> None:
    workflow, calls = build_workflow(Price, Price(2))

    workflow.start()

    assert vars(calls[1]) == {"cents": 200, "label": "200c"}


def test_regular_expression_keeps_its_flags() -> None:
    pattern = re.compile("a", re.IGNORECASE)
    workflow, calls = build_workflow(re.Pattern[str], pattern)

    workflow.start()

    assert calls[1] == pattern


@pytest.mark.parametrize("value", [Configured(), Doubled()], ids=repr)
def test_attribute_that_its_class_sets_again_is_not_stored(value: object) -> None:
    declared = ValueType(type(value))

    assert declared.dump_result(value) == ({}, None)
    assert vars(declared.restore_result({}, None)).keys() == vars(value).keys()


def test_attribute_that_cannot_arrive_is_named() -> None:
    changed = Doubled()
    vars(changed)["factor"] = 3

    with pytest.raises(InvalidInput, match=r"Doubled\.factor is no field"):
        ValueType(Doubled).dump_result(changed)


def test_stored_object_with_hidden_state_is_built_by_its_own_constructor() -> None:
    restored = restore_snapshot(take_snapshot(Tracked(title="b")) or "", [Tracked], lambda _: None)

    assert (restored.title, restored.changes) == ("b", [])


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Grant(BaseModel):
    access: Access


@task(name="plain_data.grant")
def grant(access: Access) -> Access:
    return access


@pytest.mark.parametrize("access", [Access.READ | Access.WRITE, Access(0), Access.READ])
def test_flags_can_be_combined(access: Access) -> None:
    workflow = Workflow("plain_data", Grant)
    step = workflow.step(grant)

    assert workflow.start(Grant(access=access)).result(step) == access
    assert "enum" not in grant.kind.payload_schema["$defs"]["Access"]
    with pytest.raises(ApiError, match="does not fit"):
        Client().start_run("plain_data", input={"access": 4})


class Add(BaseModel):
    sku: str


class Remove(BaseModel):
    sku: str = Field(min_length=2)


def build_cart() -> tuple[Workflow[Any], Any, Any]:
    cart = Workflow("plain_data")
    message = cart.receive("message", Add | Remove, timeout="1h")

    @cart.step
    def name_class(message: Add | Remove) -> str:
        return type(message).__name__

    return cart, message, name_class


@pytest.mark.parametrize("value", [Add(sku="tea"), Remove(sku="tea")], ids=repr)
def test_signal_keeps_its_class_among_models_with_the_same_fields(value: Add | Remove) -> None:
    cart, message, name_class = build_cart()
    run = cart.start()

    run.send(message, value)

    assert (run.result(name_class), run.result(message)) == (type(value).__name__, value)


def test_class_that_a_sender_chooses_still_validates_the_signal() -> None:
    run = build_cart()[0].start()
    forged = take_snapshot(Remove.model_construct(sku="x"))

    run.client.post(f"/v1/runs/{run.id}/steps/message/send", {"value": {"sku": "x"}, "snapshot": forged})

    assert run.wait().statuses["name_class"] == "failed"
