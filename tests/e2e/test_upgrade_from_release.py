"""An upgrade of `runlane up` from release 0.1.0, whose code comes from Git, to this version."""

import asyncio
import hashlib
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from runlane.cli.client import as_object
from runlane.maintenance.migrate import head
from tests.e2e.installation_client import LIMIT_S, build_release
from tests.e2e.versions import (
    SKIP_A_DAY,
    Version,
    enqueue_for_tomorrow,
    install_release,
    run_up,
    start_paused_scan,
    wait_for_completion,
)
from tests.support.bus.receivers import receiver
from tests.support.bus.trackers import FakeGithub
from tests.support.scanner.probe_servers import Reply, Request, WebServer, page, serve_http
from tests.support.tcp import serve_tcp
from tests.support.waiting import until
from tests.support.work import restore_tasks

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

RELEASE = "0.1.0"
RELEASE_COMMIT = "0a1232bf9c968dacfe6e72992f9d60842dfe5861"
RELEASE_REVISION = "initial"

SETTINGS = {"RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.1/32", "RUNLANE_WORK_APP_NAME": "shop"}
NEXT_BUILD = "C1x_9aZk"
MEMBER = "ana@example.com"
SECRETS = Reply(b"APP_ENV=production\nDB_PASSWORD=hunter2\n", headers={"ETag": '"5f3a-27"'})
"""The upgrade keeps the dismissal of a file with secrets only if its ETag is unchanged."""
SCRIPTS = ("index", "admin", "vendor", "cart")
TRIAGE: dict[str, dict[str, str]] = {
    "/index-": {"assignee": MEMBER},
    "/admin-": {"status": "false_positive", "reason": "Revoked"},
    "/vendor-": {"status": "accepted", "reason": "Read-only"},
    "/.env": {"status": "accepted", "reason": "Test data", "assignee": MEMBER},
}
"""By a part of the finding's URL."""

_URGENT = "SELECT * FROM vulnerabilities WHERE severity IN ('high', 'critical')"
_TRIAGED = """
SELECT id, status, triage, assignee_id, first_seen, ended_at, reopened_at FROM vulnerabilities
WHERE triage IS NOT NULL OR assignee_id IS NOT NULL ORDER BY id
"""
_DOUBLED = """
SELECT check_id, array_agg(url) FROM vulnerabilities WHERE ended_at IS NULL
GROUP BY asset_id, check_id, split_part(url, '-', 1), discriminator HAVING count(*) > 1
"""
_CHECKED_AT = "SELECT completed_at FROM jobs WHERE run_id = $1 AND step_id = 'checks'"
_FIRED_SINCE = "SELECT run_id::text FROM schedule_firings WHERE outcome = 'ran' AND due_at > $1"


@dataclass
class Shop:
    """A site that exposes its settings, and a token in each of its scripts."""

    hashes: dict[str, str] = field(default_factory=lambda: dict.fromkeys(SCRIPTS, "2UYvqkDm"))

    def respond(self, request: Request) -> Reply:
        scripts = {f"/assets/{name}-{build}.js": name for name, build in self.hashes.items()}
        if request.target == "/":
            return page("<title>Shop</title>" + "".join(f'<script src="{src}"></script>' for src in scripts))
        if name := scripts.get(request.target):
            token = "ghp_" + hashlib.sha256(name.encode()).hexdigest()[:36]
            return Reply(f'connect("{token}");'.encode(), headers={"Content-Type": "text/javascript"})
        return SECRETS if request.target == "/.env" else Reply(status=404)


@dataclass
class SlowSite:
    """A site that exposes its settings, and from that request on is too slow for its checks to end."""

    host: str
    port: int = 0
    is_asked: bool = False
    delay_s: float = 8
    """Less than the timeout of a request."""

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(1) in (b"G", b"H", b"O", b"P"):  # An HTTP method, and not TLS.
            target = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
            self.is_asked |= target == "/.env"
            await asyncio.sleep(self.delay_s if self.is_asked else 0)
            writer.write(Shop({}).respond(Request(target, {})).wire())
            await writer.drain()


@dataclass
class Servers:
    """The scanned sites and the issue tracker, which outlive both versions."""

    shop: Shop
    scanned: WebServer
    paused: WebServer
    slow: SlowSite
    tracker: FakeGithub


@asynccontextmanager
async def open_servers() -> AsyncIterator[Servers]:
    shop = Shop()
    slow = SlowSite("127.0.0.3")
    tracker = FakeGithub()
    async with (
        serve_http(shop.respond) as scanned,
        serve_http(Shop({}).respond, host="127.0.0.2") as paused,
        serve_tcp(slow.handle, host=slow.host) as slow.port,
        receiver(tracker.respond) as github,
    ):
        tracker.url = f"http://127.0.0.1:{github.port}"
        yield Servers(shop, scanned, paused, slow, tracker)


@dataclass
class OpenWork:
    """The IDs of the work that the release leaves unfinished."""

    approved_saga: str
    refused_saga: str
    paused_scan: str
    pause: str
    interrupted_scan: str
    schedule: str
    delayed_task: UUID


async def assert_version(version: Version, number: str, revision: str) -> None:
    assert await version.pool.fetchval("SELECT version_num FROM alembic_version") == revision
    document = await asyncio.to_thread(version.api.get, "/v1/openapi.json")
    assert as_object(document["info"])["version"] == number
    await version.wait_for("SELECT bool_and(split_part(version, '+', 1) = $1) FROM workers", number)


async def find(version: Version, url_part: str) -> list[Any]:
    return await version.pool.fetch(f"{_URGENT} AND strpos(url, $1) > 0", url_part)


async def read_triage(version: Version) -> list[dict[str, object]]:
    return [dict(row) for row in await version.pool.fetch(_TRIAGED)]


async def wait_for_tickets(version: Version, tracker: FakeGithub) -> None:
    """Wait until each urgent finding has exactly one ticket, which is open if the finding is."""
    expected = Counter((str(row["id"]), row["status"] == "open") for row in await version.pool.fetch(_URGENT))

    def count_tickets() -> Counter[tuple[str, bool]]:
        return Counter(
            (each.fields["body"].split("\nrunlane-")[-1][:36], each.is_open) for each in tracker.issues
        )

    await until(lambda: count_tickets() >= expected)
    await version.wait_for("SELECT bool_and(ended_at IS NOT NULL) FROM deliveries")
    assert count_tickets() == expected


async def scan_and_triage(old: Version, servers: Servers) -> None:
    await old.command("sign-in", MEMBER, "--group", "analysts")
    await old.post(
        "/integrations",
        kind="github",
        name="issues",
        config={"repository": "acme/app", "api_url": servers.tracker.url},
        secrets={"token": "token-of-github"},
        preset="urgent-findings",
    )
    await old.scan(servers.scanned, "--complete")
    await wait_for_tickets(old, servers.tracker)
    for url_part, changes in TRIAGE.items():
        (finding,) = await find(old, url_part)
        await old.post(f"/findings/{finding['id']}/triage", **changes)

    servers.shop.hashes["cart"] = "BQvQTKur"
    await old.scan(servers.scanned, "--complete")
    assert len(await find(old, "/cart-")) == 2, "Only the release's code takes a new build for a new finding."
    await wait_for_tickets(old, servers.tracker)


async def leave_work(old: Version, servers: Servers) -> OpenWork:
    approved = await old.start(build_release("approved"))
    refused = await old.start(build_release("refused"))
    paused, pause = await start_paused_scan(old, servers.paused)
    delayed = await enqueue_for_tomorrow(old)
    await old.wait_for_run(approved, "awaits approval")
    await old.wait_for_run(refused, "awaits approval")

    target = await old.post("/targets", value=servers.slow.host)
    interrupted = await old.start(build_scan(servers.slow.port), scope={"targets": [target["id"]]})
    await until(lambda: servers.slow.is_asked, LIMIT_S)

    shop = await asyncio.to_thread(old.api.resolve_target, servers.scanned.host)
    schedule = await old.post(
        "/schedules",
        name="shop",
        definition=build_scan(servers.scanned.port),
        scope={"targets": [shop]},
        every_s=60,
        jitter_s=0,
    )
    return OpenWork(approved, refused, paused, pause, interrupted, schedule["id"], delayed)


def build_scan(port: int) -> dict[str, object]:
    jobs = {
        "ports": {"run": "portprobe", "config": {"ports": str(port)}},
        "http": {"run": "webprobe", "needs": ["ports"]},
        "checks": {"run": "webcheck", "needs": ["http"]},
    }
    return {"name": "scan", "jobs": jobs}


async def finish_work(new: Version, work: OpenWork) -> None:
    upgraded_at = await new.pool.fetchval("SELECT pg_postmaster_start_time()")
    assert new.effects == {"approved build": 1, "refused build": 1}
    (new.folder / restore_tasks.GO).touch()
    await new.post(f"/runs/{work.approved_saga}/steps/approve/approve")
    await new.post(f"/runs/{work.refused_saga}/steps/approve/refuse", reason="Not today")
    await asyncio.to_thread(new.api.delete, f"/v1/pauses/{work.pause}")
    await new.pool.execute(SKIP_A_DAY, work.delayed_task)

    for run_id in (work.approved_saga, work.paused_scan, work.interrupted_scan):
        await wait_for_completion(new, run_id)
    assert await new.pool.fetchval(_CHECKED_AT, work.interrupted_scan) > upgraded_at
    await new.wait_for_run(work.refused_saga, "failed")
    await new.wait_for("SELECT status = 'done' FROM work_items WHERE id = $1", work.delayed_task)

    await new.wait_for(_FIRED_SINCE, upgraded_at)
    await new.post(f"/schedules/{work.schedule}/pause")
    await new.wait_for_run(await new.pool.fetchval(_FIRED_SINCE, upgraded_at), "completed")


async def rescan_next_build(new: Version, servers: Servers) -> None:
    await new.scan(servers.scanned, "--changed")
    await new.scan(servers.scanned, "--complete")  # It takes two scans to end a finding that is not seen.
    assert len(await find(new, NEXT_BUILD)) == len(SCRIPTS)
    assert await new.pool.fetch(_DOUBLED) == []
    await wait_for_tickets(new, servers.tracker)


@pytest.mark.timeout(1200)
async def test_findings_and_open_work_of_the_previous_release_continue(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    packages = install_release(tmp_path / "release", RELEASE, RELEASE_COMMIT)
    old_python = str(tmp_path / "release/bin/python")
    async with open_servers() as servers:
        # The application's folder comes first on the path, so this checkout would replace the release.
        async with run_up(folder, old_python, RUNLANE_WORK_APP_DIR=str(packages), **SETTINGS) as old:
            await assert_version(old, RELEASE, RELEASE_REVISION)
            await scan_and_triage(old, servers)
            triage = await read_triage(old)
            assert len(triage) == len(TRIAGE)
            work = await leave_work(old, servers)

        servers.slow.delay_s = 0
        servers.shop.hashes = dict.fromkeys(SCRIPTS, NEXT_BUILD)

        async with run_up(folder, sys.executable, **SETTINGS) as new:
            await assert_version(new, metadata.version("runlane"), head())
            await finish_work(new, work)
            await rescan_next_build(new, servers)

            assert await read_triage(new) == triage
            assert len(await find(new, "/assets/")) == len(SCRIPTS) + 1  # The release's copy, now closed.
            for site in (servers.scanned, servers.paused, servers.slow):
                assert len(await find(new, f"{site.host}:{site.port}/.env")) == 1
            assert "open" not in servers.tracker.changes, "No ticket is reopened."
            effects = ["approved build", "approved deploy", "refused build", "refused discard", "delayed"]
            assert new.effects == Counter(effects)
            report = await new.command("doctor", "--invariants")
            assert "invariants hold" in report
