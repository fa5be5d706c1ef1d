"""Random orders and carts that compete for keys and turns, and the ledger that they must keep.

A `ShopCase` acts as the customers, the tasks, the operator and the payment provider. That provider charges
once for each idempotency key, and keeps its records when Runlane is restored from a backup.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final
from uuid import UUID

from tests.support.registry.linked_cases import StartedTask
from tests.support.registry.shops import CART, ORDER, PAYMENT, ServerShop, Shop, ShopRun
from tests.support.registry.step_cases import Outcome

CONCURRENCY: Final = 2
_MOVES: Final = 45
_MAX_MOVES: Final = 500
_ORDERS: Final = {"1": "a", "2": "a", "3": "b"}
"""The shop of each order."""


class ShopCase:
    """One sequence of events. On a server, it also draws restores and backfills."""

    def __init__(self, rng: Random, shop: Shop) -> None:
        self._rng = rng
        self._shop = shop
        self.trace: list[str] = []
        self._runs: dict[UUID, ShopRun] = {}
        self._tasks: dict[UUID, StartedTask] = {}
        self._charges: dict[str, str] = {}
        """By idempotency key, the order of each charge that stands."""
        self._refunded: set[str] = set()
        """The keys of the other charges."""
        self._shipped: set[str] = set()
        self._accepted: list[str] = []
        self._added: dict[UUID, str] = {}
        """By run, the click that it has processed."""
        self._given_back: list[str] = []
        self._schedule_id = ""
        self._years: set[int] = set()
        """Those for which a backfill was requested."""

    async def play(self) -> None:
        try:
            await self._play()
        except AssertionError as error:
            error.add_note("\n".join([*self.trace, *map(str, self._runs.values())]))
            raise

    async def _play(self) -> None:
        rng = self._rng
        await self._shop.save("payment", PAYMENT)
        await self._deploy()
        moves: dict[Callable[[], Awaitable[None]], float] = {
            self._finish_any: 14,
            self._start_order: 3,
            self._click: 4,
            self._cancel: 1.5,
            self._repair: 3,
            self._deploy: 0.5,
        }
        if isinstance(self._shop, ServerShop):
            moves |= {self._restore: 1, self._backfill: 0.3}
        for _ in range(_MOVES):
            for move in rng.choices(list(moves), list(moves.values()), k=rng.choice([1, 1, 2])):
                await move()
            await self._observe()
        await self._finish_all()
        await self._check_end()

    async def _deploy(self) -> None:
        self.trace.append("deploy")
        timeout = f"{self._rng.randint(1, 9)}d"
        await self._shop.save("order", ORDER, concurrency=CONCURRENCY, per="shop", timeout=timeout)
        await self._shop.save("cart", CART, timeout=timeout)

    async def _observe(self) -> None:
        live = {task.id: task for task in await self._shop.claim()}
        self._runs = {run.id: run for run in await self._shop.list_runs()}
        for task_id in [each for each in self._tasks if each not in live]:
            self._apply(self._tasks[task_id], "crash")  # It was interrupted.
        self._tasks = live
        orders = [run for run in self._runs.values() if run.name == "order"]
        for shop in set(_ORDERS.values()):
            own = [run for run in orders if run.input["shop"] == shop and run.is_open]
            working = [run for run in own if "running" in (run.steps[s] for s in ("paid", "pack", "ship"))]
            assert len(working) <= CONCURRENCY, "No limit is exceeded."
            if queued := [run for run in own if run.status == "accepted"]:
                assert len(own) - len(queued) >= CONCURRENCY, "No run waits beside a free place."
                assert all(own.index(run) < own.index(queued[0]) for run in working), "Runs begin in order."
        payments = Counter(r.input["order"] for r in self._runs.values() if r.name == "payment" and r.is_open)
        assert max(payments.values(), default=0) <= 1, "A key has one open run."

    async def _start_order(self) -> None:
        order = self._rng.choice(list(_ORDERS))
        self.trace.append(f"order {order}")
        if self._rng.random() < 0.3:
            await self._shop.follow_up("order", order=order, shop=_ORDERS[order])
        else:
            await self._shop.order(order, _ORDERS[order])

    async def _click(self) -> None:
        rng = self._rng
        if self._accepted and rng.random() < 0.2:
            answer = await self._shop.click(rng.choice(self._accepted))
            assert answer["changed"] is False, "A repeated message counts once across the key's runs."
            return
        value = f"v{len(self._accepted)}"
        carts = [run for run in self._runs.values() if run.name == "cart" and run.is_open]
        if carts and rng.random() < 0.4:
            answer = await self._shop.post(carts[-1].id, "steps/click/send", value=value, key=value)
        else:
            answer = await self._shop.click(value)
        self.trace.append(f"click {value}: {answer}")
        if answer.get("code") != "step.closed":
            assert answer["changed"]
            self._accepted.append(value)

    async def _cancel(self) -> None:
        if opened := [run for run in self._runs.values() if run.is_open and run.name != "report"]:
            run = self._rng.choice(opened)
            self.trace.append(f"cancel {run.name} {run.id}: {await self._shop.post(run.id, 'cancel')}")
            await self._observe()

    async def _finish_any(self) -> None:
        if self._tasks:
            (outcome,) = self._rng.choices(list[Outcome](["complete", "fail", "crash"]), [8, 1.5, 0.5])
            await self._finish(self._rng.choice(list(self._tasks.values())), outcome)

    async def _finish(self, task: StartedTask, outcome: Outcome, *, ends_cart: bool = False) -> None:
        del self._tasks[task.id]
        self._apply(task, outcome)
        result: object = task.key
        if outcome == "complete" and task.step_id == "add":
            self._added[task.run_id] = await self._shop.engine.read_argument(task.id)
            result = None if ends_cart or self._rng.random() < 0.4 else {"customer": "ada"}
        elif outcome == "complete" and task.step_id == "give_back":
            self._given_back.append(await self._shop.engine.read_argument(task.id))
        await self._shop.engine.finish(task.id, outcome, result)

    def _apply(self, task: StartedTask, outcome: Outcome) -> None:
        """Record a task's effect. One that crashes has charged or shipped, but has not refunded."""
        order = self._runs[task.run_id].input.get("order", "")
        self.trace.append(f"{outcome} {task.step_id} {order} of {task.run_id} with key {task.key}")
        standing = [key for key, each in self._charges.items() if each == order]
        if task.step_id == "charge" and outcome != "fail":
            assert task.key not in self._refunded, "A charge after a refund has a new key."
            assert standing in ([], [task.key]), "No order is charged twice."
            self._charges[task.key] = order
        elif task.step_id == "ship" and outcome != "fail":
            assert standing, "Only a paid order is shipped."
            self._shipped.add(order)
        elif task.step_id in ("void", "refund") and outcome == "complete":
            assert standing, "Only a charge is refunded, and once."
            assert order not in self._shipped, "No order is both shipped and refunded."
            del self._charges[standing[0]]
            self._refunded.add(standing[0])

    async def _repair(self) -> None:
        """Do what a person would about one run that has failed or was cancelled."""
        await self._observe()
        ended = [run for run in self._runs.values() if run.is_last and not run.is_open]
        if runs := [run for run in ended if run.owed_undos or run.status != "completed"]:
            await self._resolve(self._rng.choice(runs))

    async def _resolve(self, run: ShopRun) -> None:
        owed = [each for each in run.owed_undos if each not in run.held_undos]
        if owed == ["refund"] and await self._is_contested(run):
            answer = await self._shop.post(run.id, "steps/refund/settle", reason="Another order has it.")
        elif owed:
            answer = await self._shop.post(run.id, "rerun", from_step=owed[0])
        elif run.parent_id:
            return
        else:
            answer = await self._shop.post(run.id, "rerun", failed=True, confirmed=True)
        self.trace.append(f"resolve {run.name} {run.id}: {answer}")

    async def _is_contested(self, run: ShopRun) -> bool:
        steps = (await self._shop.get(run.id))["steps"]
        attempted = f"refund {run.input['order']} of {run.id}"
        is_failed = any(step["step_id"] == "refund" and step["status"] == "failed" for step in steps)
        return is_failed and not any(attempted in line for line in self.trace)

    async def _restore(self) -> None:
        """Lose some progress of the orders. It includes no refund or shipment, which would need a person."""
        assert isinstance(self._shop, ServerShop)
        await self._observe()
        await self._shop.back_up()
        tasks = dict(self._tasks)
        for _ in range(self._rng.randint(2, 6)):
            if not (steps := [each for each in self._tasks.values() if self._is_repeatable(each)]):
                break
            await self._finish(self._rng.choice(steps), "complete")
            await self._observe()
        self.trace.append("restore")
        await self._shop.restore()
        self._tasks = tasks
        await self._observe()
        # What was lost is done again before anything else can go wrong.
        while steps := [each for each in self._tasks.values() if self._is_repeatable(each)]:
            await self._finish(self._rng.choice(steps), "complete")
            await self._observe()

    @staticmethod
    def _is_repeatable(task: StartedTask) -> bool:
        return task.step_id in ("charge", "verify", "pack")

    async def _backfill(self) -> None:
        if not self._schedule_id:
            await self._shop.save("report", {"jobs": {"sum": {"run": "task:steps.echo"}}})
            created = await self._shop.request("schedules", name="y", definition="report", cron="0 0 1 1 *")
            self._schedule_id = created["id"]
        first = self._rng.randint(2020, 2023)
        self._years |= {first, first + 1}
        bounds = {"start": f"{first}-01-01", "end": f"{first + 1}-01-01"}
        assert "queued" in await self._shop.request(f"schedules/{self._schedule_id}/backfill", **bounds)

    async def _finish_all(self) -> None:
        """Let everything succeed, and resolve what is owed."""
        for _ in range(_MAX_MOVES):
            await self._observe()
            owing = [r for r in self._runs.values() if not r.is_open and r.owed_undos != r.held_undos]
            carts = [run for run in self._runs.values() if run.name == "cart" and run.is_open]
            if self._tasks:
                await self._finish(next(iter(self._tasks.values())), "complete", ends_cart=True)
            elif carts:  # It waits for a click.
                await self._shop.post(carts[0].id, "cancel")
            elif owing:
                await self._resolve(owing[0])
            else:
                assert not any(run.is_open for run in self._runs.values()), "Every waiting run can end."
                return
        raise AssertionError("Every debt can be resolved.")

    async def _check_end(self) -> None:
        runs = self._runs.values()
        credited = [
            value for run_id, value in self._added.items() if self._runs[run_id].status == "completed"
        ]
        chains = {run.chain_id for run in runs if run.chain_id}
        unread = [value for chain_id in chains for value in await self._shop.engine.list_unread(chain_id)]
        found = [*credited, *self._given_back, *unread]
        assert sorted(found) == sorted(self._accepted), "Each value is read, compensated or listed, once."
        reports = [run for run in runs if run.name == "report" and not run.is_rerun]
        assert len(reports) == len(self._years), "No date is lost or doubled."
        for order, shop in _ORDERS.items():
            run_id = await self._shop.order(order, shop)
            await self._finish_all()
            assert self._runs[run_id].status == "completed", "Each order can still complete."
