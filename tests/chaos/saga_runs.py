"""A load of orders. Each is an event that starts a saga, which charges at the payment server and ships."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from itertools import cycle, islice
from typing import Any, Final, Literal
from uuid import UUID

from runlane.db.commands import CommandKind
from tests.chaos.audit_checks import ChangeSignal, Operator, Request
from tests.chaos.payments import PaymentServer
from tests.chaos.saga_tasks import SLOW_S, Fault
from tests.e2e.installation import until
from tests.support.scanner.probe_servers import serve_http

MAX_RERUNS: Final = 6
"""Per order. An injected fault can fail a rerun too, if its charge has one attempt or little time."""
_POLL_S: Final = 0.5

_FIRST_RUN: Final = "SELECT id FROM job_histories WHERE input ->> 'order' = $1"
_ENDING: Final = """
SELECT status, owed_undos <> held_undos, unknown_pivots FROM job_histories
WHERE id = $1 AND closed_at IS NOT NULL
"""
_IS_PENDING: Final = "SELECT 1 FROM job_histories WHERE id = $1 AND stop_request ->> 'outcome' IS NOT NULL"
_TIME_OUT_NOW: Final = """
UPDATE commands SET due_at = now() WHERE kind = $2 AND payload ->> 'run' = $1::uuid::text AND done_at IS NULL
"""
_STARTED_STEP: Final = "SELECT 1 FROM run_steps WHERE run_id = $1 AND step_id = $2 AND status <> 'waiting'"
_CHARGE_JOB: Final = "SELECT id FROM jobs WHERE run_id = $1 AND step_id = 'charge'"
_SHIPPING_ATTEMPTS: Final = """
SELECT w.attempt FROM jobs j JOIN work_items w ON (w.workspace_id, w.id) = (j.workspace_id, j.work_item_id)
WHERE j.run_id = $1 AND j.step_id = 'ship'
"""


@dataclass(frozen=True, slots=True)
class Saga:
    """A kind of order: its definition, what goes wrong, and what an operator does about it."""

    name: str
    faults: tuple[Fault, ...] = ()
    status: str = "failed"
    """How the first run must end."""
    shipping: str = "ship"
    has_pivot: bool = True
    """Without it, shipping is the last step."""
    task: str = "charge"
    handles_unknown: bool = True
    is_fan_out: bool = False
    interruption: Literal["kill worker", "cancel job", "cancel run", "time out", "start again"] | None = None
    is_rerun: bool = False
    """Whether an owed refund is made, and the order is then rerun until it completes."""
    refunds_by_hand: bool = False
    """Whether an owed refund is then settled instead of run."""

    @property
    def event(self) -> str:
        return f"order.{self.name}"

    @property
    def has_approval(self) -> bool:
        """Whether an approval keeps the run open until it is interrupted."""
        return self.interruption in ("cancel run", "time out") and not self.stops_in_shipping

    @property
    def stops_in_shipping(self) -> bool:
        return Fault.SLOW_SHIPPING in self.faults

    @property
    def may_owe(self) -> bool:
        """Whether its refund may be owed at the end. Shipping fails only after a charge with a result."""
        return not (self.is_rerun or self.handles_unknown or Fault.NO_STOCK in self.faults)

    def build_definition(self) -> dict[str, Any]:
        single = {"config": {"line": "all"}}
        jobs: dict[str, dict[str, Any]] = {
            "place": {"run": "task:chaos.place"},
            "charge": {"run": f"task:chaos.{self.task}", "needs": ["place"]},
            "ship": {"run": f"task:chaos.{self.shipping}", "needs": ["charge"], "pivot": self.has_pivot},
            "refund": {"undoes": "charge"},
        }
        jobs["charge"] |= {"for_each": "place"} if self.is_fan_out else single
        if self.handles_unknown:
            jobs["refund"] |= {"run": "task:chaos.refund_if_charged", "handles_unknown": True}
        else:
            jobs["refund"] |= {"run": "task:chaos.refund", **single}
        if self.has_pivot:
            jobs["receipt"] = {"run": "task:chaos.send_receipt", "needs": ["ship"]}
        if self.has_approval:
            jobs["gate"] = {"run": "approval", "needs": ["charge"]}
            jobs["ship"]["needs"] = ["gate"]
        definition = {
            "name": self.name,
            "on": f"emitted:{self.event}",
            "key": {"input": "order"},
            "jobs": jobs,
        }
        if self.interruption == "time out":  # `SagaLoad` brings the long timeout forward.
            definition["timeout"] = "1h" if self.stops_in_shipping else "10s"
        return definition


_HANG: Final = (Fault.HANG_AFTER_CHARGE,)
_SLOW: Final = (Fault.SLOW_RESPONSE,)
_SHIPPING: Final = (Fault.SLOW_SHIPPING,)
_CRASH: Final = Saga("crash", (Fault.CRASH_AFTER_CHARGE,), task="charge_once")
_OWED: Final = replace(_CRASH, name="owed", handles_unknown=False)
SAGAS: Final = (
    Saga("worker_dies", _HANG, task="charge_once", interruption="kill worker"),
    replace(_OWED, name="owed_then_run", is_rerun=True),
    replace(_OWED, name="owed_then_settled", is_rerun=True, refunds_by_hand=True),
    replace(_OWED, name="owed_without_charge", faults=(Fault.CRASH_BEFORE_CHARGE,)),
    _OWED,
    Saga("refund_fails", (Fault.NO_STOCK, Fault.REFUSED_REFUND), is_rerun=True),
    Saga("run_cancelled", _SLOW, "cancelled", is_fan_out=True, interruption="cancel run", is_rerun=True),
    Saga("job_cancelled", _HANG, "cancelled", interruption="cancel job"),
    replace(_CRASH, name="crash_in_fan_out", is_fan_out=True, is_rerun=True),
    replace(_CRASH, name="crash_without_charge", faults=(Fault.CRASH_BEFORE_CHARGE,)),
    _CRASH,
    Saga("task_times_out", _HANG, task="charge_quickly"),
    Saga("run_times_out", _SLOW, interruption="time out"),
    Saga("declined", (Fault.DECLINE,), handles_unknown=False, is_rerun=True),
    Saga("retry_declined", (Fault.LOST_RESPONSE, Fault.DECLINE)),
    Saga("sold_out", (Fault.NO_STOCK,), handles_unknown=False),
    Saga("sold_out_on_retry", (Fault.CRASH_BEFORE_SHIPPING, Fault.NO_STOCK), handles_unknown=False),
    Saga("cancelled_in_pivot", _SHIPPING, "completed", interruption="cancel run"),
    Saga("cancelled_in_last_step", _SHIPPING, "completed", has_pivot=False, interruption="cancel run"),
    Saga("times_out_in_pivot", _SHIPPING, "completed", interruption="time out"),
    Saga("times_out_in_last_step", _SHIPPING, "completed", has_pivot=False, interruption="time out"),
    Saga("shipped_unknown", (Fault.CRASH_AFTER_SHIPPING,), shipping="ship_once", is_rerun=True),
    Saga("unshipped_unknown", (Fault.CRASH_BEFORE_SHIPPING,), shipping="ship_once", is_rerun=True),
    Saga("fails_past_pivot", (Fault.NO_RECEIPT,), is_rerun=True),
    Saga("started_again", (Fault.DECLINE,), interruption="start again"),
    Saga("paid_on_retry", (Fault.LOST_RESPONSE,), "completed", is_fan_out=True),
    Saga("paid", _SLOW, "completed"),
)


class SagaLoad:
    """A load of `count` orders, which take turns among `SAGAS`. `orders` has the saga of each."""

    def __init__(
        self, operator: Operator, seed: int, count: int, kill_worker: Callable[[], Awaitable[None]]
    ) -> None:
        self._operator = operator
        self._pool = operator.installation.pool
        self._rng = random.Random(seed)
        self._kill_worker = kill_worker
        self.payments = PaymentServer()
        self.orders = {f"{saga.name}-{n}": saga for n, saga in enumerate(islice(cycle(SAGAS), count))}

    async def prepare(self) -> None:
        for saga in SAGAS:
            await self._operator.create("/v1/definitions", {"definition": saga.build_definition()}, "PUT")

    async def run(self, duration_s: float) -> None:
        """Place the orders evenly over `duration_s`, and wait until all their runs have closed."""
        async with serve_http(self.payments.respond) as web, asyncio.TaskGroup() as group:
            for order, saga in self.orders.items():
                group.create_task(self._play(order, saga, f"{web.host}:{web.port}"))
                await asyncio.sleep(duration_s / len(self.orders))

    async def _play(self, order: str, saga: Saga, server: str) -> None:
        event = {"name": saga.event, "data": {"order": order, "faults": saga.faults, "server": server}}
        reply = await self._operator.act(Request("/v1/events", event, is_keyed=True, has_reason=False))
        assert reply.is_accepted, reply
        (run_id,) = await self._wait_for_row(_FIRST_RUN, order)
        await self._interrupt(order, saga, run_id)
        status, owed, unknown = await self._wait_for_row(_ENDING, run_id)
        if saga.interruption == "start again":
            await self._start_again(order, saga, run_id, server)
        if unknown and not saga.is_rerun:
            await self._refund_unshipped(order, run_id)
        for _ in range(MAX_RERUNS):
            if status == "completed" or not saga.is_rerun:
                return
            if owed and self.payments.list_unrefunded(order) and not saga.refunds_by_hand:
                run_id = await self._rerun(run_id, from_step="refund")
            else:
                if owed:
                    await self._settle(order, run_id)
                if unknown:
                    await self._settle_shipping(order, run_id)
                run_id = await self._rerun(run_id, failed=True)
                if saga.has_approval:
                    await self._wait_for_row(_STARTED_STEP, run_id, "gate")
                    await self._operator.retry(Request(f"/v1/runs/{run_id}/steps/gate/approve"))
            status, owed, unknown = await self._wait_for_row(_ENDING, run_id)

    async def _interrupt(self, order: str, saga: Saga, run_id: UUID) -> None:
        async def is_charged_or_closed() -> bool:
            return bool(self.payments.list_unrefunded(order) or await self._pool.fetchrow(_ENDING, run_id))

        if saga.stops_in_shipping:
            await self._stop_in_shipping(order, saga, run_id)
            return
        match saga.interruption:
            case "kill worker":
                await until(is_charged_or_closed, None, _POLL_S)
                await self._kill_worker()
            case "cancel job":
                await until(is_charged_or_closed, None, _POLL_S)
                (job_id,) = await self._wait_for_row(_CHARGE_JOB, run_id)
                request = Request(f"/v1/jobs/{job_id}/cancel", change_signal=ChangeSignal.CHANGED)
                await self._operator.retry(request)
            case "cancel run":
                await self._wait_for_row(_STARTED_STEP, run_id, "charge")
                await asyncio.sleep(self._rng.uniform(0, 2 * SLOW_S))
                request = Request(f"/v1/runs/{run_id}/cancel", change_signal=ChangeSignal.NONE)
                await self._operator.retry(request)
            case "time out" | "start again" | None:
                pass

    async def _stop_in_shipping(self, order: str, saga: Saga, run_id: UUID) -> None:
        """Ask the run to stop after the parcel has left, but before its task has said so."""
        await until(lambda: self._has_shipped(order), None, _POLL_S)
        if saga.interruption == "time out":
            await self._pool.execute(_TIME_OUT_NOW, run_id, CommandKind.TIMEOUT)
        else:
            await self._operator.retry(Request(f"/v1/runs/{run_id}/cancel", change_signal=ChangeSignal.NONE))
        await self._wait_for_row(_IS_PENDING, run_id)
        self.payments.released.add(order)

    async def _has_shipped(self, order: str) -> bool:
        return bool(self.payments.list_shipments(order))

    async def _start_again(self, order: str, saga: Saga, first_id: UUID, server: str) -> None:
        """Complete the order in a new run, and then rerun the failed one in bulk, which must skip it."""
        body = {"definition": saga.name, "input": {"order": order, "faults": [], "server": server}}
        reply = await self._operator.act(Request("/v1/runs", body, is_keyed=True, has_reason=False))
        await self._wait_for_row(_ENDING, UUID(str(reply.result["run_id"])))
        bulk = {"action": "rerun_failed", "filter": {"id": [str(first_id)]}}
        reply = await self._operator.act(Request("/v1/run-operations", bulk, is_keyed=True))
        assert reply.is_accepted, reply

    async def _settle(self, order: str, run_id: UUID) -> None:
        for charge in self.payments.list_unrefunded(order):
            self.payments.refunds.add(replace(charge, sender="operator"))
        await self._operator.retry(Request(f"/v1/runs/{run_id}/steps/refund/settle"))

    async def _settle_shipping(self, order: str, run_id: UUID) -> None:
        outcome = {"took_effect": await self._has_shipped(order)}
        await self._operator.retry(Request(f"/v1/runs/{run_id}/steps/ship/settle", outcome))

    async def _refund_unshipped(self, order: str, run_id: UUID) -> None:
        """Run a refund that was held back, because a lost attempt at shipping might have sent the parcel."""
        (attempts,) = await self._wait_for_row(_SHIPPING_ATTEMPTS, run_id)
        assert attempts > 1, f"Order {order} has an unknown outcome, although no attempt was lost."
        await self._settle_shipping(order, run_id)
        await self._wait_for_row(_ENDING, await self._rerun(run_id, from_step="refund"))

    async def _rerun(self, run_id: UUID, **body: object) -> UUID:
        request = Request(f"/v1/runs/{run_id}/rerun", body, change_signal=ChangeSignal.CHANGED, is_keyed=True)
        reply = await self._operator.act(request)
        assert reply.is_accepted, reply
        return UUID(str(reply.result["run_id"]))

    async def _wait_for_row(self, statement: str, *arguments: object) -> tuple[Any, ...]:
        rows: list[Any] = []

        async def exists() -> bool:
            rows.extend(await self._pool.fetch(statement, *arguments))
            return bool(rows)

        await until(exists, None, _POLL_S)
        return tuple(rows[0])
