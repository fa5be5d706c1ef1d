"""Workflows with large values, and scenarios that play them with any client, offline or on a server."""

import hashlib
from collections.abc import Callable
from decimal import Decimal
from typing import Any

from pydantic import BaseModel, field_validator

from runlane_sdk import Client, PermanentError, RunHandle, Workflow, current_step, task

WAIT_S = 2_400


def make_text(seed: object, size: int) -> str:
    """Return text that PostgreSQL cannot compress much."""
    return hashlib.shake_128(str(seed).encode()).hexdigest(size // 2)


class Document(BaseModel):
    name: str
    price: Decimal
    text: str


class Batch(BaseModel):
    customer: str
    documents: list[Document]


class CheckedBatch(Batch):
    @field_validator("documents")
    @classmethod
    def _double(cls, documents: list[Document]) -> list[Document]:
        return [each.model_copy(update={"price": 2 * each.price}) for each in documents]


def list_documents(count: int, size: int) -> list[Document]:
    return [Document(name=f"d{n}", price=Decimal("1.50"), text=make_text(n, size)) for n in range(count)]


def greet(customer: str) -> str:
    return f"{customer} {len(current_step().idempotency_key)}"


def measure(document: Document) -> tuple[str, Decimal, int]:
    return document.name, document.price, len(document.text)


def count(documents: list[Document]) -> int:
    return len(documents) + len(current_step().input["documents"])


reading = Workflow("reading", Document)
read = reading.step(measure)

indexing = Workflow("indexing", Batch, key="customer", reuse=True)
checked_indexing = Workflow("checked_indexing", CheckedBatch)
for _each in (indexing, checked_indexing):
    _each.step(greet)
    _each.for_each("documents")(measure)
    _each.step(count)

delegating = Workflow("delegating", Batch)
delegated = delegating.children("delegated", reading, "documents", result=read)


class Listing(BaseModel):
    names: int
    size: int = 0


listing = Workflow("listing", Listing)


@listing.step
def objects(names: int) -> list[str]:
    return [f"bucket/2027/01/object-{n:06}.parquet" for n in range(names)]


@listing.step
def model(size: int) -> str:
    return make_text("model", size)


@listing.for_each(objects)
async def copy(name: str, model: str) -> int:
    return int(name[-14:-8]) + len(model)


@listing.step
def total(copy: list[int]) -> int:
    return sum(copy)


class Report(BaseModel):
    title: str
    rows: dict[str, Decimal]
    body: str


class Request(BaseModel):
    size: int
    fails: bool = False


reporting = Workflow("reporting", Request)


def make_report(size: int) -> Report:
    return Report(
        title="Q1", rows={"z": Decimal("1.0"), "a": Decimal(2)}, body=make_text("report", size) + "ż"
    )


@reporting.step
def render(size: int) -> Report:
    return make_report(size)


@reporting.undo(render)
def retract(result: Report) -> int:
    return len(result.body)


@reporting.step
def publish(render: Report, fails: bool) -> list[str]:
    if fails:
        raise PermanentError("The site is down.")
    return [*render.rows, render.body[-1]]


class Chat(BaseModel):
    user: str
    history: list[str] = []


chat = Workflow("chat", Chat, key="user")
message = chat.receive("message", str, timeout="1h")


@chat.step
def transcript(history: list[str], message: str) -> list[int]:
    return [len(each) for each in [*history, message]]


@chat.repeat
def answer(state: Chat, message: str, transcript: list[int]) -> Chat | None:
    return None if message == "bye" else Chat(user=state.user, history=[*state.history, message])


@task(name="order_reading")
def order_reading(size: int) -> None:
    reading.follow_up(list_documents(1, size)[0])


IMITATION = {"bytes": 5, "__runlane_large__": "a" * 64}


class Envelope(BaseModel):
    data: dict[str, Any]


forwarding = Workflow("forwarding", Envelope)


@forwarding.step
def enclose(data: dict[str, Any]) -> list[Any]:
    return [data, current_step().input["data"]]


@forwarding.for_each(enclose)
def forward(data: Any) -> Any:
    return data


def forward_imitation(client: Client) -> RunHandle:
    run = forwarding.start(Envelope(data=IMITATION), client=client)
    assert run.result(forward, WAIT_S) == run.wait().results["enclose"] == [IMITATION] * 2
    return run


def index_documents(client: Client, count: int = 200, size: int = 5_000) -> RunHandle:
    documents = list_documents(count, size)
    for workflow, price in ((checked_indexing, "3.00"), (indexing, "1.50")):
        values = {"customer": "ada", "documents": [each.model_dump() for each in documents]}
        run = workflow.start(values, client=client)
        measured = run.result(workflow.steps["measure"], WAIT_S)
        assert measured == [(each.name, Decimal(price), size) for each in documents]
        assert (run.result("greet"), run.result("count")) == ("ada 36", 2 * count)
    assert indexing.start(Batch(customer="ada", documents=documents), client=client).id == run.id
    return run


def delegate_documents(client: Client) -> RunHandle:
    run = delegating.start(Batch(customer="ada", documents=list_documents(2, 300_000)), client=client)
    assert run.result(delegated, WAIT_S) == [(name, Decimal("1.50"), 300_000) for name in ("d0", "d1")]
    return run


def copy_objects(client: Client, names: int = 20_000, size: int = 0) -> RunHandle:
    run = listing.start(Listing(names=names, size=size), client=client)
    assert run.result(total, WAIT_S) == sum(range(names)) + names * size
    return run


def publish_report(client: Client) -> RunHandle:
    run = reporting.start(Request(size=2_000_000), client=client)
    assert run.result(publish, WAIT_S) == ["z", "a", "ż"]
    assert run.result(render) == make_report(2_000_000)
    assert run.wait().results["render"]["body"] == make_report(2_000_000).body
    return run


def retract_report(client: Client) -> RunHandle:
    run = reporting.start(Request(size=300_000, fails=True), client=client)
    assert run.wait(WAIT_S).results["retract"] == 300_001
    return run


def hold_chat(client: Client, turns: int = 50, size: int = 20_000) -> RunHandle:
    for turn in range(turns):
        run = chat.send(message, make_text(turn, size), key=str(turn), start=Chat(user="ada"), client=client)
    run.send(message, "bye", key="bye")
    assert run.result(transcript, WAIT_S) == [size] * turns + [3]
    assert run.wait().input["history"][-1] == make_text(turns - 1, size)
    return run


QUICK: dict[str, Callable[[Client], RunHandle]] = {
    "input": lambda client: index_documents(client, 3, 100_000),
    "children": delegate_documents,
    "shared": lambda client: copy_objects(client, 3, 300_000),
    "imitation": forward_imitation,
    "report": publish_report,
    "undo": retract_report,
    "chat": lambda client: hold_chat(client, 2, 300_000),
}
FULL: dict[str, Callable[[Client], RunHandle]] = {
    "200 documents": index_documents,
    "20,000 names": copy_objects,
    "50 turns": hold_chat,
}


@task(name="file_order", concurrency=1, per="order.customer")
def file_order(order: dict[str, str]) -> None: ...
