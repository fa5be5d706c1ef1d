"""Reading an open run, and what the fixture says about races and timers."""

from datetime import date
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, AwareDatetime, BaseModel, Field, NaiveDatetime, create_model

from runlane_sdk import InvalidInput, Workflow
from runlane_sdk._values.codec import Codec
from runlane_sdk._values.core_schemas import digest_core_schemas
from runlane_sdk.testing import runlane_event_loop, runlane_queue  # noqa: F401


class Cart(BaseModel):
    customer: str
    days: list[date] = []


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("runlane_queue")


def add(cart: Cart, click: date) -> Cart | None:
    return Cart(customer=cart.customer, days=[*cart.days, click])


def count(days: list[date]) -> int:
    return len(days)


def declare_cart() -> Any:
    cart = Workflow("cart", Cart, key="customer")
    click = cart.receive("click", date)
    counted = cart.step(count)
    cart.repeat(add)
    return cart, click, counted


def test_read_follows_a_loop_and_restores_its_types(queue: Any) -> None:
    cart, click, counted = declare_cart()
    run = cart.start(Cart(customer="ada"))
    before = run.read()

    run.send(click, date(2026, 5, 1), key="1")

    state = run.read()
    assert state.input == Cart(customer="ada", days=[date(2026, 5, 1)])
    assert (state.run.status, state.result(counted), state.result(click)) == ("running", 1, None)
    assert (before.input.days, before.result(counted), before.result(click)) == ([], 0, None)


def test_finding_a_child_warns_until_the_test_has_waited_for_it(queue: Any) -> None:
    cart, click, _ = declare_cart()
    checkout = Workflow("checkout", Cart)
    filled = checkout.child("filled", cart, needs=[checkout.step(count)])
    run = checkout.start(Cart(customer="ada"))

    with pytest.warns(UserWarning, match="may not have started yet"):
        cart.find("ada")
    run.send(click, date(2026, 5, 1), key="1", child=filled)
    run.wait_until_started(filled)

    assert cart.find("ada").read().input.days == [date(2026, 5, 1)]


def test_timeout_names_the_timer_that_a_loop_waits_for(queue: Any) -> None:
    rollout = Workflow("rollout", Cart)
    staged = rollout.wait("staged", "3s")

    @rollout.repeat(needs=[staged])
    def widen() -> Cart | None: ...

    run = rollout.start(Cart(customer="ada"))
    with pytest.raises(TimeoutError, match=r"timer staged .*advance_time"):
        run.wait()
    queue.advance_time("3s")

    assert run.status() == "completed"


def test_fixture_calls_a_conversion_and_reports_its_errors(queue: Any) -> None:
    cart, click, _ = declare_cart()
    cart.convert(Cart)(lambda stored: Cart(customer=stored["name"]))

    assert queue.convert(cart, {"name": "ada"}) == Cart(customer="ada")
    with pytest.raises(InvalidInput, match="KeyError"):
        queue.convert(cart, {})
    with pytest.raises(InvalidInput, match="no conversion"):
        queue.convert(click, "2026-05-01")


def digest(annotation: Any) -> str | None:
    return digest_core_schemas([Codec(create_model("Slot", at=annotation))])


def test_types_have_one_digest_only_if_their_rules_are_known_to_be_equal() -> None:
    assert digest(AwareDatetime) == digest(Annotated[AwareDatetime, Field(description="When")]) is not None
    assert digest(AwareDatetime) != digest(NaiveDatetime)
    assert digest(Annotated[int, AfterValidator(abs)]) is None
