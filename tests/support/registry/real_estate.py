"""Real servers, DNS and firewall rules in a private network namespace, scanned by real runs.

Only threads enter the namespace, so the test still reaches PostgreSQL and Temporal.
"""

import asyncio
import ctypes
import os
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID

import orjson
import pytest
from temporalio import activity
from temporalio.worker import Worker

from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.registry.lifecycle.states import Priority
from runlane.registry.runs.start import RunRequest, StartRun, resolve_request, start_run
from runlane.registry.scan_jobs.claims import ClaimResult
from runlane.registry.scan_jobs.staging import JobOutcome, ResultSubmission
from runlane.scanning.catalog import TOOLS
from runlane.scanning.probes import banners, exchanges, port_discovery
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.stream import serve_stream
from runlane.scanning.protocol import BatchInput, BatchResult
from runlane.scanning.tools import Probe
from runlane.scanning.tools.outcomes import parse_reason
from runlane_sdk import Scope
from tests.support.factories import insert_target
from tests.support.registry.run_harness import RunHarness
from tests.support.scanner.scan_host import enroll
from tests.support.servers.daemons import require_program, run_daemon, run_nsd
from tests.support.servers.nginx import write_files
from tests.support.waiting import until

Server = Callable[[Path, str], AbstractContextManager[object]]
"""Starts a server in a folder, on an address."""

ZONE, NAME_SERVER, RESOLVER = "lab.test", "127.9.1.1", "127.9.1.2"
_NEW_NETWORK = 0x4000_0000
_LIBC = ctypes.CDLL(None)
_UNBOUND = f"""
stub-zone:
    name: {ZONE}
    stub-addr: {NAME_SERVER}
server:
    interface: {RESOLVER}
    username: ""
    chroot: ""
    directory: ""
    pidfile: ""
    module-config: iterator
    qname-minimisation: no
    do-not-query-localhost: no
    local-zone: test. nodefault
"""


def build_definition(*tools: str, **config: Mapping[str, object]) -> dict[str, object]:
    """Build a definition like the default one from some of its probes. `config` has options by tool."""
    needs = {
        "portprobe": "dnsprobe",
        "dnscheck": "dnsprobe",
        "netcheck": "portprobe",
        "webprobe": "portprobe",
        "webcheck": "webprobe",
    }
    jobs = {
        tool: {
            "run": tool,
            "needs": [needs[tool]] if needs.get(tool) in tools else [],
            "tolerance": "100%",
            "config": {"resolver": f"{RESOLVER}:53", **config.get(tool, {})},
        }
        for tool in tools
    }
    return {"name": "estate", "jobs": jobs}


@dataclass(frozen=True)
class Host:
    """The state of one name and of the machine that has its address."""

    servers: Sequence[Server] = ()
    records: Sequence[str] = ("A {address}",)
    firewall: str | None = None
    """The match and target of an iptables rule for the address."""
    filter: str | None = None
    """How the resolver treats the name, as the type of an Unbound `local-zone`."""
    subnet: int = 0
    """The third number of the address."""


@dataclass
class RealEstate:
    harness: RunHarness
    folder: Path
    threads: ThreadPoolExecutor
    hosts: dict[str, Host] = field(default_factory=dict)
    """By the name without `ZONE`."""
    other_zones: dict[str, str] = field(default_factory=dict)
    """The records of the zones of providers and registries, which the next `change` serves."""
    _running: dict[object, ExitStack] = field(default_factory=dict)

    def address(self, label: str) -> str:
        return f"127.9.{self.hosts[label].subnet}.{list(self.hosts).index(label) + 1}"

    async def call[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function inside the namespace."""
        return await asyncio.wrap_future(self.threads.submit(function, *arguments))

    async def change(self, hosts: Mapping[str, Host]) -> None:
        """Put these hosts into a new state, and reset the packet counters."""
        self.hosts |= hosts
        await self.call(self._apply, hosts)

    async def count_packets(self) -> dict[str, int]:
        """Return the packets that each host's address has received since the last `change`."""
        rules = (await self.call(_iptables, "-nvxL", "INPUT")).splitlines()[2:]
        return {label: int(rule.split()[0]) for label, rule in zip(self.hosts, rules, strict=False)}

    async def scan(
        self, definition: Mapping[str, object], scope: Scope | None = None, **options: Any
    ) -> UUID:
        """Scan a scope, by default the zone. `options` are fields of `RunRequest`."""
        scope = scope or Scope(targets=[ZONE])
        request = RunRequest(
            self.harness.workspace_id, definition, None, Priority.NORMAL, {}, "test", scope=scope, **options
        )
        async with self.harness.pool.acquire() as conn:
            planned = await resolve_request(conn, request)
        run_id = await self.start(planned)
        await self.finish_runs()
        return run_id

    async def start(self, run: StartRun) -> UUID:
        async with self.harness.pool.acquire() as conn, conn.transaction():
            return (await start_run(conn, run)).run_id

    async def finish_runs(self) -> None:
        """Wait for all runs. The time limit applies to each, because there may be dozens."""
        count_open = "SELECT count(*) FROM job_histories WHERE closed_at IS NULL"

        async def are_fewer_open(before: int) -> object:
            await self.harness.relay()
            failures = "SELECT array_agg(job_id) FROM job_attempts WHERE merge_failures > 0"
            assert await self.harness.value(failures) is None
            return await self.harness.pool.fetchval(count_open) < before

        await self.harness.pool.execute("UPDATE commands SET due_at = clock_timestamp()")
        while before := await self.harness.pool.fetchval(count_open):
            await until(partial(are_fewer_open, before), limit_s=240, poll_s=0.2)

    def restart(self, key: object, servers: Sequence[Server], address: str) -> None:
        """Replace the servers that run under `key`. Call it inside the namespace."""
        stack = self._running.setdefault(key, ExitStack())
        stack.close()
        for server in servers:
            folder = Path(tempfile.mkdtemp(dir=self.folder))
            folder.chmod(0o777)  # Some servers refuse to run as root.
            stack.enter_context(server(folder, address))

    def stop(self) -> None:
        _iptables("-F")
        with ExitStack() as stacks:
            for stack in self._running.values():
                stacks.push(stack)

    def _apply(self, changed: Mapping[str, Host]) -> None:
        _iptables("-F")
        for label, host in changed.items():
            self.restart(label, host.servers, self.address(label))
        self.restart(NAME_SERVER, [self._serve_zone], NAME_SERVER)
        self.restart(RESOLVER, [self._resolve], RESOLVER)
        counters = [f"-A INPUT -d {self.address(label)}" for label in self.hosts]
        rules = [
            f"{a} {b.firewall}" for a, b in zip(counters, self.hosts.values(), strict=True) if b.firewall
        ]
        script = "\n".join(("*filter", *counters, *rules, "COMMIT", ""))
        subprocess.run([require_program("iptables-restore")], input=script, text=True, check=True)

    def _serve_zone(self, folder: Path, address: str) -> AbstractContextManager[object]:
        records = (
            f"{label} {record.format(address=self.address(label))}"
            for label, host in self.hosts.items()
            for record in host.records
        )
        return run_nsd(folder, (address, 53), {ZONE: "\n".join(records), **self.other_zones})

    def _resolve(self, folder: Path, address: str) -> AbstractContextManager[object]:
        filters = (
            f"local-zone: {name}.{ZONE} {each.filter}\n" for name, each in self.hosts.items() if each.filter
        )
        stubs = (f"stub-zone:\n name: {zone}\n stub-addr: {NAME_SERVER}\n" for zone in self.other_zones)
        write_files(folder, {"unbound.conf": _UNBOUND + "".join((*filters, *stubs))})
        argv = [require_program("unbound"), "-d", "-c", str(folder / "unbound.conf")]
        return run_daemon(argv, folder, (address, 53))


def _iptables(*arguments: str) -> str:
    return subprocess.check_output([require_program("iptables"), *arguments], text=True)


def _create_namespace() -> int:
    if _LIBC.unshare(_NEW_NETWORK) or subprocess.run([require_program("iptables"), "-F"]).returncode:
        pytest.skip("A network namespace with a firewall is not available.")
    subprocess.run([require_program("ip"), "link", "set", "lo", "up"], check=True)
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def _enter_namespace(descriptor: int) -> None:
    assert _LIBC.setns(descriptor, _NEW_NETWORK) == 0


def _run_probe(claim: ClaimResult) -> tuple[list[JobOutcome], bytes | None]:
    """Run a batch as a probe's process would, and return its outcomes and its records."""
    tool = TOOLS[str(claim.tool_id)]
    assert isinstance(tool.runner, Probe)
    with tempfile.TemporaryFile() as source, tempfile.TemporaryFile() as sink:
        for job in claim.jobs:
            source.write(orjson.dumps({"job": str(job.job_id), "target": job.spec, "options": claim.options}))
            source.write(b"\n")
        source.seek(0)
        serve_stream(tool, tool.runner.run_job, source.fileno(), sink.fileno())
        sink.seek(0)
        output = list(map(orjson.loads, sink))
    outcomes, results = [], []
    for job in claim.jobs:
        *lines, last = (line for line in output if line.get("job") == str(job.job_id))
        done = last["done"]
        fields = {name: done[name] for name in ("complete", "reachable", "coverage")}
        outcome = Outcome.TOOL_FAILED if done["outcome"] == "failed" else Outcome(done["outcome"])
        reason = parse_reason(done.get("reason"))
        outcomes.append(JobOutcome(job.job_id, job.attempt, outcome, done["error"], reason=reason, **fields))
        if records := [line["record"] for line in lines if "record" in line]:
            results.append(orjson.dumps({"job": str(job.job_id), "attempt": job.attempt, "records": records}))
    return outcomes, b"\n".join(results) or None


@asynccontextmanager
async def open_estate(harness: RunHarness, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RealEstate]:
    """Create the namespace, the target `ZONE` and a scan worker. Skips the test unless it runs as root."""
    # On loopback, a connection succeeds at once or never.
    monkeypatch.setattr(Egress.connect, "__defaults__", (0.1,))
    for name in ("INITIAL_TIMEOUT_S", "MIN_TIMEOUT_S", "MAX_TIMEOUT_S", "RETRY_SPREAD_S"):
        monkeypatch.setattr(port_discovery, name, 0.05)
    monkeypatch.setattr(banners, "BANNER_TIMEOUT_S", 0.05)
    monkeypatch.setattr(exchanges, "BUSY_DELAYS_S", ())
    await harness.pool.execute("UPDATE workspaces SET allowed_networks = '{127.9.0.0/16}'")
    await insert_target(harness.pool, harness.workspace_id, "domain", ZONE)
    host = await enroll(harness.pool, harness.workspace_id, slots=200)

    @activity.defn(name=names.RUN_BATCH_ACTIVITY)
    async def run_batch(batch: BatchInput) -> BatchResult:
        info = activity.info()
        key = f"{info.workflow_run_id}/{info.activity_id}/{info.attempt}"
        claim = await host.claim(UUID(batch.dispatch_id), key, batch.size)
        if claim.jobs:
            results = await estate.call(_run_probe, claim)
            await host.stage(ResultSubmission(host.worker_id, host.incarnation, claim.dispatch_id, *results))
        return BatchResult(batch.dispatch_id, staged=len(claim.jobs))

    with ThreadPoolExecutor(1) as first:
        namespace = first.submit(_create_namespace).result()
    with (
        os.fdopen(namespace),
        tempfile.TemporaryDirectory() as folder,
        ThreadPoolExecutor(16, initializer=_enter_namespace, initargs=(namespace,)) as threads,
    ):
        os.chmod(folder, 0o755)  # noqa: S103
        estate = RealEstate(harness, Path(folder), threads)
        queue = names.scan_queue(harness.workspace_id, "probe")
        try:
            async with Worker(harness.temporal, task_queue=queue, activities=[run_batch]):
                yield estate
        finally:
            await estate.call(estate.stop)
