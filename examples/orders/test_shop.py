"""The shop's stories. They need no server. With SHOP_LIVE=1, they use the running installation instead."""

import json
import os
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient
from services import list_entries, payments
from shop import app, checkout, payment, review, ship

from runlane_sdk import RunFailed

web = TestClient(app)


@pytest.fixture(autouse=True)
def _set_up(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("SHOP_WEBHOOK_SECRET", "only for tests")
    if "SHOP_LIVE" not in os.environ:
        request.getfixturevalue("runlane_queue")
        monkeypatch.chdir(tmp_path)


@pytest.fixture
def order_id() -> str:
    return uuid4().hex


def submit(order_id: str, prices: list[int], postcode: str = "10115") -> Any:
    lines = [{"sku": "tea", "price": price} for price in prices]
    return web.post("/orders", json={"order_id": order_id, "lines": lines, "postcode": postcode})


def place(order_id: str, price: int = 40, postcode: str = "10115") -> str:
    return str(submit(order_id, [price], postcode).raise_for_status().text)


def call_back(order_id: str, charge_id: str) -> Any:
    path = f"/payments/{order_id}"
    body = json.dumps({"charge_id": charge_id}).encode()
    headers = {"Content-Type": "application/json", "X-Signature": payments.sign(path, body)}
    return web.post(path, content=body, headers=headers)


def pay(order_id: str) -> str:
    """Pay with a charge that has the order's id, and return the shop's answer."""
    return str(call_back(order_id, order_id).raise_for_status().json())


def test_small_order_ships_without_a_review(order_id: str) -> None:
    place(order_id)
    assert web.get(f"/orders/{order_id}").json()["parcel"] is None

    pay(order_id)

    checkout.find(order_id).wait()
    assert web.get(f"/orders/{order_id}").json() == {"status": "completed", "parcel": f"ship {order_id}"}
    assert list_entries(order_id) == ["reserve tea", "invoice 40", f"ship {order_id}"]


def test_large_order_is_invoiced_after_its_review(order_id: str) -> None:
    place(order_id, price=4000)
    run = checkout.find(order_id)
    run.wait_until_started(review)
    assert list_entries(order_id) == ["reserve tea"]

    run.approve(review)
    pay(order_id)

    assert run.result(ship) == f"ship {order_id}"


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

    assert run.result(ship) == f"ship {order_id}"


def test_repeated_payment_ships_once(order_id: str) -> None:
    place(order_id)

    pay(order_id)
    pay(order_id)
    checkout.find(order_id).result(ship)
    pay(order_id)

    assert list_entries(order_id) == ["reserve tea", "invoice 40", f"ship {order_id}"]


def test_failed_shipping_is_refunded(order_id: str) -> None:
    place(order_id, postcode="none")
    pay(order_id)

    with pytest.raises(RunFailed, match="knows no postcode"):
        checkout.find(order_id).result(ship)
    assert list_entries(order_id)[2:] == [f"refund {order_id}", "undo invoice 40", "undo reserve tea"]
    assert web.get(f"/orders/{order_id}").json() == {"status": "failed", "parcel": None}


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
    assert list_entries(order_id) == ["reserve tea", "invoice 40", f"ship {order_id}"]


def test_early_payment_of_a_refused_order_is_refunded(order_id: str) -> None:
    place(order_id, price=4000)
    pay(order_id)
    run = checkout.find(order_id)
    run.wait_until_started(review)

    run.refuse(review)

    assert run.wait().owed_undos == []
    assert list_entries(order_id) == ["reserve tea", f"refund {order_id}", "undo reserve tea"]


def test_late_payment_is_refunded_once(order_id: str) -> None:
    place(order_id)
    run = checkout.find(order_id)
    run.cancel()
    run.wait()

    assert [pay(order_id), pay(order_id)] == ["refunded", "refunded"]
    assert list_entries(order_id).count(f"refund {order_id}") == 1


def test_second_payment_is_refunded(order_id: str) -> None:
    place(order_id)
    pay(order_id)
    checkout.find(order_id).wait()

    assert call_back(order_id, f"{order_id}-2").json() == "refunded"
    assert list_entries(order_id)[2:] == [f"ship {order_id}", f"refund {order_id}-2"]


def test_wrong_requests_are_refused(order_id: str) -> None:
    assert submit(order_id, [4000, -3999]).status_code == 422
    assert call_back(order_id, "ch_1").status_code == 404
    assert web.get(f"/orders/{order_id}").status_code == 404
    place(order_id)

    assert submit(order_id, [50]).status_code == 409
    assert web.post(f"/payments/{order_id}", json={"charge_id": "invented"}).status_code == 401
