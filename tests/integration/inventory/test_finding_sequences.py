"""Any sequence of scans, DNS moves, triage, tickets, advisories and days, against a count of the events."""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from runlane.inventory.findings import triage
from runlane.inventory.findings.lifecycle import OPEN_STATUSES, CauseKind, FixReported
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.projects import reminders
from runlane.knowledge.exposures import service as exposures
from tests.support.api_harness import ApiHarness
from tests.support.knowledge.advisories import CVE, osv
from tests.support.knowledge.pipeline import Pipeline
from tests.support.registry.estate import ENV, PORTS, REDIS, Estate
from tests.support.time_travel import pass_days

pytestmark = [pytest.mark.integration, pytest.mark.slow]

EXAMPLES = 4 * int(os.environ.get("FUZZ_SCALE", "1"))
ADDRESSES = ("127.3.0.1", "127.3.0.2", "127.3.0.3")
NAMES = ("demo.lab.test", "alias.lab.test", "pay.lab.test")
WEAK, PATCHED = "nginx/1.24.0", "nginx/1.25.0"
PROJECT = """
WITH p AS (INSERT INTO projects (workspace_id, name, weekly_summary, summarized_at)
           VALUES ($1, 'all', true, '2020-01-01') RETURNING id),
  hosts AS (INSERT INTO project_assets (workspace_id, project_id, asset_id)
            SELECT $1, p.id, a.id FROM p, assets a WHERE a.workspace_id = $1)
SELECT id FROM p
"""


class World:
    """An estate, and what is known without asking Runlane: its servers, the triage and the events."""

    def __init__(self, estate: Estate) -> None:
        self.estate, self.pool, self.workspace_id = estate, estate.api.pool, estate.caller.workspace_id
        self.pipeline = Pipeline(self.pool, self.workspace_id)
        estate.names = {name: [ADDRESSES[name == NAMES[2]]] for name in NAMES}
        estate.servers = {address: {ENV, REDIS} for address in ADDRESSES}
        estate.versions, estate.has_distinct_sites = dict.fromkeys(ADDRESSES, WEAK), True
        self.day, self.is_advised, self.last_event = 0, False, 0
        self.dismissed: set[tuple[str, str]] = set()
        self.is_open: dict[str, bool] = {}
        self.changes: list[tuple[int, str]] = []

    async def scan(self) -> None:
        estate = self.estate
        estate.pages = {name: {"title": estate.resolve(name)[0]} for name in NAMES}
        await estate.scan("lab.test")
        await self._match()
        listed = await estate.findings(status=",".join(OPEN_STATUSES))
        shown = {(address, each["check_id"]) for each in listed for address in each["addresses"]}
        for address in {address for name in NAMES for address in estate.resolve(name)}:
            has_exposure = self.is_advised and estate.versions[address] == WEAK
            for check in estate.servers[address] | ({CVE} if has_exposure else set()):
                if (address, PORTS.get(check, PORTS[ENV])[0]) not in estate.closed:
                    assert (address, check) in shown | self.dismissed

    async def triage(self, number: int, status: str) -> None:
        if finding := await self._pick(number):
            last_day = {"accepted_until": str(datetime.now(UTC).date() + timedelta(days=3))}
            changes = {"status": status, "reason": "Reviewed", **(last_day if status == "accepted" else {})}
            await self.estate.post(f"findings/{finding['id']}/triage", **changes)
            if status in ("accepted", "false_positive"):
                self.dismissed |= {(address, finding["check_id"]) for address in finding["addresses"]}
            await self.estate.cancel_runs()

    async def close_ticket(self, number: int) -> None:
        if (finding := await self._pick(number)) and not finding["verdict"]:
            async with self.pool.acquire() as conn, conn.transaction():
                await apply_causes(
                    conn, [FixReported(UUID(finding["id"]), CauseKind.TICKET, datetime.now(UTC))]
                )
            await self.count_events()
            result = (await self.estate.retest(finding["id"]))["result"]
            [after] = [each for each in await self.estate.findings() if each["id"] == finding["id"]] or [None]
            assert after is None or (after["ended_at"] is None) == (result == "present"), (result, after)

    async def toggle_advisory(self) -> None:
        self.is_advised = not self.is_advised
        await self.pipeline.add("nginx.json", osv(fixed="1.25.0" if self.is_advised else "1.20.0"))

    async def wait(self, days: int) -> None:
        await pass_days(self.pool, days)
        self.day += days
        async with self.pool.acquire() as conn, conn.transaction():
            await triage.reopen_expired(conn, await triage.find_expired(conn, UUID(int=0), 100))

    async def count_events(self) -> None:
        """Follow the new events, without the product's rules."""
        statement = "SELECT id, type, data FROM outbox WHERE workspace_id = $1 AND id > $2 ORDER BY id"
        rows = await self.pool.fetch(statement, self.workspace_id, self.last_event)
        events = [(each.type, each.data) for each in self.estate.envelopes] + [tuple(row[1:]) for row in rows]
        self.estate.envelopes, self.last_event = [], max([self.last_event, *(row["id"] for row in rows)])
        for name, data in events:
            key, kind = str(data.get("vulnerability_id")), name.removeprefix("vulnerability.")
            was_open = self.is_open.get(key)
            if kind == "detected" and was_open is None:
                is_open, figure = True, "new"
            elif kind == "reopened" or data.get("after") in OPEN_STATUSES:
                is_open, figure = True, "" if was_open else "reopened"
            elif kind == "resolved" or (kind == "closed" and data["cause"] not in ("advisory", "move")):
                is_open, figure = False, "fixed" if kind == "resolved" else "no_longer_seen"
            elif kind in ("closed", "status.updated"):
                is_open, figure = False, "dismissed" if was_open else ""
            else:
                continue
            self.is_open[key] = is_open
            self.changes.append((self.day, figure))

    async def compare_figures(self) -> None:
        expected = {key for key, is_open in self.is_open.items() if is_open}
        counted = Counter(figure for _, figure in self.changes)
        names = ("new", "reopened", "fixed", "no_longer_seen", "dismissed")
        report = await self._get("report?days=365")
        total = (await self._get("progress?days=365"))["total"]

        assert {each["id"] for each in (await self._get("findings"))["items"]} == expected
        assert {each["id"] for each in report["findings"]} == expected
        assert (await self._get("findings/counts"))["total"] == total["open"] == len(expected)
        assert [total[name] for name in names] == [counted[name] for name in names]
        assert [report["overview"]["progress"]["total"][name] for name in names] == [
            total[name] for name in names
        ]

    async def compare_summary(self) -> None:
        async with self.pool.acquire() as conn, conn.transaction():
            await reminders.send_summaries(conn, [await conn.fetchval(PROJECT, self.workspace_id)])
            statement = "SELECT data FROM outbox WHERE workspace_id = $1 AND type = 'project.summarized'"
            summary = await conn.fetchval(statement, self.workspace_id)
        week = Counter(figure for day, figure in self.changes if day > self.day - 7)
        week["open"] = sum(self.is_open.values())
        names = ("open", "new", "fixed", "no_longer_seen")
        assert [summary[f"{name}_findings"] for name in names] == [week[name] for name in names]

    async def _match(self) -> None:
        await self.count_events()
        async with self.pool.acquire() as conn, conn.transaction():
            await exposures.match_pending(conn, await exposures.find_pending(conn, UUID(int=0), 1_000))

    async def _pick(self, number: int) -> Any:
        findings = [each for each in await self.estate.findings(sort="created_at") if not each["ended_at"]]
        return findings[number % len(findings)] if findings else None

    async def _get(self, path: str) -> Any:
        return (await self.estate.caller.http.get(f"/v1/{path}")).json()


class Findings(RuleBasedStateMachine):
    """A change to the estate is followed by a scan, so that few steps reach the interesting states."""

    def __init__(self, api: ApiHarness, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        super().__init__()
        self._run, self._stack = run, AsyncExitStack()
        caller = run(self._stack.enter_async_context(api.caller(f"w{uuid4().hex}")))
        self.world = World(Estate(api, caller))
        self._step(self.world.toggle_advisory())
        self._step(self.world.scan())

    def _step(self, action: Coroutine[Any, Any, None]) -> None:
        self._run(action)
        self._run(self.world.count_events())

    @rule(name=st.sampled_from(NAMES), address=st.sampled_from(ADDRESSES))
    def move(self, name: str, address: str) -> None:
        self.world.estate.names[name] = [address]
        self._step(self.world.scan())

    @rule(address=st.sampled_from(ADDRESSES[:2]), change=st.sampled_from((ENV, REDIS, CVE, "port")))
    def fix_or_break(self, address: str, change: str) -> None:
        estate = self.world.estate
        if change == CVE:
            estate.versions[address] = PATCHED if estate.versions[address] == WEAK else WEAK
        elif change == "port":
            estate.closed ^= {(address, PORTS[REDIS][0])}
        else:
            estate.servers[address] ^= {change}
        self._step(self.world.scan())

    @rule(
        number=st.integers(0, 5), status=st.sampled_from(("accepted", "false_positive", "resolved", "open"))
    )
    def triage(self, number: int, status: str) -> None:
        self._step(self.world.triage(number, status))

    @rule(number=st.integers(0, 5))
    def close_ticket(self, number: int) -> None:
        self._step(self.world.close_ticket(number))

    @rule()
    def toggle_advisory(self) -> None:
        self._step(self.world.toggle_advisory())

    @rule(days=st.sampled_from((1, 7)))
    def wait_and_scan(self, days: int) -> None:
        self._step(self.world.wait(days))
        self._step(self.world.scan())

    def teardown(self) -> None:
        try:
            self._run(self.world.compare_figures())
            self._run(self.world.compare_summary())
        finally:
            self._run(self._stack.aclose())


def prepare_machine(api: ApiHarness) -> Any:
    """Return a factory for use in another thread."""
    loop = asyncio.get_running_loop()
    return lambda: Findings(api, lambda action: asyncio.run_coroutine_threadsafe(action, loop).result())


async def test_an_ended_exposure_stays_in_the_summary_when_its_name_moves(api: ApiHarness) -> None:
    def play(factory: Callable[[], Findings]) -> None:
        state = factory()
        state.toggle_advisory()
        state.move(name="pay.lab.test", address=ADDRESSES[0])
        state.toggle_advisory()
        state.teardown()

    await asyncio.to_thread(play, prepare_machine(api))


async def test_live_weaknesses_are_open_and_all_figures_agree_with_the_events(api: ApiHarness) -> None:
    chosen = settings(
        max_examples=EXAMPLES,
        stateful_step_count=12,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    await asyncio.to_thread(run_state_machine_as_test, prepare_machine(api), settings=chosen)
