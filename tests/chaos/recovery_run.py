"""Partial failures, injected one after another into one installation with its default intervals.

Each must be named by a health check, end without intervention within its bound, and lose nothing.
"""

import asyncio
import os
import shutil
import signal
import struct
import subprocess
import time
import zoneinfo
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final
from uuid import UUID, uuid4

import httpx2

from api.health.checks import MAX_GAP_S
from api.health.model import CheckLevel
from runlane.bridge.bus import stream
from runlane.core.processes import python_argv
from runlane.local.doctor.servers import check_redis
from runlane.local.embedded.processes import ProcessSpec
from tests.chaos import work_kinds
from tests.e2e.installation import DATABASE_ERRORS, Installation, open_installation
from tests.support.bus.event_bus import created, produce
from tests.support.bus.receivers import Reply, receiver
from tests.support.health import run_check
from tests.support.paths import ROOT
from tests.support.servers.postgres import PostgresCluster, open_cluster
from tests.support.waiting import until

FAILURES: Final = (
    "dropped_connections",
    "frozen_leader",
    "full_redis",
    "slow_webhook",
    "clock_change",
    "stopped_workers",
    "lost_schedules",
    "full_disk",
    "failover",  # Last, because it replaces the primary.
)
LIMIT_S: Final = 240.0
OUTAGE_S: Final = 10.0
"""How long an outage continues after it was named, so that every process runs into it."""

_POLL_S: Final = 0.5
_NOT_AN_OUTAGE: Final = "no check needed"
_ONE_JOB: Final = {"name": "one-job", "jobs": {"only": {"run": "noop"}}}
_ARE_HANDLED: Final = """
SELECT NOT EXISTS (SELECT FROM outbox_batches WHERE id <= $1
                   AND (last_seq IS NULL OR last_seq > (SELECT min(read_seq) FROM lane_checkpoints)))
"""
_ARE_DONE: Final = (
    "SELECT count(*) = cardinality($1::uuid[]) FROM work_items WHERE id = ANY($1) AND status = 'done'"
)


@dataclass(slots=True)
class Recovery:
    failure: str
    bound_s: float = 0.0
    seconds: float = float("inf")
    named_by: list[str] = field(default_factory=list)
    error: str = ""

    @property
    def holds(self) -> bool:
        return self.seconds <= self.bound_s and bool(self.named_by) and not self.error

    def line(self) -> str:
        times = f"{self.seconds:5.1f} s ≤ {self.bound_s:3.0f} s"
        checks = "; ".join(self.named_by) or "NOT NAMED"
        return f"{'ok  ' if self.holds else 'MISS'} {self.failure:20} {times}  {checks} {self.error}".rstrip()


async def run_recovery(folder: Path, failures: Sequence[str], report: Callable[[str], None]) -> bool:
    """Inject the failures, report one line for each, and return whether all recovered as required."""
    zoneinfo.reset_tzpath([str(folder), *zoneinfo.TZPATH])
    settings = {
        "RUNLANE_WORK_APPS": work_kinds.__name__,
        "RUNLANE_WORK_APP_DIR": str(ROOT),
        "RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.0/8",
        "PYTHONTZPATH": os.pathsep.join(zoneinfo.TZPATH),
        "ZONEINFO": str(folder),  # For Temporal.
    }
    results = []
    with _small_disk(folder / "disk") as can_fill:
        async with (
            open_cluster(folder / "disk" / "state") as cluster,
            open_installation(folder / "state", settings | cluster.environment()) as installation,
            httpx2.AsyncClient(
                base_url=installation.platform.profile.api_url,
                headers={"Authorization": f"Bearer {installation.platform.profile.api_key}"},
                trust_env=False,
                timeout=LIMIT_S,
            ) as http,
        ):
            scenario = _Scenario(installation, cluster, http, folder)
            for failure in sorted(set(failures), key=FAILURES.index):
                if failure == "full_disk" and not can_fill:
                    report("skip full_disk: mounting a small file system needs root")
                    continue
                results.append(await scenario.inject(failure))
                report(results[-1].line())
            await installation.assert_at_rest(after_sweep=True)
            report("ok   the invariants hold at rest")
    return all(result.holds for result in results)


@contextmanager
def _small_disk(folder: Path) -> Iterator[bool]:
    """Mount a file system that is small enough to fill, and yield whether that was permitted."""
    folder.mkdir()
    mount, unmount = ["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs"], ["umount", "--lazy"]
    is_mounted = subprocess.run([*mount, folder], check=False, capture_output=True).returncode == 0
    try:
        yield is_mounted
    finally:
        if is_mounted:
            subprocess.run([*unmount, folder], check=True)


class _Scenario:
    def __init__(
        self, installation: Installation, cluster: PostgresCluster, http: httpx2.AsyncClient, folder: Path
    ) -> None:
        self._installation = installation
        self._stack = installation.platform.stack
        self._settings = installation.platform.settings
        self._pool = installation.pool
        self._cluster = cluster
        self._http = http
        self._folder = folder
        self._accepted: list[UUID] = []
        self._run_id: UUID | None = None
        self._result = Recovery("")

    async def inject(self, failure: str) -> Recovery:
        self._result = Recovery(failure)
        try:
            async with asyncio.timeout(2 * LIMIT_S):
                await self._round_trip()
                await getattr(self, failure)()
                await self._until_true(_ARE_DONE, self._accepted)
                assert not await self._pool.fetchval("SELECT sum(lost) FROM lane_checkpoints"), "lost events"
                assert not await self._pool.fetchval("SELECT count(*) FROM dead_letters"), "dead letters"
                await until(self._is_ready, poll_s=_POLL_S)
        except (AssertionError, TimeoutError) as error:
            self._result.error = repr(error)
        return self._result

    async def dropped_connections(self) -> None:
        """Every database connection goes silent while an item runs for longer than its lease."""
        (item,) = await self._enqueue(seconds=work_kinds.SLEEP.lease.total_seconds() + 5)
        await self._until_true("SELECT status = 'running' FROM work_items WHERE id = $1", item)
        self._cluster.link.drop_silently()
        async with self._timed(30):
            await self._expect_readyz("api_pool.unavailable")
            await self._round_trip()
        is_over = "SELECT status <> 'running' OR lease_expires_at < now() FROM work_items WHERE id = $1"
        await self._until_true(is_over, item)
        assert await self._pool.fetchval(_ARE_DONE, [item]), "the lease expired"

    async def frozen_leader(self) -> None:
        """A takeover needs no operator. `doctor` must fail once the second process is frozen too."""
        await self._stack.start_process(
            ProcessSpec("standby", python_argv("runlane.cli", "admin", "serve", "lanes"))
        )
        await self._until_true(
            "SELECT count(*) = 2 FROM pg_stat_activity"
            " WHERE application_name ^@ 'runlane-relay ' AND state_change > now() - interval '2 s'"
        )
        os.kill(leader := self._stack.pid("lanes"), signal.SIGSTOP)
        standby = self._stack.pid("standby")
        try:
            async with self._timed(30):
                await self._round_trip()
            os.kill(standby, signal.SIGSTOP)
            await self._expect_doctor("lanes")
        finally:
            os.kill(leader, signal.SIGCONT)
            os.kill(standby, signal.SIGCONT)
        await self._round_trip()
        await self._stack.stop_process("standby")

    async def full_redis(self) -> None:
        """Redis has memory for about a hundred more events, and the limit stays in place."""
        workspace_id = self._installation.platform.workspace_id
        await produce(self._pool, [created(workspace_id) for _ in range(2000)])
        await self._round_trip()
        async with stream.connect(self._settings.redis_url) as redis:
            await redis.config_set("maxmemory", (await redis.info())["used_memory"] + 100_000)
            async with self._timed(30):
                await produce(self._pool, [created(workspace_id) for _ in range(3000)])
                await self._expect("doctor: redis memory", partial(check_redis, self._settings))
                await self._round_trip()
            await redis.config_set("maxmemory", 0)

    async def slow_webhook(self) -> None:
        self._result.named_by.append(_NOT_AN_OUTAGE)
        async with receiver(lambda _: Reply(200, b"x", {"Content-Length": "99"})) as server, self._timed(15):
            config = {"url": f"http://127.0.0.1:{server.port}/"}
            hook = await self._post(
                "/v1/integrations", kind="webhook", name="slow", config=config, types=["work_item.failed"]
            )
            await self._post(f"/v1/integrations/{hook['id']}/test")
            await self._until_true("SELECT bool_and(state = 'delivered') FROM deliveries")
        assert len(server.received) == 1, "sent again"

    async def clock_change(self) -> None:
        """In a time zone made for this purpose, the next full minute is a 02:00 that becomes 03:00."""
        self._result.named_by.append(_NOT_AN_OUTAGE)
        change_at = (int(time.time()) + 70) // 60 * 60
        offset = (7200 - change_at + 43_200) % 86_400 - 43_200
        header = struct.pack(">4s16x6l", b"TZif", 0, 0, 0, 1, 2, 4)  # RFC 8536: one transition, two offsets.
        body = struct.pack(">lB lBB lBB 4s", change_at, 1, offset, 0, 0, offset + 3600, 1, 0, b"TST")
        (self._folder / "Chaos").write_bytes(header + body)
        schedule = await self._create_schedule(cron="0 2 * * *", time_zone="Chaos")
        await until(self._schedules_match, poll_s=_POLL_S)
        await asyncio.sleep(change_at - time.time())
        async with self._timed(60):
            await self._until_true(
                "SELECT count(run_id) = 1 FROM schedule_firings WHERE schedule_id = $1", schedule
            )
        await self._http.delete(f"/v1/schedules/{schedule}")

    async def stopped_workers(self) -> None:
        """The time is that of a shutdown with dropped connections, plus one while waiting for Temporal."""
        workers = ("core", "results", "work")
        env = {"RUNLANE_TEMPORAL_ADDRESS": "127.0.0.1:1"}
        await self._stack.start_process(
            ProcessSpec("waiting", python_argv("runlane.cli", "admin", "serve", "results"), env)
        )
        await until(
            lambda: "server_unavailable" in self._stack.log_path("waiting").read_text(), poll_s=_POLL_S
        )
        self._cluster.link.drop_silently()
        try:
            async with self._timed(15):
                await asyncio.gather(*map(self._stack.stop_process, (*workers, "waiting")))
            await self._expect_doctor("core worker", "results worker", limit_s=MAX_GAP_S + 25)
        finally:
            await asyncio.gather(*map(self._stack.restart, workers))
        assert "stopped_during_startup" in self._stack.log_path("waiting").read_text(), "it had to be killed"
        await self._round_trip()

    async def lost_schedules(self) -> None:
        """Temporal loses all its data during a scan."""
        run_id = await self._installation.start_scan_until_busy("lost schedules")
        schedule = await self._create_schedule(cron="* * * * *", overlap="allow")
        await until(self._schedules_match, poll_s=_POLL_S)
        os.kill(
            core := self._stack.pid("core"), signal.SIGSTOP
        )  # Or it might repair before the doctor looks.
        async with self._timed(120):
            try:
                for path in (self._stack.folder / "temporal").glob("temporal.db*"):
                    path.unlink()
                await self._installation.kill("temporal")
                await self._expect_doctor("schedules")
            finally:
                os.kill(core, signal.SIGCONT)
            await until(self._schedules_match, LIMIT_S, 2)
        await self._installation.wait_closed(run_id, LIMIT_S)
        await self._installation.assert_matches_lab(run_id)
        await self._until_true(
            """SELECT count(*) = extract(epoch FROM date_trunc('minute', now())
                                                    - date_trunc('minute', min(s.created_at))) / 60
               FROM schedules s JOIN schedule_firings f ON f.schedule_id = s.id
               WHERE s.id = $1 AND f.outcome = 'ran'""",
            schedule,
        )
        await self._http.delete(f"/v1/schedules/{schedule}")

    async def full_disk(self) -> None:
        """The disk with PostgreSQL's data and WAL fills up. The time counts from when space is freed."""
        # Postpone the next checkpoint, whose failure would stop PostgreSQL before the doctor looks.
        await self._cluster.ask(self._cluster.primary, "CHECKPOINT")
        run_id = await self._installation.start_scan_until_busy("full disk")
        await self._enqueue(20, seconds=1)
        filler = self._folder / "disk" / "filler"
        try:
            with filler.open("wb", buffering=0) as file, suppress(OSError):
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(filler).free - (1 << 20))
                file.seek(0, os.SEEK_END)
                while file.write(bytes(4096)):
                    pass
            assert not await self._enqueue(300), "the disk is not full"
            await self._expect_doctor("postgres")
            await asyncio.sleep(OUTAGE_S)
        finally:
            filler.unlink()
        async with self._timed(30):
            await self._round_trip()
        await self._installation.assert_matches_lab(run_id)

    async def failover(self) -> None:
        """The primary turns read-only during a scan and keeps its sessions. Timed from the promotion."""
        await self._cluster.start_replica()
        run_id = await self._installation.start_scan_until_busy("failover")
        await self._enqueue(20, seconds=1)
        await self._cluster.demote()
        try:
            await self._expect_readyz("api_pool.read_only")
            await self._expect_doctor("postgres")
            await asyncio.sleep(OUTAGE_S)
        finally:
            await self._cluster.promote()
        async with self._timed(30):
            await self._round_trip()
        await self._installation.assert_matches_lab(run_id)

    @asynccontextmanager
    async def _timed(self, bound_s: float) -> AsyncIterator[None]:
        self._result.bound_s, started = bound_s, time.monotonic()
        yield
        self._result.seconds = time.monotonic() - started

    async def _round_trip(self) -> None:
        """Pass through every process: complete a new work item and a new run, and handle their events."""
        await until(self._enqueue, LIMIT_S, _POLL_S)
        await until(self._start_run, LIMIT_S, _POLL_S)
        await self._until_true(_ARE_DONE, self._accepted[-1:])
        await self._until_true("SELECT status = 'completed' FROM job_histories WHERE id = $1", self._run_id)
        await self._until_true(_ARE_HANDLED, await self._pool.fetchval("SELECT max(id) FROM outbox_batches"))

    async def _start_run(self) -> bool:
        """Start a run of one job, or return False if the API reports an outage."""
        response = await self._http.post("/v1/targets", json={"value": f"chaos-{uuid4().hex[:8]}.test"})
        if response.is_success:
            body = {"definition": _ONE_JOB, "scope": {"targets": [response.json()["id"]]}}
            response = await self._http.post("/v1/runs", json=body)
        assert response.is_success or response.status_code == 503, response.text
        if response.is_success:
            self._run_id = UUID(response.json()["run_id"])
        return response.is_success

    async def _enqueue(self, count: int = 1, seconds: float = 0) -> list[UUID]:
        """Return the ids of the new items, or none if the API reports an outage."""
        payload = {"folder": str(self._folder), "seconds": seconds, "is_blocking": False}
        items = [{"kind": work_kinds.SLEEP.name, "payload": payload}] * count
        response = await self._http.post("/v1/work-items", json={"items": items})
        assert response.status_code in {201, 503}, response.text
        ids = [UUID(item["id"]) for item in response.json().get("items", [])]
        self._accepted += ids
        return ids

    async def _post(self, path: str, **body: object) -> Any:
        response = await self._http.post(path, json=body)
        assert response.is_success, response.text
        return response.json()

    async def _create_schedule(self, **timing: object) -> str:
        name = f"chaos-{uuid4().hex[:8]}"
        target = await self._post("/v1/targets", value=f"{name}.test")
        schedule = await self._post(
            "/v1/schedules",
            name=name,
            definition=_ONE_JOB,
            scope={"targets": [target["id"]]},
            jitter_s=0,
            **timing,
        )
        return str(schedule["id"])

    async def _schedules_match(self) -> bool:
        return (await run_check(self._settings, "schedules")).level is CheckLevel.OK

    async def _is_ready(self) -> bool:
        return bool((await self._http.get("/readyz")).json()["status"] == "ok")

    async def _until_true(self, statement: str, *arguments: object) -> None:
        async def is_true() -> bool:
            with suppress(*DATABASE_ERRORS):
                return bool(await self._pool.fetchval(statement, *arguments))
            return False

        await until(is_true, LIMIT_S, _POLL_S)

    async def _expect_readyz(self, code: str) -> None:
        async def is_named() -> bool:
            return code in (await self._http.get("/readyz")).text

        await self._expect(f"/readyz: {code}", is_named)

    async def _expect_doctor(self, *checks: str, limit_s: float = 25) -> None:
        async def is_named() -> bool:
            return all([(await run_check(self._settings, name)).level is CheckLevel.FAIL for name in checks])

        await self._expect(f"doctor: {', '.join(checks)}", is_named, limit_s)

    async def _expect(
        self, check: str, is_named: Callable[[], Awaitable[object]], limit_s: float = 25
    ) -> None:
        try:
            await until(is_named, limit_s, _POLL_S)
            self._result.named_by.append(check)
        except TimeoutError:
            self._result.error = f"expected {check}"
