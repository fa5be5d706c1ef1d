"""The installed nmap, run against the lab."""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from uuid import uuid4

import orjson
import pytest
import pytest_asyncio

from runlane.core.outcomes import Outcome
from runlane.local.lab.server import Lab
from runlane.scanning.catalog import TOOLS
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.tools import Category, parse_records
from runlane.scanning.tools.adapters.adapter import PerJob
from runlane.scanning.tools.records import PortRecord
from runlane.scanning.worker.batch import BatchSpec
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.config import ScanLimits
from runlane.scanning.worker.confinement import marked_processes
from runlane.scanning.worker.program_batches import PerJobBatch
from runlane.scanning.worker.programs import ProgramHost, ProgramRunner
from runlane.scanning.worker.tool_detection import detect_tools
from tests.support.scanner.program_jobs import ADAPTERS
from tests.support.waiting import until

NETWORK = f"127.{192 + os.getpid() % 60}.{os.getpid() // 60 % 256}"
BASE = f"{NETWORK}.0/24"
WAIT_S = 120.0


@pytest_asyncio.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    async with Launcher() as launcher:
        yield launcher


@pytest_asyncio.fixture(scope="module")
async def lab() -> AsyncIterator[Lab]:
    async with Lab.open(BASE) as lab:
        yield lab


@pytest_asyncio.fixture
async def nmap(launcher: Launcher, tmp_path: Path) -> ProgramHost:
    tools = await detect_tools({"nmap": 1}, launcher, tmp_path / "work")
    if tools.disabled:
        pytest.skip(tools.disabled["nmap"])
    return ProgramHost(launcher, tmp_path / "work", tools.paths, tools.versions)


def make_batch(
    host: ProgramHost, tool: str, targets: Mapping[str, Mapping[str, object]], **options: object
) -> PerJobBatch:
    adapter = ADAPTERS[tool]
    assert isinstance(adapter.execution, PerJob)
    jobs = tuple(ClaimedJob(job_id, 1, target) for job_id, target in targets.items())
    spec = BatchSpec(
        TOOLS[tool], jobs, {"allow": [BASE, "::1/128"], **options}, f"lab/{uuid4()}", ScanLimits()
    )
    runner = ProgramRunner(host, adapter, spec.mark, spec.limits.batch_output_bytes)
    return PerJobBatch(runner, spec, adapter, adapter.execution, lambda: None)


async def run(batch: PerJobBatch) -> dict[str, AttemptResult]:
    async with asyncio.timeout(WAIT_S):
        await batch.run()
    return {member.job_id: member for member in batch.take_finished()}


def parse_ports(member: AttemptResult) -> dict[int, PortRecord]:
    parsed = parse_records(Category.PORTS_SCANNER, [orjson.loads(text) for text in member.records])
    assert parsed.reasons == {}
    return {record.port: record for record in parsed.records if isinstance(record, PortRecord)}


@pytest.mark.slow
async def test_nmap_finds_exactly_the_open_ports_and_their_banners(nmap: ProgramHost, lab: Lab) -> None:
    names = ("app.lab.test", "files.lab.test", "mail.lab.test", *ipv6_names(lab))
    targets = {name: {"host": name} for name in names}

    members = await run(
        make_batch(nmap, "nmap", targets, resolver=lab.resolver, ports=lab.manifest.port_list)
    )

    for name in names:
        expected = {service.port: service.banner for service in lab.manifest.services if service.host == name}
        assert {port: record.banner for port, record in parse_ports(members[name]).items()} == expected
        assert (members[name].outcome, members[name].complete) == (Outcome.COMPLETED, True)
        assert members[name].reachable
    assert re.fullmatch(r"\d+\.\d+\S*", nmap.versions["nmap"])


def ipv6_names(lab: Lab) -> list[str]:
    """Return the lab's IPv6 names. Empty if the system lacks IPv6."""
    return [asset.name for asset in lab.manifest.hosts if asset.address == "::1"]


async def test_nmap_skips_forbidden_addresses(nmap: ProgramHost) -> None:
    members = await run(
        make_batch(
            nmap, "nmap", {"meta": {"host": "169.254.169.254"}, "near": {"host": "x", "address": "10.0.0.1"}}
        )
    )

    assert {member.outcome for member in members.values()} == {Outcome.SKIPPED}
    assert all("may not be contacted" in (member.error or "") for member in members.values())
    assert all(member.argv == () for member in members.values())


async def test_nmap_times_out(nmap: ProgramHost) -> None:
    targets = {"all": {"host": f"{NETWORK}.11"}}

    members = await run(make_batch(nmap, "nmap", targets, ports="1-65535", timing=1, timeout_s=1))

    assert members["all"].outcome is Outcome.TIMED_OUT


async def test_cancel_kills_nmap(nmap: ProgramHost) -> None:
    batch = make_batch(nmap, "nmap", {"all": {"host": f"{NETWORK}.11"}}, ports="1-65535", timing=1)
    running = asyncio.create_task(batch.run())
    mark = batch._spec.mark
    await until(lambda: any(found.startswith(mark) for _, found in marked_processes()))

    assert batch.cancel("all", 1)

    async with asyncio.timeout(WAIT_S):
        await running
    assert not any(found.startswith(mark) for _, found in marked_processes())


async def test_toolset_with_missing_programs_is_disabled(
    launcher: Launcher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path / "nmap"
    other.write_text("#!/bin/sh\necho something else 7.93\n")
    other.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    toolbox = await detect_tools({"probe": 3, "nmap": 1, "nuclei": 2, "browser": 1}, launcher, tmp_path)

    assert (dict(toolbox.slots), dict(toolbox.versions)) == ({"probe": 3}, {})
