"""Checks of the runs of `linked_runs` against their operator's notes and the payment server's ledger."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from runlane.db.connection import Pool
from tests.chaos.linked_runs import CANCELLED_PART, REFUSED_PART, Family
from tests.chaos.linked_tasks import PARTS
from tests.chaos.payments import PaymentServer

_RUNS: Final = """
SELECT id::text, input ->> 'family', (input ->> 'part')::int, status, coalesce(parent_id, previous_id)::text,
  (SELECT result #>> '{}' FROM jobs WHERE run_id = h.id AND step_id = 'inbox' AND status = 'completed'),
  definition_version
FROM job_histories h WHERE input ? 'family' ORDER BY 3, id
"""


@dataclass(frozen=True, slots=True)
class LinkedRun:
    id: str
    family: str
    part: int
    """0 for a parent."""
    status: str
    origin: str | None = None
    """Its parent, or the previous run of its chain."""
    received: str | None = None
    version: int | None = 1


async def read_linked_runs(pool: Pool) -> list[LinkedRun]:
    """Return the runs of all families, ordered by part."""
    return [LinkedRun(*row) for row in await pool.fetch(_RUNS)]


def check_families(
    runs: Sequence[LinkedRun], families: Sequence[Family], payments: PaymentServer
) -> list[str]:
    """Return every run that was lost, doubled or orphaned, passed approval, and value that is astray."""
    problems = []
    for family in families:
        own = [run for run in runs if run.family == family.name]
        check = _check_chain if family.is_chain else _check_parent
        found = [*check(own, family, payments), *_check_shipments(own, family, payments)]
        problems += [f"{family.name}: {problem}" for problem in found]
    return problems


def count_families(runs: Sequence[LinkedRun], families: Sequence[Family]) -> dict[str, int]:
    """Return the totals. `values` is the sum of `received` and `unread`."""
    chains = {family.name for family in families if family.is_chain}
    linked = [run for run in runs if run.origin]
    return {
        "parents": len(families) - len(chains),
        "children": sum(run.family not in chains for run in linked),
        "chains": len(chains),
        "successors": sum(run.family in chains for run in linked),
        "values": sum(len(family.sent) for family in families),
        "received": sum(run.received is not None for run in runs),
        "unread": sum(len(family.unread) for family in families),
    }


def _check_endings(runs: Sequence[LinkedRun], *plans: Sequence[tuple[int, str]]) -> Iterator[str]:
    endings = [(run.part, run.status) for run in runs]
    if endings not in plans:
        yield f"its parts have ended as {endings}, instead of {' or '.join(map(str, plans))}"


def _check_parent(runs: Sequence[LinkedRun], family: Family, payments: PaymentServer) -> Iterator[str]:
    status = "cancelled" if family.interruption == "cancel" else "completed"
    plan = [(part, "failed" if part == REFUSED_PART else status) for part in range(PARTS + 1)]
    plans = [plan]
    if status == "cancelled":  # It may overtake the refusal, or the start of the last child.
        plans.append([(part, status) for part, _ in plan])
        plans += [each[:-1] for each in plans]
    yield from _check_endings(runs, *plans)
    charges = [charge for charge in payments.charges.values() if charge.order == family.name]
    refunds = Counter(refund.key for refund in payments.refunds if refund.order == family.name)
    for key in refunds.keys() - {charge.key for charge in charges}:
        yield f"nothing was charged for the refund {key}"
    for run_id in {charge.run_id for charge in charges} - {run.id for run in runs}:
        yield f"the unknown run {run_id} has charged"
    for child in runs[1:]:
        if child.origin != runs[0].id:
            yield f"the child {child.id} belongs to {child.origin}"
        found = [refunds[charge.key] for charge in charges if charge.run_id == child.id]
        if found not in ([[0]] if child.status == "completed" else [[], [1]]):
            yield f"the charges of the {child.status} child {child.id} have {found} refunds"


def _check_chain(runs: Sequence[LinkedRun], family: Family, payments: PaymentServer) -> Iterator[str]:
    # A cancellation stops the run that it races, or else the next one.
    lengths = [CANCELLED_PART, CANCELLED_PART + 1] if family.interruption == "cancel" else [PARTS]
    status = "cancelled" if family.interruption == "cancel" else "completed"
    plans = [[*((part, "completed") for part in range(1, last)), (last, status)] for last in lengths]
    yield from _check_endings(runs, *plans)
    for previous_id, run in zip([None, *(run.id for run in runs)], runs, strict=False):
        if run.origin != previous_id:
            yield f"run {run.id} follows {run.origin} instead of {previous_id}"
        if previous_id and family.unfit_version and (run.version or 0) <= family.unfit_version:
            yield f"run {run.id} has not waited for a version that takes its input"
    received = {run.id: run.received for run in runs if run.received is not None}
    if [*received.values(), *family.unread] != family.sent:
        yield f"of the values {family.sent}, it has received {[*received.values()]} and lists {family.unread}"
    for shipment in payments.list_shipments(family.name):
        if shipment.line != received.get(shipment.run_id):
            yield f"run {shipment.run_id} has shipped {shipment.line}, which it has not received"


def _check_shipments(runs: Sequence[LinkedRun], family: Family, payments: PaymentServer) -> Iterator[str]:
    shipped = Counter(shipment.run_id for shipment in payments.list_shipments(family.name))
    for run_id in shipped.keys() - family.approved:
        yield f"run {run_id} has shipped without its approval"
    for run in runs:
        # Only a chain's task can be interrupted after its effect, because a child's is a pivot.
        allowed = [0, 1] if family.is_chain else [0]
        if run.part and shipped[run.id] not in ([1] if run.status == "completed" else allowed):
            yield f"the {run.status} run {run.id} has shipped {shipped[run.id]} times"
