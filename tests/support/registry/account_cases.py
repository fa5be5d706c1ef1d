"""Random payments to accounts, which are keyed loops, and the balances that they must keep.

An `AccountCase` acts as the payers, the tasks, the operator and the bank. That bank books once for each
idempotency key, and keeps its records when Runlane is restored from a backup.
"""

from collections import Counter

from tests.support.registry.shops import ServerShop, call
from tests.support.registry.task_steps import echo

CUSTOMERS = ("ada", "ben", "cy")
ACCOUNT = {
    "key": {"input": "customer"},
    "inputs": {"customer": "string", "balance": {"type": "integer", "default": 0}},
    "repeat": "add",
    "jobs": {
        "click": {"run": "receive"},
        "credit": echo("click") | {"arguments": {"value": "click"}},
        "sent": call("statement", "credit"),
        "add": echo("sent", "click") | {"arguments": {"value": "click"}},
    },
}
_MOVES = 40
_MAX_MOVES = 500


class AccountCase:
    """One sequence of events. On a server, it also draws restores."""

    def __init__(self, rng, shop):
        self._rng = rng
        self._shop = shop
        self.trace = []
        self._payments = []
        """Each customer and amount that was sent. The amount is also the message's key."""
        self._booked = {}
        """By idempotency key, the payment that the bank has booked."""
        self._statements = set()
        self._limit = {}
        self._unlimited = set()
        self._runs = {}
        self._tasks = []

    async def play(self):
        try:
            await self._play()
        except AssertionError as error:
            error.add_note("\n".join([*self.trace, *map(str, self._runs.values())]))
            raise

    async def _play(self):
        await self._deploy()
        await self._shop.save("cart", ACCOUNT)
        moves = {self._finish_any: 10, self._pay: 4, self._repeat_payment: 1, self._rerun: 2, self._deploy: 1}
        if isinstance(self._shop, ServerShop):
            moves[self._restore] = 0.7
        for move in self._rng.choices(list(moves), list(moves.values()), k=_MOVES):
            await move()
            await self._observe()
        await self._finish_all()
        assert sorted(self._booked.values()) == sorted(self._payments), "Each payment is booked once."
        assert len(self._statements) == len(self._payments), "Each payment's child has one key."
        balances = {run.input["customer"]: run.input["balance"] for run in self._runs.values() if run.is_open}
        paid = Counter()
        for customer, amount in self._payments:
            paid[customer] += amount
        assert balances == paid, "Each balance equals its payments."

    async def _deploy(self):
        self._limit = self._rng.choice(
            [{}, {"concurrency": 1}, {"concurrency": 2}, {"concurrency": 1, "per": "customer"}]
        )
        self.trace.append(f"deploy {self._limit}")
        await self._shop.save("statement", {"jobs": {"mail": echo()}}, **self._limit)

    async def _observe(self):
        earlier = {run.id for run in self._runs.values() if run.status != "accepted"}
        self._tasks = await self._shop.claim()
        self._runs = {run.id: run for run in await self._shop.list_runs()}
        statements = [run for run in self._runs.values() if run.name == "statement" and run.is_open]
        limit = (
            self._limit.get("concurrency", len(statements)) if "per" not in self._limit else len(CUSTOMERS)
        )
        begun = [run for run in statements if run.status == "running"]
        if any(run.id not in earlier for run in begun):
            # Runs that started without any limit do not count toward a later one.
            assert len([run for run in begun if run.id not in self._unlimited]) <= limit, (
                "No limit is exceeded."
            )
        if not self._limit:
            self._unlimited |= {run.id for run in begun}
        assert len(begun) >= min(limit, len(statements)), "No run waits beside a free place."

    async def _send(self, customer, amount):
        answer = await self._shop.click(str(amount), customer)
        self.trace.append(f"{customer} pays {amount}: {answer}")
        return answer["changed"]

    async def _pay(self):
        self._payments.append((self._rng.choice(CUSTOMERS), 2 ** len(self._payments)))
        assert await self._send(*self._payments[-1])

    async def _repeat_payment(self):
        if self._payments:
            assert not await self._send(*self._rng.choice(self._payments)), "A repeated message counts once."

    async def _finish_any(self):
        if self._tasks:
            (outcome,) = self._rng.choices(["complete", "fail", "crash"], [8, 1, 1])
            await self._finish(self._rng.choice(self._tasks), outcome)

    async def _finish(self, task, outcome):
        """A task that crashes has had its effect."""
        given = self._runs[task.run_id].input
        self.trace.append(f"{outcome} {task.step_id} of {given} with key {task.key}")
        result = None
        if task.step_id == "add":
            result = given | {
                "balance": given["balance"] + int(await self._shop.engine.read_argument(task.id))
            }
        elif task.step_id == "mail" and outcome != "fail":
            self._statements.add(task.key)
        elif outcome != "fail":
            payment = (given["customer"], int(await self._shop.engine.read_argument(task.id)))
            assert self._booked.setdefault(task.key, payment) == payment, "No two payments share a key."
        await self._shop.engine.finish(task.id, outcome, result)

    def _list_failed(self):
        return [r.id for r in self._runs.values() if r.name == "cart" and r.is_last and not r.is_open]

    async def _rerun(self):
        if failed := self._list_failed():
            self.trace.append(f"rerun as {await self._shop.rerun(self._rng.choice(failed), failed=True)}")

    async def _restore(self):
        """Lose some payments and some progress. The payers then send those again, in any order."""
        await self._shop.back_up()
        known = len(self._payments)
        for move in self._rng.choices([self._pay, self._finish_any, self._rerun], [2, 6, 1], k=10):
            await move()
            await self._observe()
        self.trace.append("restore")
        await self._shop.restore()
        self._runs = {run.id: run for run in await self._shop.list_runs()}
        lost = self._payments[known:]
        self._payments.append((self._rng.choice(CUSTOMERS), 2 ** len(self._payments)))
        for payment in self._rng.sample([*lost, self._payments[-1]], len(lost) + 1):
            assert await self._send(*payment)

    async def _finish_all(self):
        for _ in range(_MAX_MOVES):
            if self._tasks:
                await self._finish(self._tasks[0], "complete")
            elif self._list_failed():
                await self._rerun()
            else:
                return
            await self._observe()
        raise AssertionError("Every waiting run can end.")
