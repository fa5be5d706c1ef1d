"""Cuts queue workers off from the database without closing a connection, as a failed switch would.

Each worker runs in a network namespace of its own, whose only link leads to PostgreSQL. All times are the
defaults, so that the run takes about eight minutes. It needs root and the programs `ip` and `nft`.
"""

import asyncio
import os
import shutil
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from runlane.cli.local_credential import ensure_local_credential
from runlane.work.credentials import WorkspaceChoice
from tests.chaos import partition_tasks
from tests.e2e.installation import RUN_LIMIT_S, Installation, open_installation, until
from tests.support.paths import ROOT
from tests.support.tcp import forward, serve_tcp

SHORT_CUT_S: Final = 10
LONG_CUT_S: Final = 125
OUTAGE_S: Final = 300

_KINDS: Final = ("exclusive", "limited", "saga", "plain")

_DROP_ALL: Final = """
table inet cut {
  chain input { type filter hook input priority 0; policy drop; }
  chain output { type filter hook output priority 0; policy drop; }
}
"""
_IS_IDLE: Final = """
SELECT NOT EXISTS (SELECT FROM work_items WHERE ended_at IS NULL AND kind <> 'sync_feed')
  AND NOT EXISTS (SELECT FROM job_histories WHERE closed_at IS NULL)
"""


class Entry(NamedTuple):
    job: str
    event: str
    host: str
    at: float


async def _call(*argv: str, given: str = "") -> None:
    process = await asyncio.create_subprocess_exec(*argv, stdin=asyncio.subprocess.PIPE)
    await process.communicate(given.encode())
    assert process.returncode == 0, argv


@dataclass(frozen=True, slots=True)
class Host:
    namespace: str

    @asynccontextmanager
    async def cut_off(self) -> AsyncIterator[None]:
        await _call("ip", "netns", "exec", self.namespace, "nft", "-f", "-", given=_DROP_ALL)
        try:
            yield
        finally:
            await _call("ip", "netns", "exec", self.namespace, "nft", "flush", "ruleset")


@asynccontextmanager
async def _open_namespace(name: str, number: int) -> AsyncIterator[tuple[Host, str]]:
    """Yield a new host, and the address at which it reaches this one."""
    namespace = f"runlane-{os.getpid()}-{name}"
    link = f"rl{os.getpid()}{name}"
    outer, inner = (f"169.254.{os.getpid() % 200 + 1}.{4 * number + each}" for each in (1, 2))
    await _call("ip", "netns", "add", namespace)
    try:
        await _call("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", namespace)
        await _call("ip", "address", "add", f"{outer}/30", "dev", link)
        await _call("ip", "link", "set", link, "up")
        await _call("ip", "-n", namespace, "address", "add", f"{inner}/30", "dev", "eth0")
        await _call("ip", "-n", namespace, "link", "set", "eth0", "up")
        yield Host(namespace), outer
    finally:
        await _call("ip", "netns", "delete", namespace)


class _Scenario:
    def __init__(self, installation: Installation, folder: Path, report: Callable[[str], None]) -> None:
        self._installation = installation
        self._pool = installation.pool
        self._folder = folder
        self._ledger = folder / "ledger"
        self._ledger.touch()
        self._report = report
        self.has_passed = True

    @asynccontextmanager
    async def start_worker(self, name: str, number: int) -> AsyncIterator[Host]:
        settings = self._installation.platform.settings
        url = await ensure_local_credential(settings, settings.state_dir, WorkspaceChoice())
        database = urlsplit(url)
        online = "SELECT count(answered_at) FROM release_workers WHERE live_until > now()"
        before = await self._pool.fetchval(online)

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await forward(reader, writer, "127.0.0.1", database.port or 0)

        async with _open_namespace(name, number) as (host, address), serve_tcp(relay, host=address) as port:
            environment = {
                "PATH": os.environ["PATH"],
                "RUNLANE_DATABASE_WORKER_URL": url.replace(
                    database.netloc.split("@")[-1], f"{address}:{port}"
                ),
                "RUNLANE_STATE_DIR": str(self._folder / name),
                "RUNLANE_LOG_LEVEL": "error",
                "RUNLANE_DRAIN_TIMEOUT_S": "0",
                partition_tasks.LEDGER: str(self._ledger),
                partition_tasks.HOST: name,
            }
            command = (sys.executable, "-m", "runlane.cli", "worker", "queue", "--python", sys.executable)
            options = ("--app", partition_tasks.__name__, "--app-dir", str(ROOT), "--release", "1")
            process = await asyncio.create_subprocess_exec(
                "ip", "netns", "exec", host.namespace, *command, *options, env=environment
            )
            try:
                await until(lambda: self._pool.fetchval(f"SELECT ({online}) > $1", before), RUN_LIMIT_S)
                yield host
            finally:
                process.terminate()
                await process.wait()

    def list_entries(self, job: str, event: str) -> list[Entry]:
        rows = (line.split() for line in self._ledger.read_text().splitlines())
        return [Entry(job, event, row[2], float(row[3])) for row in rows if row[:2] == [job, event]]

    def list_hosts(self, job: str, event: str) -> list[str]:
        return [each.host for each in self.list_entries(job, event)]

    async def begin(self, what: str, name: str, seconds: float) -> None:
        """Start a workflow or enqueue the plain task, and wait until its function has begun."""
        job = {"name": name, "seconds": seconds}
        path = "/v1/runs"
        body: dict[str, object] = {"definition": what, "input": job}
        if what == "plain":
            path, body = "/v1/work-items", {"items": [{"kind": "partition.plain", "payload": {"job": job}}]}
        await asyncio.to_thread(self._installation.api.post, path, body)
        await until(lambda: asyncio.to_thread(lambda: bool(self.list_entries(name, "start"))), RUN_LIMIT_S)

    async def until_idle(self) -> None:
        await until(lambda: self._pool.fetchval(_IS_IDLE), RUN_LIMIT_S)

    def check(self, holds: object, text: str) -> None:
        self._report(f"{'ok  ' if holds else 'MISS'} {text}")
        self.has_passed &= bool(holds)

    async def cut_briefly(self, far: Host) -> None:
        names = {what: f"brief-{what}" for what in _KINDS}
        for what, name in names.items():
            await self.begin(what, name, 2 * SHORT_CUT_S)
        async with self.start_worker("near", 1):
            async with far.cut_off():
                await asyncio.sleep(SHORT_CUT_S)
            await self.until_idle()
        once = all(
            self.list_hosts(name, each) == ["far"] for name in names.values() for each in ("start", "effect")
        )
        self.check(
            once and not self.list_entries(names["saga"], "undo"), f"a cut of {SHORT_CUT_S} s repeats nothing"
        )

    async def cut_for_long(self, far: Host) -> None:
        for what in _KINDS:
            await self.begin(what, what, LONG_CUT_S - 15)
        noted = "SELECT count(*) = 1 FROM work_attempts WHERE succeeded_late_at IS NOT NULL"
        async with self.start_worker("near", 1):
            async with far.cut_off():
                await asyncio.sleep(LONG_CUT_S)
            await self.until_idle()
            await until(lambda: self._pool.fetchval(noted), RUN_LIMIT_S)
        for name, what in (("exclusive", "an exclusive step"), ("limited", "a step of a limited loop")):
            last = max(each.at for each in self.list_entries(name, "pulse") if each.host == "far")
            gap_s = self.list_entries(name, "start")[-1].at - last
            is_taken_over = self.list_hosts(name, "effect") == ["near"]
            self.check(is_taken_over and gap_s > 0, f"{what} stopped {gap_s:.1f} s before its takeover")
        undone = [each.at for each in self.list_entries("saga", "undo")]
        is_balanced = len(undone) == 1 and self.list_entries("saga", "pulse")[-1].at < undone[0]
        self.check(
            is_balanced and not self.list_entries("saga", "effect"), "no effect followed a compensation"
        )
        self.check("far" in self.list_hosts("plain", "effect"), "a plain task went on, and was noted as late")

    async def cut_everyone(self, far: Host) -> None:
        names = {"outage-short": OUTAGE_S / 10, "outage-long": OUTAGE_S + 45}
        for name, seconds in names.items():
            await self.begin("plain", name, seconds)
        async with self.start_worker("near", 1) as near:
            async with far.cut_off():
                async with near.cut_off():
                    await asyncio.sleep(OUTAGE_S)
                await asyncio.sleep(10)  # The worker with nothing to renew is the first to reconnect.
            await self.until_idle()
        once = all(self.list_hosts(name, each) == ["far"] for name in names for each in ("start", "effect"))
        self.check(once, f"an outage of {OUTAGE_S} s for all workers interrupts no plain task")


async def run_partitions(folder: Path, report: Callable[[str], None]) -> bool:
    """Make the cuts, report one line for each check, and return whether all passed."""
    if os.geteuid() or not (shutil.which("ip") and shutil.which("nft")):
        report("skip network partitions need root, and the programs `ip` and `nft`")
        return True
    async with open_installation(folder / "state", {}) as installation:
        await installation.platform.stack.stop_process("work")  # No cut would reach it.
        scenario = _Scenario(installation, folder, report)
        async with scenario.start_worker("far", 0) as far:
            await scenario.cut_briefly(far)
            await scenario.cut_for_long(far)
            await scenario.cut_everyone(far)
        await installation.assert_at_rest()
        report("ok   the invariants hold at rest")
    return scenario.has_passed
