"""Children, chains and steps that are called off, in Python and without a server."""

from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, field_validator

from runlane_sdk import ApiError, Failure, InvalidInput, PermanentError, RunFailed, Workflow
from runlane_sdk.outcomes import CancelOutcome
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401


class Price(BaseModel):
    amount: Decimal = Decimal(1)


class Basket(BaseModel):
    first: Price = Price()
    prices: list[Price] = []


class Taxed(BaseModel):
    """Its validator gives another value each time that it runs."""

    amount: int

    @field_validator("amount")
    @classmethod
    def _add_tax(cls, amount: int) -> int:
        return amount + 1


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("runlane_queue")


def double(amount: Decimal) -> Decimal:
    if amount < 0:
        raise PermanentError("The price is negative.")
    return 2 * amount


def forever(price: Price) -> Price | None:
    return Price(amount=price.amount + 1)


def _create_kid() -> Workflow[Price]:
    kid = Workflow("kid", Price)
    kid.step(double)
    return kid


def _call_saga_from_saga(flow: Workflow[Basket], kid: Workflow[Price]) -> object:
    def undo() -> None: ...
    def later() -> None: ...

    kid.undo(kid.steps["double"])(undo)
    flow.undo(flow.step(later, needs=[flow.child("paid", kid, "first")]))(undo)
    return flow.spec


@pytest.mark.parametrize(
    ("mistake", "remedy"),
    [
        (lambda flow, _kid: flow.child("paid", "kid"), "Pass a Workflow"),
        (lambda flow, _kid: flow.child("paid", flow), "use repeat"),
        (lambda flow, kid: flow.child("paid", kid, "prices"), "runs 'kid', which takes"),
        (lambda flow, kid: flow.children("paid", kid, "first"), "list"),
        (lambda flow, kid: flow.child("paid", kid, "first", result=flow.wait("w", "1m")), "a step of 'kid'"),
        (lambda flow, kid: flow.children("paid", kid, "prices", concurrency=201), "200"),
        (lambda flow, _kid: flow.repeat(forever, config={"price": Price()}), "`Basket | None`"),
        (lambda _flow, kid: [kid.repeat(forever, step_id=each) for each in "ab"], "Decide in one step"),
        (lambda flow, _kid: flow.approval("allow", unless=flow.wait("w", "1m")), "unless"),
        (_call_saga_from_saga, "Give the step an undo, or make it a pivot"),
    ],
)
def test_mistake_is_refused_with_a_remedy(mistake: Callable[..., object], remedy: str) -> None:
    with pytest.raises(InvalidInput) as raised:
        mistake(Workflow("flow", Basket), _create_kid())

    assert remedy in str(raised.value)


@pytest.mark.usefixtures("queue")
def test_results_keep_their_types_and_line_up_with_failures() -> None:
    kid = _create_kid()
    flow = Workflow("flow", Basket)
    doubled = flow.children("doubled", kid, "prices", result=kid.steps["double"], tolerance=1)
    seen: list[object] = []

    @flow.step
    def explained(doubled: list[Decimal | Failure]) -> None:
        seen.extend(each.code if isinstance(each, Failure) else each for each in doubled)

    prices = [Price(amount=Decimal(each)) for each in ("1.10", "-1", "3")]
    run = flow.start(Basket(prices=prices))

    assert run.result(doubled) == [Decimal("2.20"), Decimal(6)]
    assert seen == [Decimal("2.20"), "task_failed", Decimal(6)]
    assert [child.status() for child in run.children(doubled)] == ["completed", "failed", "completed"]


@pytest.mark.usefixtures("queue")
def test_validators_do_not_run_again_for_a_child_or_the_next_run() -> None:
    kid = Workflow("kid", Taxed)
    flow = Workflow("flow", Taxed)
    seen: list[int] = []

    @kid.step
    def note(amount: int) -> None:
        seen.append(amount)

    @flow.repeat(needs=[flow.child("noted", kid)])
    def again(taxed: Taxed) -> Taxed | None:
        return taxed if len(seen) < 3 else None

    flow.start(Taxed(amount=100)).wait()

    assert seen == [101, 101, 101]


@pytest.mark.usefixtures("queue")
def test_cancellation_undoes_the_child_before_its_parent() -> None:
    kid = Workflow("kid")
    flow = Workflow("flow")
    undone: list[str] = []

    def act() -> None: ...
    def undo(name: str) -> None:
        undone.append(name)

    kid.undo(kid.step(act), config={"name": "child"})(undo)
    kid.approval("allow", needs=[kid.steps["act"]])
    flow.undo(flow.step(act), config={"name": "parent"})(undo)
    flow.child("called", kid, needs=[flow.steps["act"]])
    run = flow.start()

    assert run.cancel() is CancelOutcome.CANCELLED
    assert undone == ["child", "parent"]
    assert [child.status() for child in run.children("called")] == ["cancelled"]


def test_no_tolerance_covers_a_child_that_owes_an_undo(queue: InlineQueue) -> None:
    kid = Workflow("kid")
    flow = Workflow("flow")

    def act() -> str:
        return "receipt"

    def undo(result: str) -> None: ...

    kid.undo(kid.step(act, max_attempts=1))(undo)
    called = flow.child("called", kid, tolerance="100%")
    queue.fail(kid.steps["act"], TimeoutError(), after_effect=True)

    with pytest.raises(RunFailed, match="ended with a pending compensation"):
        flow.start().result(called)


@pytest.mark.parametrize(("silence", "reminders"), [("2d", 0), ("4d", 1)])
def test_reply_calls_off_the_reminder(queue: InlineQueue, silence: str, reminders: int) -> None:
    flow = Workflow("flow")
    reply = flow.receive("reply", str)
    sent: list[str] = []

    @flow.step(needs=[flow.wait("later", "3d", unless=reply)])
    def remind() -> None:
        sent.append("reminder")

    queue.freeze_time()
    run = flow.start()
    queue.advance_time(silence)
    run.send(reply, "yes")

    assert (run.status(), len(sent)) == ("completed", reminders)


@pytest.mark.usefixtures("queue")
def test_runaway_chain_fails_the_test_where_a_server_would_pause_it() -> None:
    flow = Workflow("flow", Price)
    flow.repeat(burst=5)(forever)

    with pytest.raises(PermanentError, match="has repeated 5 times"):
        flow.start(Price())


def test_chain_that_waits_passes_its_burst_and_can_be_cancelled(queue: InlineQueue) -> None:
    flow = Workflow("flow", Price)
    flow.repeat(burst=5, needs=[flow.wait("pause", "1d")])(forever)
    queue.freeze_time(datetime(2030, 1, 1, tzinfo=UTC))
    run = flow.start(Price())

    queue.advance_time("20d")

    assert run.cancel() is CancelOutcome.CANCELLED
    assert (run.status(), run.wait().iteration) == ("cancelled", 21)


def test_cancelling_a_parent_stops_a_chain_that_is_past_its_pivot(queue: InlineQueue) -> None:
    kid = Workflow("kid", Price)
    kid.repeat(needs=[kid.wait("month", "30d", needs=[kid.step(double, pivot=True)])])(forever)
    flow = Workflow("flow", Price)
    billed = flow.child("billed", kid)
    queue.freeze_time()
    run = flow.start(Price())

    assert run.cancel() is CancelOutcome.CANCELLED
    queue.advance_time("100d")

    assert (run.wait().status, run.wait().unknown_pivots) == ("failed", [])
    assert run.children(billed)[0].wait().iteration == 2


@pytest.mark.usefixtures("queue")
def test_approval_of_an_earlier_run_does_not_pass_the_next_one() -> None:
    flow = Workflow("flow", Price)
    allow = flow.approval("allow")
    flow.repeat(needs=[allow])(forever)
    run = flow.start(Price())

    run.approve(allow)
    with pytest.raises(ApiError, match="is completed"):
        run.approve(allow)
    assert run.client.get_latest_run(run.id).iteration == 2
    run.latest().approve(allow)
    assert run.client.get_latest_run(run.id).iteration == 3


@pytest.mark.usefixtures("queue")
def test_chain_needs_a_key_for_each_value() -> None:
    flow = Workflow("flow", Price)
    go = flow.receive("go", bool)
    flow.repeat(needs=[go])(forever)

    with pytest.raises(ApiError) as raised:
        flow.start(Price()).send(go, True)

    assert raised.value.code == "step.key"


def test_undo_of_a_child_with_a_result_gets_that_result(queue: InlineQueue) -> None:
    refunds = []
    kid = Workflow("kid", Price)
    flow = Workflow("flow", Price)
    paid = flow.child("paid", kid, result=kid.step(double))

    @flow.undo(paid)
    def refund(result: Decimal | None) -> None:
        refunds.append(result)

    @flow.step(needs=[paid])
    def ship() -> None:
        raise PermanentError("Out of stock.")

    with pytest.raises(RunFailed):
        flow.start(Price()).result(ship)

    assert refunds == [2]
