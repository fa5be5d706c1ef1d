"""Progress figures, compared with a count of the emitted events, and the one rule for totals."""

import re
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from statistics import median
from typing import Any
from uuid import UUID

import pytest

from runlane.bridge.bus import outbox
from runlane.bridge.events import Envelope
from runlane.inventory.history import count_reopened
from runlane.inventory.lists.queries import InventoryFilter
from runlane.inventory.statistics import summaries
from runlane.inventory.statistics.progress import count_changes, read_progress
from runlane.inventory.targets.overlaps import request_recount
from runlane.maintenance import compaction, retention
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import signed_in, text_of
from tests.support.factories import LOCATE_FINDINGS
from tests.support.registry.estate import ENV, REDIS, Estate
from tests.support.registry.merge_harness import MergeHarness, at
from tests.support.time_travel import pass_days

pytestmark = pytest.mark.integration

SHOP, DB, WIKI, OLD = (f"127.3.0.{number}" for number in range(1, 5))
POSSIBLE = """
INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, verdict, upgrade, is_exploited,
                             due_on, fingerprint, first_seen, last_seen)
SELECT workspace_id, id, 'CVE-2020-1', 'Backported', 'high', 'possible', 'Upgrade Exim', true, '2020-01-01',
       sha256('possible'), now(), now()
FROM assets WHERE value = 'shop.lab.test'
"""
PROJECT = """
WITH p AS (INSERT INTO projects (workspace_id, name) VALUES ($1, $2) RETURNING id)
INSERT INTO project_assets (workspace_id, project_id, asset_id)
SELECT $1, p.id, a.id FROM p, assets a WHERE a.value ~ $3
"""


@dataclass
class Story:
    """An estate whose events are kept with the number of the simulated day."""

    estate: Estate
    day: int = 0
    events: list[tuple[int, Envelope]] = field(default_factory=list)
    sequence: int = 0

    async def get(self, path: str) -> Any:
        response = await self.estate.caller.http.get(f"/v1/{path}")
        assert response.status_code == 200, response.text
        return response.json()

    async def scan(self, times: int = 1) -> UUID:
        for _ in range(times):
            run_id = await self.estate.scan("lab.test")
        self.events += [(self.day, each) for each in self.estate.envelopes]
        self.estate.envelopes.clear()
        return run_id

    async def triage(self, host: str, check: str, **changes: object) -> None:
        selection = {"host": f"{host}.lab.test", "check": check, "status": "any"}
        await self.estate.post("findings/triage", filter=selection, reason="Reviewed", **changes)
        await self.estate.cancel_runs()
        async with self.estate.api.pool.acquire() as conn, conn.transaction():
            await outbox.assign_sequences(conn, 10_000)
            events = await outbox.read(conn, self.sequence + 1, 2**31, 10_000)
        self.sequence = events[-1].sequence
        self.events += [(self.day, each.envelope) for each in events]

    async def wait(self, days: int) -> None:
        await pass_days(self.estate.api.pool, days)
        self.day += days


def in_days(days: int) -> str:
    return str(datetime.now(UTC).date() + timedelta(days=days))


async def play(api: ApiHarness, caller: Caller) -> tuple[Story, UUID]:
    """Play 50 days, and return the run that reopened two findings."""
    names: dict[str, list[str] | str] = {
        "shop.lab.test": [SHOP],
        "wiki.lab.test": [WIKI],
        "old.lab.test": [OLD],
    }
    names |= {"db.lab.test": [DB], "db2.lab.test": [DB]}
    servers = {SHOP: {ENV, REDIS}, DB: {REDIS}, WIKI: {ENV, REDIS}, OLD: {ENV}}
    story = Story(estate := Estate(api, caller, names, servers))
    await story.scan()
    await story.triage("shop", ENV, due_on=in_days(4))
    await story.triage("shop", REDIS, due_on=in_days(19))
    await story.triage("db", REDIS, due_on=in_days(30))
    await story.wait(4)
    servers[SHOP] = {REDIS}  # Fixed on its last day.
    await story.scan(2)
    estate.reasons["wiki.lab.test"], servers[WIKI] = JobReason.BLOCKED, set()
    await story.triage("wiki", ENV, status="resolved")  # Not true, but the scanner is blocked.
    await story.scan()
    estate.reasons, servers[WIKI] = {}, {ENV, REDIS}
    await story.triage("wiki", REDIS, status="accepted")
    await story.wait(16)
    servers[SHOP] = {ENV}  # One is back, and the other is fixed a day late.
    reopening = await story.scan()
    await story.scan()
    await story.triage("shop", ENV, due_on=None)
    await story.triage("old", ENV, status="false_positive")
    await story.wait(22)
    servers[SHOP], servers[OLD] = set(), {ENV, REDIS}
    await story.scan(2)
    await story.wait(5)
    servers[SHOP] = {REDIS}
    await story.scan()
    await story.wait(3)
    await api.pool.execute(PROJECT, caller.workspace_id, "shop", "^shop")
    return story, reopening


def count_from_events(story: Story, days: int, hosts: set[str] | None = None) -> dict[str, Any]:
    """Replay the events, without the database or the product's rules."""
    is_open: dict[str, bool] = {}
    since: dict[str, int] = {}
    due: dict[str, int | None] = {}
    figures, series, durations = Counter[str](), [], []
    for day in range(min(0, story.day - days + 1), story.day + 1):
        counts = figures if day > story.day - days else Counter[str]()
        for event in (event for when, event in story.events if when == day):
            data: dict[str, Any] = dict(event.data)
            if "vulnerability_id" not in data or (hosts and str(data["asset_id"]) not in hosts):
                continue
            key = str(data["vulnerability_id"])
            match event.type.removeprefix("vulnerability."):
                case "detected" | "reopened" as kind:
                    is_open[key], since[key] = True, since.get(key, day)
                    counts["new" if kind == "detected" else kind] += 1
                case "resolved":
                    is_open[key], duration = False, day - since.pop(key)
                    counts["fixed"] += 1
                    durations += [duration] if counts is figures else []
                    if (last_day := due.get(key)) is not None:
                        counts["fixed_on_time" if day <= last_day else "fixed_late"] += 1
                case "closed":
                    is_open[key] = False
                    del since[key]
                    counts["no_longer_seen"] += 1
                case "status.updated":
                    is_open[key] = False
                    counts["dismissed"] += 1
                case "updated":
                    found = re.search(r"\d{4}-\d\d-\d\d", str(data["changes"]))
                    today = datetime.now(UTC).date()
                    due[key] = day + (date.fromisoformat(found[0]) - today).days if found else None
        series.append(sum(is_open.values()))
    remaining = [key for key, value in is_open.items() if value]
    names = ("new", "reopened", "fixed", "no_longer_seen", "dismissed", "fixed_on_time", "fixed_late")
    return {name: figures[name] for name in names} | {
        "open": len(remaining),
        "overdue": sum((due.get(key) or story.day) < story.day for key in remaining),
        "median_days_to_fix": median(durations) if durations else None,
        "median_age_days": median(story.day - since[key] for key in remaining),
        "series": series[-days:],
    }


async def compact_everything(api: ApiHarness) -> None:
    async with api.pool.acquire() as conn, conn.transaction():
        run_ids = [row["id"] for row in await conn.fetch("SELECT id FROM job_histories")]
        await conn.execute("UPDATE job_histories SET status = 'cancelled', closed_at = created_at")
        await compaction.save_outcomes(conn, run_ids)
        await retention.prune_jobs(conn, await retention.find_old_jobs(conn, UUID(int=0), 10_000, 0), 0)
        assert await compaction.prune_runs(conn, run_ids, 0)


@pytest.mark.slow
async def test_progress_and_totals_agree_with_the_events(api: ApiHarness, caller: Caller) -> None:
    story, reopening = await play(api, caller)
    await api.pool.execute(f"{POSSIBLE}; {LOCATE_FINDINGS}")
    await check_reopening(story, reopening)
    await check_totals(story)

    total = (await story.get("progress?days=90"))["total"]
    assert (total["fixed"], total["reopened"], total["on_time_share"]) == (3, 3, 1 / 4)
    assert list(total["ages"].values()) == [1, 1, 2, 0]
    await check_figures(story)
    await compact_everything(api)
    await check_figures(story)
    await check_reopening(story, reopening)

    async with api.pool.acquire() as conn:
        results = []
        for zone in ("UTC", "Pacific/Kiritimati", "Etc/GMT+12"):  # At any time, one has another date.
            async with conn.transaction():
                await conn.execute("SELECT set_config('TimeZone', $1, true)", zone)
                progress = await read_progress(conn, caller.workspace_id, InventoryFilter(), 31)
                results.append((progress.days, progress.total.fixed_on_time, progress.total.fixed_late))
    assert results[0] == results[1] == results[2]


async def check_figures(story: Story) -> None:
    shop = {each["id"] for each in (await story.get("hosts?host=shop.lab.test"))["items"]}
    for days, project in ((90, ""), (31, ""), (30, ""), (1, ""), (90, "&project=shop")):
        progress = await story.get(f"progress?days={days}{project}")
        actual = progress["total"] | {"series": [sum(day["open"].values()) for day in progress["days"]]}
        expected = count_from_events(story, days, shop if project else None)
        assert actual["series"] == expected.pop("series")
        assert {name: actual[name] for name in expected} == pytest.approx(expected, abs=0.01)
        assert (await story.get(f"report?days={days}{project}"))["overview"]["progress"]["days"] == progress[
            "days"
        ]


async def check_reopening(story: Story, run_id: UUID) -> None:
    """One finding had been fixed, and the other was no longer seen."""
    changes = (await story.get(f"runs/{run_id}/diff"))["changes"]
    assert [(each["change"], each["location"]) for each in changes if each["change"] != "gone"] == [
        ("reopened", f"http://{host}.lab.test/.env") for host in ("shop", "wiki")
    ]
    async with story.estate.api.pool.acquire() as conn:
        runs = await conn.fetch("SELECT id, workspace_id FROM job_histories ORDER BY created_at")
        counts = [await count_reopened(conn, run["workspace_id"], run["id"]) for run in runs]
    assert counts == [0, 0, 0, 0, 0, 2, 0, 0, 0, 1]


async def check_totals(story: Story) -> None:
    """Four are open: one shared, two reopened, one plain. Not a possible, an accepted or a false one."""
    api, caller = story.estate.api, story.estate.caller
    [target] = (await story.get("targets"))["items"]
    async with api.pool.acquire() as conn, conn.transaction():
        await request_recount(conn, [(caller.workspace_id, UUID(target["id"]))])
        await summaries.refresh_stale(conn, 10)
    report, counts = await story.get("report"), await story.get("findings/counts")
    totals = {
        "workspace": (await story.get("workspace/summary"))["findings"]["high"],
        "target": (await story.get(f"targets/{target['id']}/summary"))["findings"]["high"],
        "severity": counts["severity"]["high"],
        "total": counts["total"],
        "report": report["severities"]["high"],
        "progress": (await story.get("progress"))["total"]["open"],
    }
    assert totals == dict.fromkeys(totals, 4)
    for figures in (counts, report["overview"]):
        assert [figures[name] for name in ("possible", "exploited", "overdue")] == [1, None, 2]
    assert "4 open findings on 4 sites or servers" in (await caller.http.get("/v1/report?format=html")).text
    async with signed_in(api, caller.workspace_id) as console:
        overview = await console.open("/")
        assert "Exploited" not in text_of(overview, ".stats")
        assert "High 4" in text_of(overview, ".stats")
        assert "Open findings 4 now" in text_of(overview, ".chart")
        assert "Overdue 2" in text_of(overview, ".stats")
        assert re.match(r"4 findings .* and 1 possible", text_of(await console.open("/findings"), ".badges"))
        shop = await console.open("/progress?days=90&project=shop")
        assert "High 1 2 2 3 0 20 days 33% 3 days 1" in text_of(shop)
        assert text_of(await console.open("/progress?days=90"), ".row .y") == "6 3 0 6 3 0"
        on_time = re.findall(r"On time (\S+)", text_of(await console.open("/progress?project=shop")))[0]
        for path in ("/", "/projects"):
            assert f"1 1 late {on_time}" in text_of(await console.open(path))


async def test_older_result_moves_the_detection_back(merge_harness: MergeHarness) -> None:
    record = {
        "check": ENV,
        "name": ENV,
        "severity": "high",
        "url": "http://app.lab.test/.env",
        "evidence": "Seen",
    }
    for minute in (10, 1):
        job = merge_harness.job(Category.VULNERABILITIES, record, minute=minute)
        await merge_harness.merge(Category.VULNERABILITIES, job)

    async with merge_harness.pool.acquire() as conn:
        counts = [
            await count_changes(conn, merge_harness.workspace_id, InventoryFilter(), at(minute))
            for minute in (1, 2)
        ]
    assert [each["new"] for each in counts] == [1, 0]
