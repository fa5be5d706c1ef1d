"""The ways to start a run from Python, and runs that wait for each other, without a server."""

from datetime import UTC, date, datetime
from random import Random
from typing import Any

import pytest
from pydantic import BaseModel

from runlane_sdk import ApiError, InvalidInput, PermanentError, RunFailed, Workflow, current_step, task
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.registry.seeds import list_seeds
from tests.support.registry.shop_cases import ShopCase
from tests.support.registry.shops import InlineShop


class Order(BaseModel):
    order_id: str
    lines: list[str] = []


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("runlane_queue")


def charge(order_id: str) -> str:
    return f"ch_{order_id}"


def void() -> None: ...


def count(lines: list[str]) -> int:
    return len(lines)


def decline() -> None:
    raise PermanentError("Declined.")


def _create_saga() -> Workflow[Order]:
    payment = Workflow("payment", Order)
    payment.undo(payment.step(charge))(void)
    return payment


@pytest.mark.parametrize("seed", list_seeds("INLINE_SHOP_CASES", 60))
async def test_orders_and_carts_keep_the_ledger(seed: int) -> None:
    await ShopCase(Random(seed), InlineShop()).play()


def test_caller_of_a_saga_without_a_plan_fails_its_test_but_loads(
    queue: InlineQueue, caplog: pytest.LogCaptureFixture
) -> None:
    trip = Workflow("trip", Order)
    trip.step(needs=[trip.child("paid", _create_saga())])(decline)

    with pytest.raises(ApiError, match=r"an undo, or make it a pivot.*keep_completed"):
        trip.start(Order(order_id="7"))
    assert trip.spec.definition
    assert "keep_completed" in caplog.text


def test_completed_child_stays_if_the_parent_says_so(queue: InlineQueue) -> None:
    trip = Workflow("trip", Order)
    trip.step(needs=[trip.child("paid", _create_saga(), keep_completed=True)])(decline)

    run = trip.start(Order(order_id="7")).wait()

    assert (run.status, run.owed_undos) == ("failed", [])


def test_recorded_result_must_have_the_type_of_its_step(queue: InlineQueue) -> None:
    sale = Workflow("sale", Order)
    charged = sale.step(pivot=True)(charge)
    queue.fail(charged, ConnectionError("The response was lost."))
    run = sale.start(Order(order_id="7"))
    run.wait()

    with pytest.raises(ApiError, match="returns str, but the result is 7"):
        run.settle(charged, "Asked", took_effect=True, result=7)
    run.settle(charged, "Asked", took_effect=True, result="ch_7")


@pytest.mark.parametrize("fails", [False, True])
def test_follow_up_starts_only_after_a_success(queue: InlineQueue, fails: bool) -> None:
    deliver = Workflow("deliver", Order, key="order_id")
    counted = deliver.step(count)
    sale = Workflow("sale", Order)

    @sale.step
    def hand_on(order: Order) -> None:
        deliver.follow_up(order)
        if fails:
            decline()

    sale.start(Order(order_id="7", lines=["tea"])).wait()
    queue.run_follow_ups()

    if fails:
        with pytest.raises(ApiError):
            deliver.find("7")
    else:
        assert deliver.find("7").result(counted) == 1


def test_task_starts_a_run_for_each_of_its_follow_ups(queue: InlineQueue) -> None:
    deliver = Workflow("deliver", Order)
    deliver.step(count)

    @task(name="hand_on")
    def hand_on() -> None:
        for _ in range(2):
            deliver.follow_up(Order(order_id="7"))

    hand_on.enqueue()
    queue.run_follow_ups()

    assert [each.kind for each in queue.attempts] == ["hand_on", "deliver.count", "deliver.count"]


def test_follow_up_with_a_bad_input_fails_its_step(queue: InlineQueue) -> None:
    deliver = Workflow("deliver", Order)
    sale = Workflow("sale")

    @sale.step
    def hand_on() -> None:
        deliver.follow_up({"lines": []})

    with pytest.raises(RunFailed, match="order_id"):
        sale.start().result(hand_on)


def test_prepared_start_checks_and_copies_its_input_at_once(queue: InlineQueue) -> None:
    sale = Workflow("sale", Order, key="order_id")
    counted = sale.step(count)
    order = Order(order_id="7", lines=["tea"])
    with pytest.raises(InvalidInput):
        sale.prepare({"lines": 3})

    start = sale.prepare(order)
    order.lines.append("milk")

    with pytest.raises(ApiError):
        sale.find("7")
    assert start().result(counted) == 1


def test_backfill_and_scheduled_time_reach_the_steps(queue: InlineQueue) -> None:
    nightly = Workflow("nightly", cron="0 2 * * *")
    days = []

    @nightly.step
    def total() -> None:
        scheduled_at = current_step().scheduled_at
        days.append(scheduled_at and scheduled_at.day)

    nightly.start(scheduled_at=datetime(2026, 3, 2, 2, tzinfo=UTC))
    queued = [nightly.backfill(date(2026, 3, 1), date(2026, 3, 3)) for _ in range(2)]

    assert (list(map(len, queued)), days) == ([2, 0], [2, 1, 3])
    with pytest.raises(InvalidInput, match="with a time zone"):
        nightly.start(scheduled_at=datetime(2026, 3, 2))  # noqa: DTZ001


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"concurrency": 0}, "Use a number from 1"),
        ({"per": "order_id"}, "Set `concurrency`"),
        ({"concurrency": 1, "per": "customer"}, "Use one of: order_id, lines"),
    ],
)
def test_bad_limit_is_refused_at_import(options: dict[str, Any], problem: str) -> None:
    with pytest.raises(InvalidInput, match=problem):
        Workflow("sale", Order, **options)
