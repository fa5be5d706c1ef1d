"""The shop's stories. They need no server. With SHOP_LIVE=1, they use the running installation instead."""

import os
from pathlib import Path
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient
from services import list_entries
from shop import app, checkout, payment, review, ship

from runlane_sdk import RunFailed

web = TestClient(app)


@pytest.fixture(autouse=True)
def _without_server(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    if "SHOP_LIVE" not in os.environ:
        request.getfixturevalue("runlane_queue")
        monkeypatch.chdir(tmp_path)


@pytest.fixture
def order_id() -> str:
    return uuid4().hex


def place(order_id: str, price: int = 40, postcode: str = "10115") -> str:
    order = {"order_id": order_id, "lines": [{"sku": "tea", "price": price}], "postcode": postcode}
    return web.post("/orders", json=order).raise_for_status().text


def pay(order_id: str) -> None:
    web.post(f"/payments/{order_id}", json={"charge_id": "ch_1"}).raise_for_status()


def test_small_order_ships_without_a_review(order_id: str) -> None:
    place(order_id)
    pay(order_id)

    assert web.get(f"/orders/{order_id}").json() == "ship ch_1"
    assert list_entries(order_id) == ["reserve tea", "invoice 40", "ship ch_1"]


def test_large_order_is_invoiced_after_its_review(order_id: str) -> None:
    place(order_id, price=4000)
    run = checkout.find(order_id)
    run.wait_until_started(review)
    assert list_entries(order_id) == ["reserve tea"]

    run.approve(review)
    pay(order_id)

    assert run.result(ship) == "ship ch_1"


def test_refused_order_is_released(order_id: str) -> None:
    place(order_id, price=4000)
    run = checkout.find(order_id)
    run.wait_until_started(review)

    run.refuse(review, "Unknown customer")

    with pytest.raises(RunFailed, match="Unknown customer"):
        run.result(ship)
    assert list_entries(order_id) == ["reserve tea", "undo reserve tea"]


def test_early_payment_is_kept(order_id: str) -> None:
    place(order_id, price=4000)
    pay(order_id)
    run = checkout.find(order_id)
    run.wait_until_started(review)

    run.approve(review)

    assert run.result(ship) == "ship ch_1"


def test_repeated_payment_ships_once(order_id: str) -> None:
    place(order_id)

    pay(order_id)
    pay(order_id)
    checkout.find(order_id).result(ship)
    pay(order_id)

    assert list_entries(order_id) == ["reserve tea", "invoice 40", "ship ch_1"]


def test_failed_shipping_is_refunded(order_id: str) -> None:
    place(order_id, postcode="none")
    pay(order_id)

    with pytest.raises(RunFailed, match="knows no postcode"):
        checkout.find(order_id).result(ship)
    assert list_entries(order_id) == ["reserve tea", "invoice 40", "undo invoice 40", "undo reserve tea"]


def test_cancelled_order_is_undone(order_id: str) -> None:
    place(order_id)
    run = checkout.find(order_id)
    run.wait_until_started(payment)

    assert run.cancel()

    assert run.wait().status == "cancelled"
    assert list_entries(order_id) == ["reserve tea", "invoice 40", "undo invoice 40", "undo reserve tea"]


def test_order_that_is_submitted_again_is_invoiced_once(order_id: str) -> None:
    first = place(order_id)
    assert place(order_id) == first
    pay(order_id)
    checkout.find(order_id).result(ship)

    assert place(order_id) == first
    assert list_entries(order_id) == ["reserve tea", "invoice 40", "ship ch_1"]
