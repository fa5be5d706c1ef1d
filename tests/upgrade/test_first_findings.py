"""The findings, tickets and running scans of the first two releases, which identified findings otherwise."""

import asyncio
import hashlib
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.installation_client import LIMIT_S
from tests.e2e.versions import (
    Version,
    run_up,
    wait_for_completion,
)
from tests.support.bus.receivers import receiver
from tests.support.bus.trackers import FakeGithub
from tests.support.scanner.probe_servers import Reply, Request, WebServer, page, serve_http
from tests.support.tcp import serve_tcp
from tests.support.waiting import until
from tests.upgrade.releases import RELEASES

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SETTINGS = {"RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.1/32", "RUNLANE_WORK_APPS": ""}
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
    slow: SlowSite
    tracker: FakeGithub


@asynccontextmanager
async def open_servers() -> AsyncIterator[Servers]:
    shop = Shop()
    slow = SlowSite("127.0.0.3")
    tracker = FakeGithub()
    async with (
        serve_http(shop.respond) as scanned,
        serve_tcp(slow.handle, host=slow.host) as slow.port,
        receiver(tracker.respond) as github,
    ):
        tracker.url = f"http://127.0.0.1:{github.port}"
        yield Servers(shop, scanned, slow, tracker)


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
    await wait_for_tickets(old, servers.tracker)


async def leave_scans(old: Version, servers: Servers) -> tuple[str, str]:
    """Return the IDs of a scan whose checks are running, and of a schedule that fires every minute."""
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
    return interrupted, schedule["id"]


def build_scan(port: int) -> dict[str, object]:
    jobs = {
        "ports": {"run": "portprobe", "config": {"ports": str(port)}},
        "http": {"run": "webprobe", "needs": ["ports"]},
        "checks": {"run": "webcheck", "needs": ["http"]},
    }
    return {"name": "scan", "jobs": jobs}


async def finish_scans(new: Version, interrupted: str, schedule: str) -> None:
    upgraded_at = await new.pool.fetchval("SELECT migrated_at FROM upgrades")
    await wait_for_completion(new, interrupted)
    assert await new.pool.fetchval(_CHECKED_AT, interrupted) > upgraded_at

    await new.wait_for(_FIRED_SINCE, upgraded_at)
    await new.post(f"/schedules/{schedule}/pause")
    await new.wait_for_run(await new.pool.fetchval(_FIRED_SINCE, upgraded_at), "completed")


async def rescan_next_build(new: Version, servers: Servers) -> None:
    await new.scan(servers.scanned, "--changed")
    await new.scan(servers.scanned, "--complete")  # It takes two scans to end a finding that is not seen.
    assert len(await find(new, NEXT_BUILD)) == len(SCRIPTS)
    assert await new.pool.fetch(_DOUBLED) == []
    await wait_for_tickets(new, servers.tracker)


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("version", "copies"), [("0.1.0", 1), ("0.2.0", 0)])
async def test_findings_keep_their_triage_and_tickets(
    version: str, copies: int, tmp_path: Path, environments: Path
) -> None:
    """`copies` is the number of findings that the release doubles when a script gets a new hash."""
    folder = tmp_path / "state"
    settings = SETTINGS | {"RUNLANE_WORK_APP_DIR": str(tmp_path)}
    async with open_servers() as servers:
        async with run_up(folder, RELEASES[version].install(environments), **settings) as old:
            await scan_and_triage(old, servers)
            assert len(await find(old, "/cart-")) == 1 + copies
            triage = await read_triage(old)
            assert len(triage) == len(TRIAGE)
            scans = await leave_scans(old, servers)

        servers.slow.delay_s = 0
        servers.shop.hashes = dict.fromkeys(SCRIPTS, NEXT_BUILD)

        async with run_up(folder, sys.executable, **settings) as new:
            await finish_scans(new, *scans)
            await rescan_next_build(new, servers)

            assert await read_triage(new) == triage
            assert len(await find(new, "/assets/")) == len(SCRIPTS) + copies
            for site in (servers.scanned, servers.slow):
                assert len(await find(new, f"{site.host}:{site.port}/.env")) == 1
            assert "open" not in servers.tracker.changes, "No ticket is reopened."
            assert "invariants hold" in await new.command("doctor", "--invariants")
