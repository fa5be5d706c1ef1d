"""The chaos check of the payment ledger notices each kind of fault."""

from dataclasses import asdict, replace
from urllib.parse import urlencode

import pytest

from tests.chaos.payments import Entry, PaymentServer
from tests.chaos.saga_checks import SagaRun, check_sagas, check_shipping, count_sagas
from tests.chaos.saga_runs import Saga
from tests.support.scanner.probe_servers import Request

ORDERS = {"a": Saga("rerun", is_rerun=True), "b": Saga("owed", handles_unknown=False)}
FAILED = SagaRun("1", "a", "failed")
COMPLETED = SagaRun("2", "a", "completed", is_rerun=True)
OWING = SagaRun("3", "b", "failed", owes_refund=True)
RUNS = [FAILED, COMPLETED, OWING]
REFUNDED, PAID, OWED = (Entry(f"key-{run.id}", run.order, "all", run.id, "item") for run in RUNS)
CHARGES = [REFUNDED, PAID, OWED]


def serve(**requests: list[Entry]) -> PaymentServer:
    payments = PaymentServer()
    for path, entries in requests.items():
        for entry in entries:
            payments.respond(Request(f"/{path}?{urlencode(asdict(entry))}", {}))
    return payments


def test_ledger_balances_despite_repeated_and_late_requests() -> None:
    late = replace(REFUNDED, key="late")
    payments = serve(void=[late], charge=[*CHARGES, PAID, late], refund=[REFUNDED, REFUNDED])

    assert check_sagas(RUNS, ORDERS, payments) == []
    totals = {"started": 2, "reruns": 1, "completed": 1, "charges": 3, "paid": 1, "refunded": 1, "owed": 1}
    assert count_sagas(RUNS, payments) == totals | {"shipped": 0}


@pytest.mark.parametrize(
    ("charges", "refunds", "words"),
    [
        (CHARGES, [], "0 refunds instead of 1"),
        (CHARGES, [REFUNDED, replace(REFUNDED, sender="another item")], "2 refunds instead of 1"),
        (CHARGES, [REFUNDED, PAID], "completed run has 1 refunds"),
        (CHARGES, [REFUNDED, OWED], "failed run has 1 refunds"),
        (CHARGES, [replace(REFUNDED, line="other")], "nothing was charged"),
        ([PAID, OWED], [REFUNDED], "nothing was charged"),
        ([REFUNDED, replace(PAID, key=REFUNDED.key), OWED], [REFUNDED], "has charged for []"),
        ([*CHARGES, replace(PAID, key="new")], [REFUNDED], "has charged for ['all', 'all']"),
        ([*CHARGES, replace(OWED, key="new")], [REFUNDED], "has charged for ['all', 'all']"),
        ([*CHARGES, replace(PAID, key="new", run_id="4")], [REFUNDED], "no run accounts"),
    ],
)
def test_wrong_payment_is_reported(charges: list[Entry], refunds: list[Entry], words: str) -> None:
    (problem,) = check_sagas(RUNS, ORDERS, serve(charge=charges, refund=refunds))

    assert words in problem


@pytest.mark.parametrize(
    ("runs", "words"),
    [
        ([FAILED, COMPLETED], "started the runs []"),
        ([*RUNS, replace(FAILED, id="4")], "started the runs ['failed', 'failed']"),
        ([FAILED, COMPLETED, replace(OWING, owes_refund=False)], "0 refunds instead of 1"),
        ([FAILED, replace(COMPLETED, status="failed"), OWING], "0 of its runs completed"),
        ([replace(FAILED, owes_refund=True), COMPLETED, OWING], "must not owe"),
    ],
)
def test_wrong_run_is_reported(runs: list[SagaRun], words: str) -> None:
    problems = check_sagas(runs, ORDERS, serve(charge=CHARGES, refund=[REFUNDED]))

    assert words in "\n".join(problems)


@pytest.mark.parametrize(
    ("orders", "words"),
    [
        ({"b": replace(ORDERS["b"], handles_unknown=True)}, "must not owe"),
        ({"a": replace(ORDERS["a"], is_fan_out=True)}, "has charged for ['all']"),
    ],
)
def test_run_is_judged_by_its_definition(orders: dict[str, Saga], words: str) -> None:
    (problem,) = check_sagas(RUNS, ORDERS | orders, serve(charge=CHARGES, refund=[REFUNDED]))

    assert words in problem


@pytest.mark.parametrize(
    ("parcels", "refunds", "words"),
    [
        ([PAID], [REFUNDED], ""),
        ([PAID], [REFUNDED, PAID], "shipped, and has 0 charges"),
        ([PAID], [], "shipped, and has 2 charges"),
        ([PAID, REFUNDED], [REFUNDED], "2 parcels"),
        ([], [REFUNDED], "0 parcels"),
    ],
)
def test_shipped_order_is_paid_once(parcels: list[Entry], refunds: list[Entry], words: str) -> None:
    problems = check_shipping(RUNS, ORDERS, serve(charge=CHARGES, refund=refunds, ship=parcels))

    assert [words in problem for problem in problems] == ([True] if words else [])
