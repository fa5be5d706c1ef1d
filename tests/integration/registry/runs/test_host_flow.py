"""Hosts move through a run's steps one by one, and names that are found on the way follow them."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from typing import Any
from uuid import UUID

import pytest

from activities.runs import RunActivities, RunRef
from runlane.bridge.bus.audit import AuditContext, StepIdentity
from runlane.core.config import DispatchLimits
from runlane.core.names import run_workflow_id
from runlane.core.outcomes import Outcome
from runlane.maintenance.recovery import rerun_failed_merges
from runlane.registry.definitions.model import parse_definition
from runlane.registry.inspection.outcome import get_run_outcome
from runlane.registry.runs.cancel import cancel_step
from runlane.registry.runs.rerun import rerun_job
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from runlane.registry.scan_jobs.dispatch import MAX_ADDRESS_JOBS
from runlane.registry.scans import host_flow
from runlane.registry.scans.host_flow import MAX_LATE_ROUNDS
from tests.support.registry.run_harness import RunHarness
from tests.support.scanner.scan_host import FakeResult
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

STEPS = {
    "dnsprobe": [],
    "portprobe": ["dnsprobe"],
    "webprobe": ["portprobe"],
    "netcheck": ["portprobe"],
    "webcheck": ["webprobe"],
}
ZONE = "h1.lab.test"


@dataclass
class Network:
    """A fake worker's view of servers that have the ports 80 and 6379."""

    runs: RunHarness
    names: dict[str, list[str]] = field(default_factory=dict)
    """The addresses of the names that a scan of the zone finds."""
    links: dict[str, str] = field(default_factory=dict)
    """The name to which a host's page links. Such names have the address 127.3.0.1."""
    slow: set[tuple[str, str]] = field(default_factory=set)
    """Steps and addresses whose jobs wait for `release`."""
    broken: str = ""
    """The step whose jobs fail."""
    down: set[str] = field(default_factory=set)
    """The addresses whose jobs fail."""
    release: asyncio.Event = field(default_factory=asyncio.Event)
    jobs: list[tuple[str, Any]] = field(default_factory=list)

    async def start(self, tolerance: str | None = "99%", first: object = None) -> UUID:
        """Start a scan, after the step `first` if there is one."""
        extra = {"tolerance": tolerance} if tolerance else {}
        steps: dict[str, Any] = {
            tool: {"run": tool, "needs": needs, **extra} for tool, needs in STEPS.items()
        }
        if first:
            steps["first"], steps["dnsprobe"]["needs"] = first, ["first"]
        return await self.runs.start(parse_definition({"name": "test", "jobs": steps}))

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait while relaying nudges, which tell shards about new jobs."""

        async def check() -> object:
            await self.runs.relay()
            return condition()

        await until(check)

    def hosts(self, step_id: str) -> list[str]:
        return sorted(spec["host"].removesuffix(f".{ZONE}") for step, spec in self.jobs if step == step_id)

    def logins(self) -> Counter[str]:
        return Counter(
            spec["address"] for step, spec in self.jobs if (step, spec.get("port")) == ("netcheck", 6379)
        )

    async def answer(self, step_id: str, job: ClaimedJobRow) -> FakeResult:
        spec: Any = job.spec
        host, address = spec["host"], spec["address"]
        self.jobs.append((step_id, spec))
        if (step_id, address) in self.slow:
            await self.release.wait()
        records: list[object] = []
        if step_id == self.broken or address in self.down:
            return FakeResult(Outcome.FATAL, error="broken")
        if step_id == "dnsprobe":
            names = (
                {f"{name}.{ZONE}": each for name, each in self.names.items()}
                if host == ZONE
                else {host: ["127.3.0.1"]}
            )
            records = [{"name": name, "records": {"A": each}} for name, each in names.items()]
        elif step_id == "portprobe" and address:
            records = [
                {"address": address, "port": port, "protocol": "tcp", "service": service, "tls": False}
                for port, service in ((80, "http"), (6379, "redis"))
            ]
        elif step_id == "webprobe":
            link = self.links.get(host.partition(".")[0])
            records = [{"url": f"http://{host}/", "status": 200, "names": [f"{link}.{ZONE}"] if link else []}]
        return FakeResult(records=records)


@pytest.fixture
async def network(run_harness: RunHarness, request: pytest.FixtureRequest) -> AsyncIterator[Network]:
    limits = DispatchLimits(max_batch_size=1, budget=getattr(request, "param", 200))
    runs = replace(run_harness, limits=limits)
    network = Network(runs, {"a": ["127.3.0.1"], "b": ["127.3.0.2"]})
    async with runs.host(network.answer, slots=64):
        yield network
        network.release.set()


@pytest.mark.parametrize("network", [200, 2], ids=["whole", "sharded"], indirect=True)
@pytest.mark.parametrize("step_id", ["portprobe", "webprobe"])
async def test_slow_host_delays_only_itself(network: Network, step_id: str) -> None:
    network.slow = {(step_id, "127.3.0.2")}

    run_id = await network.start()
    await network.until(lambda: network.hosts("webcheck") == ["a"])
    network.release.set()

    assert await network.runs.wait_for_result(run_id) == "completed"
    assert network.hosts("webcheck") == network.hosts("webprobe") == ["a", "b"]
    assert await network.runs.value("SELECT count(*) FROM step_hosts") == 0


async def test_redirect_is_a_gap_only_if_its_destination_has_no_job(network: Network) -> None:
    run_id = await network.start()
    await network.until(lambda: network.hosts("webcheck") == ["a", "b"])
    await network.runs.wait_for_result(run_id)
    workspace_id: Any = await network.runs.value("SELECT workspace_id FROM jobs LIMIT 1")
    move = """
    WITH moved AS (
      UPDATE jobs SET reason = $1 WHERE tool_id = 'webcheck' AND spec ->> 'host' LIKE 'a.%' RETURNING id)
    UPDATE job_attempts SET coverage = jsonb_build_object('moved_to', $2::text) WHERE job_id IN (TABLE moved)
    """

    async with network.runs.pool.acquire() as conn:
        await conn.execute("DELETE FROM run_outcomes")
        for reason in ("redirected", None):
            for site, is_gap in ((f"b.{ZONE}:80", False), (f"a.{ZONE}:443", True), ("other.test:80", True)):
                await conn.execute(move, reason, site)
                gaps = (await get_run_outcome(conn, workspace_id, run_id)).gaps

                assert [each.jobs for each in gaps if each.reason == "redirected"] == [1] * is_gap


async def test_hosts_with_a_common_address_wait_for_each_other_to_share_its_checks(network: Network) -> None:
    network.names |= {"both": ["127.3.0.1", "127.3.0.2"], "other": ["127.3.0.3"]}
    network.slow = {("portprobe", "127.3.0.2")}

    run_id = await network.start()
    await network.until(lambda: network.hosts("webcheck") == ["a", "other"] and network.logins())
    assert set(network.logins()) == {"127.3.0.3"}
    network.release.set()

    assert await network.runs.wait_for_result(run_id) == "completed"
    assert network.logins() == dict.fromkeys(["127.3.0.1", "127.3.0.2", "127.3.0.3"], 1)


@pytest.mark.parametrize("tolerance", [None, "99%"])
async def test_failed_step_passes_no_host_on(network: Network, tolerance: str | None) -> None:
    network.broken = "portprobe"

    run_id = await network.start(tolerance)

    assert await network.runs.wait_for_result(run_id) == "failed"
    statement = "SELECT array_agg(step_id ORDER BY step_id) FROM run_steps WHERE status = 'skipped'"
    assert await network.runs.value(statement) == ["netcheck", "webcheck", "webprobe"]


async def test_cancelled_step_takes_along_those_that_expect_its_hosts(network: Network) -> None:
    network.slow = {("portprobe", "127.3.0.2")}
    runs, run_id = network.runs, await network.start()
    await network.until(lambda: network.hosts("webcheck") == ["a"])

    async with runs.pool.acquire() as conn, conn.transaction():
        await cancel_step(conn, StepIdentity(runs.workspace_id, run_id, "portprobe"))
    network.release.set()
    await runs.relay()

    assert await runs.wait_for_result(run_id) == "cancelled"
    assert await runs.value("SELECT array_agg(step_id) FROM run_steps WHERE status <> 'cancelled'") == [
        "dnsprobe"
    ]
    assert network.hosts("webprobe") == ["a"]


@pytest.mark.parametrize("depth", [1, MAX_LATE_ROUNDS + 1])
async def test_linked_names_are_scanned_in_the_same_run_or_reported(network: Network, depth: int) -> None:
    linked = [f"link{number}" for number in range(depth)]
    network.links = dict(zip(["b", *linked], linked, strict=False))

    run_id = await network.start()

    assert await network.runs.wait_for_result(run_id) == "completed"
    assert network.hosts("webcheck") == ["a", "b", *linked[:MAX_LATE_ROUNDS]]
    assert network.logins() == {"127.3.0.1": 1, "127.3.0.2": 1}
    async with network.runs.pool.acquire() as conn:
        gaps = (await get_run_outcome(conn, network.runs.workspace_id, run_id)).gaps
    late = [each.subject for gap in gaps if gap.reason == "found_late" for each in gap.subjects]
    assert late == [f"{name}.{ZONE}" for name in linked[MAX_LATE_ROUNDS:]]


async def test_scan_after_another_kind_of_step_takes_late_names(network: Network) -> None:
    network.links = {"b": "link"}

    run_id = await network.start(first={"run": "wait", "config": {"duration": "1s"}})

    assert await network.runs.wait_for_result(run_id) == "completed"
    assert network.hosts("webcheck") == ["a", "b", "link"]


async def test_rerun_cannot_hide_a_failure_that_later_steps_have_passed(network: Network) -> None:
    network.names |= {"c": ["127.3.0.3"], "d": ["127.3.0.4"]}
    network.slow = {("portprobe", "127.3.0.2")}
    network.down = {"127.3.0.3", "127.3.0.4"}
    runs, run_id = network.runs, await network.start()
    await network.until(lambda: network.hosts("webcheck") == ["a"])
    await runs.until("SELECT count(*) = 2 FROM jobs WHERE status = 'failed'")

    async with runs.pool.acquire() as conn, conn.transaction():
        manual, swept = (row["id"] for row in await conn.fetch("SELECT id FROM jobs WHERE status = 'failed'"))
        await conn.execute("UPDATE jobs SET retryable = true WHERE id = $1", swept)
        await rerun_job(conn, runs.workspace_id, manual, AuditContext())
        await rerun_failed_merges(conn, [swept])
        copies = await conn.fetch("SELECT run_id FROM jobs WHERE retry_of IS NOT NULL")
        gaps = (await get_run_outcome(conn, runs.workspace_id, run_id)).gaps
    network.release.set()

    assert [copy["run_id"] == run_id for copy in copies] == [False, False]
    assert [(gap.step_id, gap.jobs) for gap in gaps] == [("portprobe", 2)]
    assert await runs.wait_for_result(run_id) == "completed"


async def test_crowded_address_leaves_room_for_the_others(network: Network) -> None:
    network.names = {f"a{number}": ["127.3.0.1"] for number in range(MAX_ADDRESS_JOBS + 10)} | {
        "z": ["127.3.0.2"]
    }
    network.slow = {("webcheck", "127.3.0.1")}

    run_id = await network.start(None)
    await network.until(lambda: "z" in network.hosts("webcheck"))
    statement = "SELECT count(*) FROM jobs WHERE step_id = 'webcheck' AND dispatch_id IS NULL"
    assert await network.runs.value(statement) == 10
    network.release.set()

    assert await network.runs.wait_for_result(run_id) == "completed"
    assert len(network.hosts("webcheck")) == len(network.names)


async def test_crowded_address_goes_first(network: Network) -> None:
    network.names = {"a": ["127.3.0.1"], "x": ["127.3.0.2"], "y": ["127.3.0.2"], "z": ["127.3.0.3"]}

    assert await network.runs.wait_for_result(await network.start(None)) == "completed"

    first = "SELECT spec ->> 'address' FROM jobs WHERE step_id = 'portprobe' ORDER BY created_at, id LIMIT 1"
    assert await network.runs.value(first) == "127.3.0.2"


@pytest.mark.core
async def test_every_chunk_of_hosts_is_passed_on(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.registry.jobs.admission.CHUNK_SIZE", 1)
    select = host_flow._Pass._select_ready_hosts
    test = asyncio.current_task()

    async def select_for_the_test(*arguments: Any) -> list[UUID]:
        """Keep the workflow from passing hosts on, so that several are ready at once."""
        return await select(*arguments) if asyncio.current_task() is test else []

    monkeypatch.setattr(host_flow._Pass, "_select_ready_hosts", select_for_the_test)
    network.names["c"] = ["127.3.0.3"]
    network.slow = {("webprobe", "127.3.0.3")}
    run_id = await network.start()
    await network.runs.until(
        "SELECT count(*) = 2 FROM jobs WHERE step_id = 'webprobe' AND status = 'completed'"
    )
    await network.runs.until("SELECT admitted_at IS NOT NULL FROM run_steps WHERE step_id = 'webprobe'")

    activities = RunActivities(network.runs.pool, heartbeat_s=30)
    await activities.pass_hosts_on(RunRef(str(run_id), run_workflow_id(run_id)))

    assert await network.runs.value("SELECT count(*) FROM jobs WHERE step_id = 'webcheck'") == 2
    network.release.set()
    assert await network.runs.wait_for_result(run_id) == "completed"
    assert network.hosts("webcheck") == ["a", "b", "c"]
