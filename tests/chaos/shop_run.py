"""Runs that wait for each other, while processes are killed, and across a restore from a backup.

Each order has two checkouts, which share one payment. Carts take clicks and accounts take payments, both by
signal-with-start, and a schedule is backfilled.

This needs an installation of its own, because a restore would undo what other loads expect.
"""

import asyncio
import os
import random
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from runlane.cli.platform import PROCESSES
from tests.chaos import linked_tasks
from tests.chaos.audit_checks import Operator, Request
from tests.chaos.payments import PaymentServer
from tests.e2e.commands import run_command
from tests.e2e.installation import Installation, open_installation, until
from tests.support.databases import execute_as_admin
from tests.support.paths import ROOT
from tests.support.scanner import probe_servers
from tests.support.servers.sources import postgres_bin

ORDERS: Final = 12
CLICKS: Final = 40
PAYMENTS: Final = range(1, 25)
LOST_PAYMENTS: Final = range(25, 34)
"""Those that arrive after the backup, and again after the restore."""
ACCOUNTS: Final = 3
YEARS: Final = range(2012, 2022)
CONCURRENCY: Final = 2
LIMIT_S: Final = 420.0

_SETTINGS: Final = {"RUNLANE_WORK_APPS": linked_tasks.__name__, "RUNLANE_WORK_APP_DIR": str(ROOT)}
_VICTIMS: Final = ("api", "core", "lanes", "work")
_KILLS: Final = 12
_POLL_S: Final = 0.3

_PAYMENT: Final = {
    "name": "payment",
    "key": {"input": "family"},
    "reuse": True,
    "inputs": {"family": "string", "server": "string", "part": "integer"},
    "jobs": {
        "charge": {"run": "task:chaos.charge_part"},
        "void": {"run": "task:chaos.refund_part", "undoes": "charge", "handles_unknown": True},
    },
}
_CHECKOUT: Final = {
    "name": "checkout",
    "concurrency": CONCURRENCY,
    "jobs": {
        "paid": {"run": "child", "config": {"workflow": "payment", "input": "$input", "result": "charge"}},
        "refund": {"run": "task:chaos.refund_payment", "undoes": "paid", "arguments": {"result": "paid"}},
        "gate": {"run": "approval", "needs": ["paid"]},
        "ship": {"run": "task:chaos.ship_part", "needs": ["gate"], "pivot": True},
    },
}
_CART: Final = {
    "name": "cart",
    "key": {"input": "family"},
    "inputs": _PAYMENT["inputs"],
    "repeat": "ship",
    "jobs": {
        "inbox": {"run": "receive", "config": {"timeout": "1h"}},
        "ship": {"run": "task:chaos.ship_value", "needs": ["inbox"], "arguments": {"value": "inbox"}},
    },
}
_ACCOUNT: Final = {
    "name": "account",
    "key": {"input": "family"},
    "inputs": _PAYMENT["inputs"],
    "repeat": "credit",
    "jobs": {
        "inbox": {"run": "receive", "config": {"timeout": "1h"}},
        "noted": {"run": "child", "needs": ["inbox"], "config": {"workflow": "notice"}},
        "credit": {"run": "task:chaos.credit", "needs": ["inbox", "noted"], "arguments": {"value": "inbox"}},
    },
}
_NOTICE: Final = {"name": "notice", "concurrency": CONCURRENCY, "jobs": {"sum": {"run": "task:chaos.sum_up"}}}
_REQUEST: Final = {"name": "request", "jobs": {"ask": {"run": "task:chaos.ask_for_checkout"}}}
_REPORT: Final = {"name": "report", "jobs": {"sum": {"run": "task:chaos.sum_up"}}}
_RESTORED: Final = {
    "name": "restored",
    "jobs": {
        "gate": {"run": "approval"},
        "bought": {"run": "child", "needs": ["gate"], "config": {"workflow": "checkout", "input": "$input"}},
    },
}

_ASKING: Final = """
SELECT h.id FROM job_histories h JOIN run_steps s ON s.run_id = h.id
WHERE h.closed_at IS NULL AND s.step_id = 'gate' AND s.status = 'running'
"""
_UNFINISHED: Final = """
SELECT id, 'refund' = ANY (owed_undos) FROM job_histories
WHERE name = 'checkout' AND status IN ('failed', 'cancelled') AND successor_id IS NULL
"""
_QUEUED: Final = "SELECT id FROM job_histories WHERE is_queued AND closed_at IS NULL AND name = 'checkout'"
_FAILED_ACCOUNTS: Final = """
SELECT h.id, v.key FROM job_histories h JOIN sent_values v ON v.run_id = h.id
WHERE h.name = 'account' AND h.status = 'failed' AND h.successor_id IS NULL
"""
_BALANCES: Final = """
SELECT jsonb_object_agg(input ->> 'family', input -> 'part') FROM job_histories
WHERE name = 'account' AND closed_at IS NULL
"""
_IS_BUSY: Final = """
SELECT EXISTS (SELECT FROM job_histories WHERE closed_at IS NULL AND name NOT IN ('cart', 'account'))
  OR EXISTS (SELECT FROM job_histories h JOIN run_steps s ON s.run_id = h.id
             WHERE h.closed_at IS NULL AND s.received IS NOT NULL)
  OR EXISTS (SELECT FROM pending_triggers) OR EXISTS (SELECT FROM schedule_firings WHERE outcome = 'buffered')
  OR EXISTS (SELECT FROM sent_values WHERE run_id IS NULL)
  OR EXISTS (SELECT FROM jobs WHERE completed_at IS NULL AND tool_id = 'task')
"""
_MOST_AT_ONCE: Final = """
SELECT max((SELECT count(*) FROM job_histories WHERE concurrency_key = h.concurrency_key
            AND started_at <= h.started_at AND closed_at > h.started_at))
FROM job_histories h WHERE concurrency_key IS NOT NULL
"""
_FOLLOW_UPS: Final = """
SELECT count(*) FROM job_histories WHERE created_by = 'follow-up' AND rerun_of IS NULL AND parent_id IS NULL
"""
_YEARS: Final = """
SELECT ARRAY(SELECT extract(year FROM scheduled_at)::int FROM job_histories WHERE scheduled_at IS NOT NULL)
"""


class _Ledger(PaymentServer):
    """Also notes the effects that come at the wrong moment."""

    def __init__(self) -> None:
        super().__init__()
        self.problems: list[str] = []

    def respond(self, request: probe_servers.Request) -> probe_servers.Reply:
        reply = super().respond(request)
        order = dict(parse_qsl(urlsplit(request.target).query))["order"]
        standing = len(self.list_unrefunded(order))
        if standing > 1:
            self.problems.append(f"{order} was charged twice")
        if order != "cart" and self.list_shipments(order) and not standing:
            self.problems.append(f"{order} was shipped, but is not paid")
        return reply


class _Shop:
    def __init__(self, operator: Operator, rng: random.Random, server: str, ledger: _Ledger) -> None:
        self._ledger = ledger
        self._operator = operator
        self._pool = operator.installation.pool
        self._rng = rng
        self._server = server
        self.is_calm = False
        """Whether every checkout is approved, and no more go wrong."""

    async def post(self, path: str, method: str = "POST", *, is_keyed: bool = False, **body: object) -> Any:
        request = Request(f"/v1/{path}", body, method, is_keyed=is_keyed, has_reason=False)
        return (await self._operator.retry(request)).result

    def _build_start(self, workflow: str, order: str) -> dict[str, Any]:
        return {"definition": workflow, "input": {"family": order, "server": self._server, "part": 1}}

    async def start(self, workflow: str, order: str) -> None:
        answer = await self.post("runs", is_keyed=True, **self._build_start(workflow, order))
        assert "run_id" in answer, answer

    async def deploy(self, *definitions: dict[str, Any]) -> None:
        for definition in definitions:
            changed = definition | {"timeout": f"{self._rng.randint(1, 99)}h"}
            assert "version" in await self.post("definitions", "PUT", definition=changed)

    async def order(self) -> None:
        for number in range(ORDERS):
            await self.start("checkout", f"order-{number}")
            await self.start("request", f"order-{number}")
            await self.deploy(self._rng.choice([_PAYMENT, _CHECKOUT, _CART]))
            await asyncio.sleep(self._rng.uniform(0, 5))

    async def click(self) -> None:
        """Send each click twice. A cart closes after three, so some of them race its end."""
        for value in (f"click-{number}" for number in range(CLICKS) for _ in range(2)):
            signal = {"step_id": "inbox", "value": value, "key": value}
            start = self._build_start("cart", "cart")
            assert "run_id" in await self.post("runs/signal-with-start", start=start, signal=signal)
            await asyncio.sleep(self._rng.uniform(0, 0.8))

    async def pay(self, amounts: Iterable[int]) -> None:
        """Send each payment to its account, while the limit of the accounts' children changes."""
        for amount in amounts:
            signal = {"step_id": "inbox", "value": amount, "key": str(amount)}
            start = self._build_start("account", f"account-{amount % ACCOUNTS}")
            assert "run_id" in await self.post("runs/signal-with-start", start=start, signal=signal)
            await self.deploy(_NOTICE | {"concurrency": self._rng.randint(1, CONCURRENCY)})
            await asyncio.sleep(self._rng.uniform(0, 1))

    async def backfill(self, schedule_id: object) -> None:
        for years in (YEARS[:6], YEARS[3:], YEARS):
            await self.post(
                f"schedules/{schedule_id}/backfill", start=f"{years[0]}-01-01", end=f"{years[-1]}-01-01"
            )
            await asyncio.sleep(self._rng.uniform(0, 10))

    async def operate(self) -> bool:
        """Decide what waits for a person, and return whether nothing is left to do."""
        rng = self._rng
        is_busy = await self._pool.fetchval(_IS_BUSY)
        for (run_id,) in await self._pool.fetch(_ASKING):
            verbs = ["steps/gate/approve", "steps/gate/refuse", "cancel"]
            await self.post(f"runs/{run_id}/{verbs[0] if self.is_calm else rng.choice(verbs)}")
        for (run_id,) in await self._pool.fetch(_QUEUED):
            if not self.is_calm and rng.random() < 0.01:
                await self.post(f"runs/{run_id}/cancel")
        unfinished = await self._pool.fetch(_UNFINISHED)
        for run_id, is_contested in unfinished:
            if is_contested:
                await self.post(f"runs/{run_id}/steps/refund/settle", reason="The other checkout needs it.")
            else:
                await self.post(f"runs/{run_id}/rerun", failed=True)
        failed = await self._pool.fetch(_FAILED_ACCOUNTS)
        for run_id, amount in failed:
            if self.is_calm or rng.random() < 0.1:  # Until then, payments queue behind the failure.
                self._ledger.released.add(f"payment-{amount}")
                await self.post(f"runs/{run_id}/rerun", failed=True)
        return not (is_busy or unfinished or failed)

    async def finish(self) -> None:
        self.is_calm = True
        await until(self.operate, LIMIT_S, _POLL_S)


async def _kill_processes(installation: Installation, rng: random.Random) -> None:
    for _ in range(_KILLS):
        await asyncio.sleep(rng.uniform(0, 2))
        await installation.kill(rng.choice(_VICTIMS))


async def _play_with_faults(shop: _Shop, installation: Installation, rng: random.Random) -> list[str]:
    await shop.deploy(_PAYMENT, _CHECKOUT, _CART, _REQUEST, _REPORT, _RESTORED, _NOTICE, _ACCOUNT)
    schedule = await shop.post("schedules", name="yearly", definition="report", cron="0 0 1 1 *")
    async with asyncio.timeout(LIMIT_S):
        load = asyncio.gather(
            shop.order(),
            shop.click(),
            shop.pay(PAYMENTS),
            shop.backfill(schedule["id"]),
            _kill_processes(installation, rng),
        )
        while not load.done():
            await shop.operate()
            await asyncio.wait([load], timeout=_POLL_S)
        await load
    await shop.finish()
    pool = installation.pool
    found = {
        "checkouts at once": (await pool.fetchval(_MOST_AT_ONCE), CONCURRENCY),
        "follow-ups": (await pool.fetchval(_FOLLOW_UPS), ORDERS),
        "backfilled years": (sorted(await pool.fetchval(_YEARS)), list(YEARS)),
    }
    return [
        f"{name}: {actual} instead of {wanted}"
        for name, (actual, wanted) in found.items()
        if actual != wanted
    ]


async def _lose_progress(shop: _Shop, installation: Installation, dump: Path) -> None:
    """Let a parent finish after a backup, and then restore that backup."""
    stack = installation.platform.stack
    url = str(stack.database_admin).removesuffix("postgres") + "runlane"

    async def run_tool(name: str, *arguments: object) -> None:
        command = [str(postgres_bin(os.environ) / name), "--dbname", url, *map(str, arguments)]
        await asyncio.to_thread(subprocess.check_call, command)

    await shop.start("restored", "restored")
    await until(lambda: installation.pool.fetchval(_ASKING), LIMIT_S, _POLL_S)
    await run_tool("pg_dump", "--format=custom", "--file", dump)
    await shop.pay(LOST_PAYMENTS)
    await shop.finish()
    await asyncio.gather(*map(stack.stop_process, ("scan", "work")))
    await asyncio.gather(*map(stack.stop_process, PROCESSES))
    await execute_as_admin(
        stack, "DROP DATABASE runlane WITH (FORCE)", "CREATE DATABASE runlane OWNER runlane"
    )
    await run_tool("pg_restore", "--single-transaction", dump)


def _check_ledger(ledger: _Ledger) -> Iterator[str]:
    yield from sorted(set(ledger.problems))
    for order, wanted in {**{f"order-{number}": 2 for number in range(ORDERS)}, "restored": 1}.items():
        if (count := len(ledger.list_shipments(order))) != wanted:
            yield f"{order} was shipped by {count} checkouts instead of {wanted}"
    for key, count in Counter(refund.key for refund in ledger.refunds).items():
        if count > 1 or key not in ledger.charges:
            yield f"the charge {key} was refunded {count} times, or never made"
    clicks = sorted(each.line for each in ledger.list_shipments("cart"))
    if clicks != sorted(f"click-{number}" for number in range(CLICKS)):
        yield f"the carts have processed {clicks}"


def _check_accounts(ledger: _Ledger, balances: dict[str, int]) -> Iterator[str]:
    wanted = {f"account-{number}": 1 for number in range(ACCOUNTS)}
    for amount in (*PAYMENTS, *LOST_PAYMENTS):
        wanted[f"account-{amount % ACCOUNTS}"] += amount
        if (count := len(ledger.list_unrefunded(f"payment-{amount}"))) != 1:
            yield f"the payment of {amount} was booked {count} times"
    if balances != wanted:
        yield f"the balances are {balances} instead of {wanted}"


async def run_shops(folder: Path, seed: int, report: Callable[[str], None]) -> bool:
    """Play the load, report each problem, and return whether there was none."""
    rng = random.Random(seed)
    ledger = _Ledger()
    state = folder / "state"
    async with probe_servers.serve_http(ledger.respond) as web:
        server = f"{web.host}:{web.port}"
        async with open_installation(state, _SETTINGS) as site, Operator.open(site) as operator:
            shop = _Shop(operator, rng, server, ledger)
            problems = await _play_with_faults(shop, site, rng)
            await _lose_progress(shop, site, folder / "runlane.dump")
        held = await run_command(state, "admin", "restored")
        assert held.code == 0, held.err
        async with open_installation(state, _SETTINGS) as site, Operator.open(site) as operator:
            await site.command("admin", "restored", "--release")
            shop = _Shop(operator, rng, server, ledger)
            await shop.pay(rng.sample(LOST_PAYMENTS, len(LOST_PAYMENTS)))
            await shop.finish()
            problems += _check_accounts(ledger, await site.pool.fetchval(_BALANCES))
    problems += _check_ledger(ledger)
    for problem in problems:
        report(f"  PROBLEM {problem}")
    counts = f"{len(ledger.charges)} charges, {len(ledger.refunds)} refunds, {_KILLS} kills and a restore"
    report(f"{'MISS' if problems else 'ok  '} shops with seed {seed}: {counts}")
    return not problems
