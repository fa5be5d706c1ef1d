"""Mistakes fail early, and an option means the same in a step as in a task."""

from datetime import UTC, date, datetime
from typing import Any, Literal, Protocol

import pytest
from pydantic import BaseModel

from runlane_sdk import InvalidInput, RunFailed, Skip, StepRef, WorkFailed, Workflow, current_step, task
from runlane_sdk.testing import runlane_event_loop, runlane_queue  # noqa: F401

pytestmark = pytest.mark.usefixtures("runlane_queue")


class Add(BaseModel):
    sku: str


class Checkout(BaseModel):
    card: str


class Basket(BaseModel):
    lines: list[Add]


def test_reference_that_is_tested_for_truth_names_the_missing_parameter() -> None:
    shop = Workflow("shop")

    @shop.step
    def in_stock() -> bool:
        return False

    @shop.step(needs=[in_stock])
    def ship() -> str:
        return "shipped" if in_stock else "held"

    with pytest.raises(RunFailed, match="add the parameter `in_stock`"):
        shop.start().result(ship)
    assert in_stock() is False


def test_signal_can_have_a_union_or_a_literal_type() -> None:
    """`make check` also runs mypy on this."""
    cart = Workflow("cart")
    message = cart.receive("message", Add | Checkout)
    speed = cart.receive("speed", Literal["fast", "slow"], optional=True)
    run = cart.start()

    run.send(message, Checkout(card="visa"))
    run.send(speed, "fast")

    assert run.result(message) == Checkout(card="visa")


def test_scheduled_time_is_in_the_zone_of_the_schedule() -> None:
    nightly = Workflow("nightly", cron="0 2 * * *", time_zone="Asia/Tokyo")

    @nightly.step
    def day() -> date | None:
        scheduled_at = current_step().scheduled_at
        return scheduled_at and scheduled_at.date()

    assert nightly.start(scheduled_at=datetime(2026, 1, 4, 17, tzinfo=UTC)).result(day) == date(2026, 1, 5)


def test_child_that_skips_its_result_is_a_skipped_element() -> None:
    line = Workflow("line", Add)

    @line.step
    def price(sku: str) -> int:
        if sku == "gift":
            raise Skip("It is free.")
        return len(sku)

    basket = Workflow("basket", Basket)
    prices = basket.children("prices", line, "lines", result=price)

    @basket.for_each(prices)
    def taxed(amount: int) -> int:
        return amount + 1

    @basket.step
    def total(prices: list[int], taxed: list[int | None]) -> list[Any]:
        return [prices, taxed]

    assert basket.start(Basket(lines=[Add(sku="gift"), Add(sku="tea")])).result(total) == [[3], [None, 4]]


def test_task_that_fails_does_not_fail_the_step_that_has_enqueued_it() -> None:
    @task(name="mail")
    def mail() -> None:
        raise ValueError("No such address.")

    handles = []
    sale = Workflow("sale")

    @sale.step
    def confirm() -> None:
        handles.append(mail.enqueue())

    assert sale.start().wait().status == "completed"
    with pytest.raises(WorkFailed, match="No such address"):
        handles[0].result()
    with pytest.raises(ValueError, match="No such address"):
        mail.enqueue()


def test_reference_that_is_used_like_its_result_is_refused() -> None:
    shop = Workflow("forgetful")
    risky: Any = shop.step(lambda: None, step_id="risky")

    @shop.step(needs=[risky])
    def by_identity() -> bool:
        return risky is None

    @shop.step(needs=[risky])
    def by_text() -> list[str]:
        return [f"{risky} {number}" for number in range(2)]

    @shop.step(needs=[risky])
    def by_match() -> bool:
        match risky:
            case None:
                return True
        return False

    @shop.step
    def by_parameter(risky: bool | None) -> bool:
        return risky is None

    @shop.step(needs=[risky])
    def by_call() -> bool:
        return risky() is None and current_step().result(risky) is None

    refusals = shop.list_refusals()

    assert [each.split("'")[1] for each in refusals] == ["by_identity", "by_text", "by_match"]
    assert "add the parameter `risky`" in refusals[0]


def price(coupon: Any, base: int = 10) -> int:
    return base if coupon is None else base - 1


def price_twice(offer: Any) -> int:
    return 2 * price(base=5, coupon=offer)


def look_up(step: Any) -> object:
    return current_step().result(step)


def look_up_if_given(step: StepRef[Any] | None) -> object:
    return None if step is None else current_step().result(step)


def test_reference_is_followed_through_aliases_and_helpers() -> None:
    shop = Workflow("indirect")
    coupon: Any = shop.step(lambda: None, step_id="coupon")

    @shop.step(needs=[coupon])
    def by_alias() -> bool:
        offer = coupon
        return offer is None

    @shop.step(needs=[coupon])
    def by_helper() -> int:
        return price_twice(coupon)

    @shop.step(needs=[coupon])
    def by_result() -> int:
        offer = coupon
        offer = look_up(offer)
        return price(offer) + price(look_up(coupon)) + price(look_up_if_given(coupon))

    assert [each.split("'")[1] for each in shop.list_refusals()] == ["by_alias", "by_helper"]


class Named(Protocol):
    name: str


def test_parameter_that_is_not_plain_data_is_refused_with_a_remedy() -> None:
    def greet(user: Named) -> str:
        return user.name

    with pytest.raises(InvalidInput, match=r"greet.*Named.*not plain data\. Annotate the"):
        Workflow("greetings").step(greet)
