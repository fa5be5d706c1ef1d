"""Checks of the runs of `saga_runs` against the payment server's ledger."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from runlane.db.connection import Pool
from tests.chaos.payments import PaymentServer
from tests.chaos.saga_runs import Saga
from tests.chaos.saga_tasks import LINES

_RUNS: Final = """
SELECT id::text, input ->> 'order', status, rerun_of IS NOT NULL, 'refund' = ANY (owed_undos),
  (SELECT copied_from::text FROM run_steps WHERE run_id = h.id AND step_id = 'charge')
FROM job_histories h WHERE input ? 'order' ORDER BY created_at
"""


@dataclass(frozen=True, slots=True)
class SagaRun:
    id: str
    order: str
    status: str
    is_rerun: bool = False
    owes_refund: bool = False
    keeps_charge: str | None = None
    """The earlier run whose charge it keeps, as after a failure past the pivot."""


async def read_saga_runs(pool: Pool) -> list[SagaRun]:
    """Return the runs of all orders, oldest first."""
    return [SagaRun(*row) for row in await pool.fetch(_RUNS)]


def check_sagas(runs: Sequence[SagaRun], orders: Mapping[str, Saga], payments: PaymentServer) -> list[str]:
    """Return every way in which the ledger does not balance, or an order did not end as planned."""
    problems = list(_check_entries(runs, payments))
    for order, saga in orders.items():
        own = [run for run in runs if run.order == order]
        found = [*_check_endings(own, saga), *_check_balance(own, saga, payments)]
        problems += [f"order {order}: {problem}" for problem in found]
    return problems


def check_shipping(runs: Sequence[SagaRun], orders: Mapping[str, Saga], payments: PaymentServer) -> list[str]:
    """Return the orders that were shipped without being paid exactly once, or completed without shipping."""
    problems = []
    for order, saga in orders.items():
        parcels = len(payments.list_shipments(order))
        if parcels != sum(run.order == order and run.status == "completed" for run in runs):
            problems.append(f"order {order}: {parcels} parcels do not match its completed runs")
        paid = len(payments.list_unrefunded(order))
        if parcels and paid != (LINES if saga.is_fan_out else 1):
            problems.append(f"order {order}: it was shipped, and has {paid} charges that were not refunded")
    return problems


def count_sagas(runs: Sequence[SagaRun], payments: PaymentServer) -> dict[str, int]:
    """Return the totals. In a balanced ledger, `charges` is the sum of `paid`, `refunded` and `owed`."""
    completed = [run for run in runs if run.status == "completed"]
    return {
        "started": sum(not run.is_rerun for run in runs),
        "reruns": sum(run.is_rerun for run in runs),
        "completed": len(completed),
        "charges": len(payments.charges),
        "paid": sum(len(payments.list_unrefunded(run.order)) for run in completed),
        "refunded": len(payments.refunds),
        "shipped": len(payments.shipments),
        "owed": sum(len(payments.list_unrefunded(run.order)) for run in runs if run.owes_refund),
    }


def _check_entries(runs: Sequence[SagaRun], payments: PaymentServer) -> Iterator[str]:
    known = {(run.id, run.order) for run in runs}
    for charge in payments.charges.values():
        if (charge.run_id, charge.order) not in known:
            yield f"no run accounts for the charge {charge}"
    charged = {(charge.key, charge.order, charge.line) for charge in payments.charges.values()}
    for refund in payments.refunds:
        if (refund.key, refund.order, refund.line) not in charged:
            yield f"nothing was charged for the refund {refund}"


def _check_endings(runs: Sequence[SagaRun], saga: Saga) -> Iterator[str]:
    """Without this, an engine that fails every run or owes every refund would balance the ledger."""
    started = [run.status for run in runs if not run.is_rerun]
    planned = [saga.status, "completed"] if saga.interruption == "start again" else [saga.status]
    if started != planned:
        yield f"it has started the runs {started}, instead of {planned}"
    completed = sum(run.status == "completed" for run in runs)
    if completed != int(saga.is_rerun or "completed" in planned):
        yield f"{completed} of its runs completed"
    for run in runs:
        if run.owes_refund and not saga.may_owe:
            yield f"run {run.id} must not owe its refund"


def _check_balance(runs: Sequence[SagaRun], saga: Saga, payments: PaymentServer) -> Iterator[str]:
    refunds = Counter(refund.key for refund in payments.refunds)
    for run in runs:
        charges = [charge for charge in payments.charges.values() if charge.run_id == run.id]
        lines = sorted(charge.line for charge in charges)
        is_completed = run.status == "completed"
        keeps_charges = not lines and run.keeps_charge
        is_whole = keeps_charges or len(lines) == (LINES if saga.is_fan_out else 1)
        if len(set(lines)) < len(lines) or (is_completed and not is_whole):
            yield f"the {run.status} run {run.id} has charged for {lines}"
        is_paid = is_completed or any(
            each.status == "completed" and each.keeps_charge == run.id for each in runs
        )
        due = 0 if is_paid or run.owes_refund else 1
        for charge in charges:
            if refunds[charge.key] != due:
                yield f"{charge} of a {run.status} run has {refunds[charge.key]} refunds instead of {due}"
