"""Each breakage is named once by `doctor`, the console, a notification and the alert, until it is repaired.

The processes run in this one, on real servers. The test calls the evaluation instead of waiting for it.
"""

import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
import yaml

from api.health import checks
from api.health.model import CheckLevel, list_failures
from api.health.monitor import HealthMonitor
from api.worker_protocol import routes
from lanes.runner import run_lanes
from runlane.bridge.bus import stream
from runlane.clients import temporal
from runlane.core import names
from runlane.db.connection import Pool
from runlane.local.doctor.checks import run_checks
from runlane.processes.temporal_workers import run_core, run_results
from runlane.registry.fleet import service as fleet
from runlane.scanning.worker import client
from runlane.settings import Settings
from runlane.telemetry.metrics import collect_metrics
from tests.support.api_harness import ApiHarness, open_app, served
from tests.support.bus.event_bus import running
from tests.support.bus.redis_servers import run_server
from tests.support.console.client import ConsoleClient, signed_in, text_of
from tests.support.link import Link
from tests.support.monitoring import MONITORING, PROMTOOL_REQUIRED, run_promtool
from tests.support.scanner.worker_harness import WorkerHarness, open_worker_harness
from tests.support.servers.sources import valkey_server
from tests.support.waiting import until
from workflows.sweep_schedules import ensure_schedules

pytestmark = [pytest.mark.integration, pytest.mark.slow, PROMTOOL_REQUIRED]

Breakage = Callable[["Site"], AbstractAsyncContextManager[object]]


@dataclass
class Site:
    """An installation whose API reaches PostgreSQL, Temporal and S3 through links."""

    direct: Settings
    harness: WorkerHarness
    monitor: HealthMonitor
    console: ConsoleClient
    links: dict[str, tuple[Link, int]]
    lanes: AsyncExitStack
    worker: AsyncExitStack

    async def is_healthy(self) -> bool:
        await self.monitor.refresh()
        return {each.level for each in self.monitor.results} == {CheckLevel.OK}

    async def fails_only(self, check: str) -> bool:
        await self.monitor.refresh()
        return list(list_failures(self.monitor.results)) == [check]


async def read_series() -> list[dict[str, str]]:
    """Return what the API's metrics port serves, as input for promtool."""
    (gauge,) = (each for each in await collect_metrics() if each.name == "runlane_health_failing")
    return [
        {
            "series": f"{gauge.name}{{check={s.labels['check']!r}, detail={s.labels['detail']!r}}}",
            "values": f"{s.value:g}",
        }
        for s in gauge.samples
    ]


def expect_alerts(series: list[dict[str, str]], failures: dict[str, str]) -> dict[str, object]:
    alerts = [
        {
            "exp_labels": {"severity": "critical", "check": check},
            "exp_annotations": {"summary": f"The health check {check} fails.", "description": detail},
        }
        for check, detail in failures.items()
    ]
    test = {"alertname": "RunlaneUnhealthy", "eval_time": "15s", "exp_alerts": alerts}
    return {"interval": "30s", "input_series": series, "alert_rule_test": [test]}


@asynccontextmanager
async def stop_server(name: str, site: Site) -> AsyncIterator[None]:
    link, port = site.links[name]
    link.redirect(1)
    link.restore()
    yield
    link.redirect(port)


@asynccontextmanager
async def fill_redis(site: Site) -> AsyncIterator[None]:
    async with stream.open_client(site.direct.redis_url) as redis:
        await redis.config_set("maxmemory", 1)
        yield
        await redis.config_set("maxmemory", 0)


@asynccontextmanager
async def patched(target: object, name: str, value: object, _: Site) -> AsyncIterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(target, name, value)
        yield


@asynccontextmanager
async def execute(fault: str, repair: str, site: Site) -> AsyncIterator[None]:
    await site.harness.pool.execute(fault)
    yield
    await site.harness.pool.execute(repair)


@asynccontextmanager
async def revoke_worker(site: Site) -> AsyncIterator[None]:
    await site.worker.aclose()
    (worker_id,) = await site.harness.pool.fetchval("SELECT array_agg(id) FROM workers")
    await site.console.submit(f"/workers/{worker_id}/revoke")
    yield
    await site.worker.enter_async_context(site.harness.scan_worker("two", slots=1))


@asynccontextmanager
async def stop_lanes(site: Site) -> AsyncIterator[None]:
    await site.lanes.aclose()
    await site.harness.pool.execute("UPDATE bus_state SET leader_until = now()")
    yield
    await site.lanes.enter_async_context(running(partial(run_lanes, site.direct)))


@asynccontextmanager
async def pause_sweep(site: Site) -> AsyncIterator[None]:
    schedule = site.monitor.temporal.get_schedule_handle(names.sweep_schedule_id("jobs"))
    await schedule.pause(note="forgotten")
    yield
    await schedule.unpause()


LOW_DISK = SimpleNamespace(disk_usage=lambda path: shutil.disk_usage(path)._replace(free=40 << 20))
FAST_CLOCK = SimpleNamespace(time=lambda: time.time() + 70 * 86_400)
OLD_FEED = """INSERT INTO feeds (name, uri, is_scheduled, is_replacement, status, requested_at, synced_at)
              VALUES ('kev', 'https://kev.test', true, false, 'loaded', now(), now() - interval '72 hours')"""
RESTORE_PAUSE = "INSERT INTO pauses (workspace_id, level) SELECT id, 'restore' FROM workspaces"

BREAKAGES: list[tuple[str, Breakage, str, str]] = [
    ("redis", fill_redis, "Redis is full", "Raise maxmemory"),
    ("s3", partial(stop_server, "s3"), "object storage", "Start the S3 server"),
    ("disk reserve", partial(patched, checks, "shutil", LOW_DISK), "Only 40 MiB", "Add space"),
    ("scan workers", partial(patched, client, "time", FAST_CLOCK), "clock differs", "NTP"),
    (
        "scan workers",
        partial(patched, fleet, "get_release", lambda: "9.0"),
        "It runs release",
        "release, 9.0",
    ),
    ("scan workers", revoke_worker, "one is revoked", "runlane worker invite"),
    ("lanes", stop_lanes, "is not running", "runlane admin serve lanes"),
    ("sweeps", pause_sweep, "jobs is paused", "Unpause"),
    (
        "feeds",
        partial(execute, OLD_FEED, "UPDATE feeds SET synced_at = now()"),
        "72 hours ago",
        "advisory sync",
    ),
    (
        "work queue",
        partial(execute, RESTORE_PAUSE, "UPDATE pauses SET resumed_at = now()"),
        "The database was restored",
        "admin restored --release",
    ),
    ("temporal", partial(stop_server, "temporal"), "", "Start Temporal"),
    ("postgres", partial(stop_server, "postgres"), "", "Start PostgreSQL"),
]
"""The check that must fail, and words of the cause, unless a driver supplies them, and of the remedy."""


@pytest.fixture
async def site(
    settings: Settings, pool: Pool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Site]:
    """An installation with all processes but the result worker and the queue worker."""
    monkeypatch.setattr(routes, "HEARTBEAT_S", 0.2)
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        redis = await enter(run_server(str(valkey_server()), tmp_path))
        direct = settings.model_copy(update={"redis_url": redis.url})
        fields = {
            "postgres": ("database_system_url", "database_api_url"),
            "temporal": ("temporal_address",),
            "s3": ("s3_endpoint",),
        }
        links = {}
        urls: dict[str, str] = {}
        for name, named in fields.items():
            port = urlsplit("//" + getattr(direct, named[0]).rpartition("//")[2]).port or 0
            links[name] = (link := await enter(Link.to("127.0.0.1", port)), port)
            urls |= {each: getattr(direct, each).replace(f":{port}", f":{link.port}") for each in named}
        harness = await enter(open_worker_harness(direct, pool, tmp_path))
        await harness.stop_api()
        app = await harness.api.enter_async_context(open_app(harness.settings.model_copy(update=urls)))
        await harness.api.enter_async_context(served(app, harness.settings.api_port))
        monitor: HealthMonitor = app.state.resources.health

        await monitor.refresh()
        assert not list_failures(monitor.results), "A first start must raise nothing."

        await ensure_schedules(await temporal.connect(direct.temporal))
        await enter(running(partial(run_core, direct)))
        lanes, worker = await enter(AsyncExitStack()), await enter(AsyncExitStack())
        await lanes.enter_async_context(running(partial(run_lanes, direct)))
        await worker.enter_async_context(harness.scan_worker(slots=1))
        api = ApiHarness(app, harness.settings, pool)
        await enter(signed_in(api, harness.workspace_id, "admins", "ann"))
        console = await enter(signed_in(api, harness.workspace_id))
        yield Site(direct, harness, monitor, console, links, lanes, worker)


async def test_breakages_are_named_once_everywhere_and_load_is_not(site: Site, tmp_path: Path) -> None:
    alerts, pool = [], site.harness.pool

    async def expect_named(check: str, cause: str, remedy: str) -> None:
        await until(partial(site.fails_only, check), poll_s=0.2)
        failures = list_failures(site.monitor.results)
        alerts.append(expect_alerts(await read_series(), failures))
        doctor = list_failures(await run_checks(site.monitor.settings))
        assert list(doctor) == [check]
        texts = [failures[check], doctor[check]]
        if check == "postgres":  # Without it, nobody can sign in or be notified.
            assert "The database is unavailable" in (await site.console.http.get("/health")).text
        else:
            texts += [text_of(await site.console.open(path)) for path in ("/", "/health")]
            notified = (
                "SELECT count(*) FROM notifications WHERE type = 'health.failed' AND data ->> 'check' = $1"
            )
            assert await pool.fetchval(notified, check) >= 1
        for text in texts:
            assert cause in text
            assert remedy in text

    async def expect_healthy() -> None:
        await until(site.is_healthy, poll_s=0.2)
        alerts.append(expect_alerts(await read_series(), {}))
        assert "Failing" not in text_of(await site.console.open("/health"))

    await expect_named("results worker", "Nothing polls", "runlane admin serve results")
    async with running(partial(run_results, site.direct)):
        await expect_healthy()
        for check, breakage, cause, remedy in BREAKAGES:
            async with breakage(site):
                await expect_named(check, cause, remedy)
            await expect_healthy()

        worker_id = await pool.fetchval("SELECT id FROM workers WHERE status = 'online'")
        await pool.execute("UPDATE workers SET deleted_at = now() WHERE status = 'revoked'")
        await site.console.submit(f"/workers/{worker_id}/drain")
        await expect_healthy()
        run_id = await site.harness.start_run(500, {"sleep_ms": 3_600_000})
        await expect_named("scan workers", "A run waits", "runlane worker scan")
        await site.console.submit(f"/workers/{worker_id}/undrain")
        await until(lambda: site.harness.has_status(run_id, "in_progress", 1))
        await pool.execute(
            "UPDATE jobs SET created_at = created_at - interval '1 day' WHERE status = 'pending'"
        )
        await expect_healthy()
        assert not list_failures(await run_checks(site.monitor.settings))

    rules = {"rule_files": [str(MONITORING / "alerts.yml")], "evaluation_interval": "15s", "tests": alerts}
    (tmp_path / "alerts.test.yml").write_text(yaml.safe_dump(rules))
    run_promtool("test", "rules", str(tmp_path / "alerts.test.yml"))
    inboxes = await pool.fetch("SELECT DISTINCT recipient FROM notifications WHERE type = 'health.failed'")
    events = await pool.fetch("SELECT data FROM outbox WHERE type = 'health.failed'")
    assert len(inboxes) == 1
    assert len(events) == await pool.fetchval(
        "SELECT count(*) FROM notifications WHERE type = 'health.failed'"
    )
    assert {event["data"].get("description") for event in events} == {None}
