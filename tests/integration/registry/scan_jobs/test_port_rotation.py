"""A scan by change covers the common and the known ports every time, and the others in turn."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest

from runlane.registry.definitions.service import read_definition
from runlane.registry.inspection.outcome import get_run_outcome
from runlane.registry.jobs import admission
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs import rotation
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.portlists import builtin_ports, format_ports, parse_ports
from tests.support.registry.merge_harness import MergeHarness

pytestmark = [pytest.mark.integration, pytest.mark.ci]

ADDRESS, PORTS = "127.7.9.1", Category.PORTS_SCANNER
ALL, COMMON = set(parse_ports(None)), builtin_ports("common")


@dataclass
class Host:
    site: MergeHarness
    listening: set[int]

    async def scan(self, *, max_age: int | None = 7, ports: str | None = None, **result: Any) -> set[int]:
        """Play a run's port scan, and return the ports that it covered."""
        site = self.site
        document = {"name": "t", "jobs": {"ports": {"run": "portprobe", "config": {"ports": ports}}}}
        async with site.pool.acquire() as conn, conn.transaction():
            definition = await read_definition(conn, site.workspace_id, document)
            run = StartRun(
                site.workspace_id, definition, ScanOptions([site.target_id], max_age_days=max_age), "t"
            )
            site.run_id = (await start_run(conn, run)).run_id
            await admission.open_step(conn, site.run_id, "ports")
            while not (await admission.admit_chunk(conn, site.run_id, "ports")).is_done:
                pass
        jobs = "SELECT * FROM jobs WHERE workspace_id = $1 AND run_id = $2 AND spec ->> 'address' = $3"
        (job,) = await site.rows(jobs, site.run_id, ADDRESS)
        scanned = set(parse_ports(job["spec"].get("ports", ports)))
        found = scanned & self.listening if result.get("reachable", True) else ()
        records = ({"address": ADDRESS, "port": port, "protocol": "tcp"} for port in found)
        result |= {"job_id": job["id"], "asset_id": job["asset_id"], "observed_at": datetime.now(UTC)}
        coverage = {"address": ADDRESS, "ports": format_ports(sorted(scanned))}
        await site.merge(PORTS, site.job(PORTS, *records, coverage=coverage, **result))
        return scanned

    async def pass_days(self, days: int) -> None:
        for table, columns in (
            ("service_checks", ("tried_at", "settled_at", "checked_at")),
            ("asset_services", ("first_seen",)),
            ("assets", ("first_seen",)),
        ):
            moves = ", ".join(f"{name} = {name} - $1 * interval '24 hours'" for name in columns)
            await self.site.pool.execute(f"UPDATE {table} SET {moves}", days)  # noqa: S608


@pytest.fixture
async def host(merge_harness: MergeHarness) -> Host:
    for label in ("a", "b"):
        await merge_harness.add_asset(f"{label}.lab.test", ADDRESS)
    return Host(merge_harness, {80, 10443})


@pytest.fixture
def _no_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rotation, "_has_turn", lambda *_: False)


@pytest.mark.usefixtures("_no_turns")
async def test_recently_scanned_address_gets_the_common_and_known_ports(host: Host) -> None:
    host.listening.add(44300)
    await host.scan(ports="44300")

    assert await host.scan() == ALL | {44300}
    assert await host.scan() == COMMON | {10443, 44300}
    async with host.site.pool.acquire() as conn:
        (gap,) = (await get_run_outcome(conn, host.site.workspace_id, host.site.run_id)).gaps
    assert (gap.reason, gap.jobs) == ("common_ports", 1)
    assert await host.scan(max_age=None) == ALL | {44300}
    assert await host.scan(ports="1-2000") == set(range(1, 2001))


@pytest.mark.usefixtures("_no_turns")
async def test_new_service_brings_the_other_ports_forward(host: Host) -> None:
    await host.scan(max_age=None)
    host.listening |= {22, 7443}

    assert [7443 in await host.scan() for _ in range(2)] == [False, True]
    assert await host.scan() == COMMON | {7443, 10443}


@pytest.mark.parametrize(
    "result",
    [
        {"reason": JobReason.INCOMPLETE},
        {"reason": JobReason.SILENT_PORTS},
        {"reason": JobReason.UNREACHABLE, "reachable": False},
    ],
)
async def test_turn_that_fails_is_repeated(host: Host, result: dict[str, Any]) -> None:
    await host.scan()
    await host.pass_days(8)

    assert await host.scan(**result) == ALL
    assert await host.scan() == ALL


@pytest.mark.usefixtures("_no_turns")
async def test_unused_address_is_narrowed_too(host: Host) -> None:
    await host.scan(reason=JobReason.UNREACHABLE, reachable=False)

    assert await host.scan(reason=JobReason.UNREACHABLE, reachable=False) == COMMON


async def test_uncommon_port_is_found_within_the_age(host: Host) -> None:
    await host.scan(max_age=None)
    host.listening.add(7443)

    days = []
    for _ in range(3):
        await host.pass_days(1)
        days.append(await host.scan(max_age=3))

    assert ALL in days
