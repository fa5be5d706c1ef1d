"""A scan worker with external programs, from tool detection to the inventory.

Small scripts imitate programs that may not be installed. The lab tests run the real ones.
"""

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from uuid import UUID

import pytest

from api.worker_protocol import routes
from runlane.registry.definitions.builtin import BUILTIN
from runlane.registry.definitions.model import Definition, parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.scanning.tools.fingerprints import recog
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.enrollment import JoinFailed
from runlane.scanning.worker.tool_detection import detect_tools
from runlane.scanning.worker.worker import run_scan_worker
from tests.support.factories import insert_target
from tests.support.knowledge import advisories
from tests.support.scanner.fake_projectdiscovery import install
from tests.support.scanner.probe_servers import Reply, serve_dns, serve_http
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.time_travel import pass_days
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SLOTS = dict.fromkeys(("subfinder", "httpx", "nuclei"), 2)


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Put fake ProjectDiscovery programs first on PATH."""
    folder = tmp_path / "bin"
    install(folder)
    monkeypatch.setenv("PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")
    return folder


@asynccontextmanager
async def worker_with(full_deployment: WorkerHarness, **toolsets: int) -> AsyncIterator[None]:
    stop = asyncio.Event()
    settings = replace(full_deployment.scan_settings(), toolsets=toolsets)
    worker = asyncio.create_task(run_scan_worker(settings, stop))
    try:
        await until(lambda: worker.done() or full_deployment.is_online("one"))
        yield
    finally:
        stop.set()
        await worker


async def scan_sites(full_deployment: WorkerHarness, ports: list[int], *addresses: str) -> UUID:
    """Start a run that gives httpx the open ports of the given addresses."""
    steps = {
        "ports": {"run": "portprobe", "config": {"ports": ports}},
        "web": {"run": "httpx", "needs": ["ports"]},
    }
    definition = parse_definition({"name": "t", "jobs": steps})
    async with full_deployment.pool.acquire() as conn, conn.transaction():
        targets = [
            await insert_target(conn, full_deployment.workspace_id, "ip", address) for address in addresses
        ]
        started = await start_run(
            conn, StartRun(full_deployment.workspace_id, definition, ScanOptions(targets), "test")
        )
        await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
    return started.run_id


async def test_external_program_results_reach_inventory(
    full_deployment: WorkerHarness, programs: Path
) -> None:
    with (programs / "httpx").open("a") as script:
        script.write("""print('{"url": "http://127.0.0.')""")
    async with (
        serve_http(lambda _: Reply(), host="127.0.0.5") as one,
        serve_http(lambda _: Reply(), host="127.0.0.6") as other,
        worker_with(full_deployment, probe=1, httpx=1),
    ):
        run_id = await scan_sites(full_deployment, [one.port, other.port], "127.0.0.5", "127.0.0.6")

        assert await full_deployment.wait_for_run(run_id) == "completed"

    sites = await full_deployment.pool.fetch("SELECT port, status FROM asset_services ORDER BY address")
    assert [tuple(row) for row in sites] == [(one.port, 200), (other.port, 200)]
    attempts = await full_deployment.pool.fetch(
        """SELECT argv[1] AS program, tool_version, is_complete, summary ->> 'note'
           FROM job_attempts a JOIN jobs j ON j.id = a.job_id WHERE j.step_id = 'web'"""
    )
    unreadable = (
        "1 part(s) of the output could not be read: A line of the scan tool's output is not valid JSON."
    )
    assert {tuple(row) for row in attempts} == {("httpx", "9.8.7", False, unreadable)}


async def test_running_worker_gets_fingerprints_and_reports_its_templates(
    full_deployment: WorkerHarness, programs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "HEARTBEAT_S", 0.2)
    pool, file = full_deployment.pool, full_deployment.scan_settings().state_dir / "work/fingerprints.json"
    (fingerprint,) = recog.split_file(advisories.recog())
    async with (
        serve_http(lambda _: Reply(headers={"Server": "acme/1.2"}), host="127.0.0.5") as site,
        worker_with(full_deployment, probe=1, nuclei=1),
    ):
        await pool.execute("UPDATE workers SET tools = '{}'")
        await pool.execute(
            """WITH feed AS (
                 INSERT INTO feeds (name, uri, is_scheduled, is_replacement, status, active_serial)
                 VALUES ('recog', '', false, false, 'loaded', 1))
               INSERT INTO advisories (feed, serial, key, subject, modified_at, title, is_exploited,
                                       is_rejected, fingerprint)
               VALUES ('recog', 1, '', '', now(), '', false, false, $1)""",
            json.dumps(fingerprint),
        )
        await until(file.exists)
        steps = {
            "ports": {"run": "portprobe", "config": {"ports": [site.port]}},
            "web": {"run": "webprobe", "needs": ["ports"]},
        }
        async with pool.acquire() as conn, conn.transaction():
            target_id = await insert_target(conn, full_deployment.workspace_id, "ip", site.host)
            definition = parse_definition({"name": "t", "jobs": steps})
            run = await start_run(
                conn, StartRun(full_deployment.workspace_id, definition, ScanOptions([target_id]), "test")
            )
            await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
        assert await full_deployment.wait_for_run(run.run_id) == "completed"

    assert [tuple(row) for row in await pool.fetch("SELECT name, version FROM technologies")] == [
        ("Acme", "1.2")
    ]
    assert await pool.fetchval("SELECT tools ->> 'nuclei-templates' FROM workers") == "v10.0.0, 0 days old"


@pytest.mark.skipif(shutil.which("nmap") is None, reason="nmap is not installed")
async def test_definition_with_all_programs_finds_and_ends_findings(
    full_deployment: WorkerHarness, programs: Path
) -> None:
    pool, workspace_id = full_deployment.pool, full_deployment.workspace_id
    async with pool.acquire() as conn:
        target_id = await insert_target(conn, workspace_id, "domain", "lab.test")

    async def scan(definition: Definition) -> dict[str, str]:
        async with pool.acquire() as conn, conn.transaction():
            started = await start_run(
                conn, StartRun(workspace_id, definition, ScanOptions([target_id]), "test")
            )
            await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
        assert await full_deployment.wait_for_run(started.run_id, wait_s=300) == "completed"
        assert (await full_deployment.statuses(started.run_id)).keys() == {"completed"}
        rows = await pool.fetch("SELECT check_id, status FROM vulnerabilities WHERE tool_id = 'nuclei'")
        return {row["check_id"]: row["status"] for row in rows}

    found = Reply(headers={"Server": "nginx/1.24.0"})
    replies: dict[str, Reply | bytes] = {}
    zone = {"lab.test": {"TXT": ["x"]}, "obscure.lab.test": {"A": ["127.0.0.5", "127.0.0.6"]}}
    async with (
        serve_dns(zone) as dns,
        serve_http(lambda request: replies.get(request.target, found.wire()), host="127.0.0.6") as web,
        worker_with(full_deployment, probe=1, nmap=1, **SLOTS),
    ):
        templates = [{"id": name, "type": "http", "path": f"/{name}"} for name in ("fixed", "kept", "flaky")]
        tls = {"id": "tls", "type": "ssl", "port": web.port}
        install(programs, labels=["obscure"], templates=[*templates, tls])
        options = {"resolver": dns.address, "wordlist": ["www"], "ports": [web.port]}
        definition = BUILTIN["third_party_discovery"].with_config({"*": options})
        before = await scan(definition)

        replies |= {"/fixed": Reply(status=404), "/flaky": b""}
        install(programs, templates=[*templates, tls | {"port": 9100}])  # The proxy now blocks it.
        kept = {"ports", "http", "httpx", "nuclei"}
        steps = [replace(s, needs=tuple(kept & {*s.needs})) for s in definition.steps if s.step_id in kept]
        after = []
        for _ in range(3):
            after.append(await scan(replace(definition, steps=tuple(steps))))
            await pass_days(pool, 7)

    assert before == dict.fromkeys(("fixed", "kept", "flaky", "tls"), "open")
    assert after == [before, before, dict.fromkeys(before, "closed") | {"kept": "open"}]
    (service,) = await pool.fetch(
        "SELECT host(address), product, version, cpe[1], status FROM asset_services"
    )
    assert tuple(service)[:3] == ("127.0.0.6", "nginx", "1.24.0")
    assert (service["cpe"].endswith(":nginx:1.24.0"), service["status"]) == (True, 200)
    assert await pool.fetchval("SELECT count(*) FROM urls") == 1


async def test_worker_reports_detected_tools_and_versions(
    full_deployment: WorkerHarness, programs: Path
) -> None:
    (programs / "nmap").write_text("#!/bin/sh\nexit 1\n")
    (programs / "nmap").chmod(0o755)

    async with worker_with(full_deployment, probe=1, nmap=3, **SLOTS):
        row = await full_deployment.pool.fetchrow("SELECT toolsets, slots, tools FROM workers")

    assert row is not None
    assert sorted(row["toolsets"]) == sorted(["probe", *SLOTS])
    assert row["slots"] == {"probe": 1, **SLOTS}
    assert row["tools"] == dict.fromkeys(SLOTS, "9.8.7") | {"nuclei-templates": "v10.0.0, 0 days old"}


async def test_worker_without_usable_toolset_exits(
    full_deployment: WorkerHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    settings = replace(full_deployment.scan_settings(), toolsets={"httpx": 1})

    with pytest.raises(JoinFailed, match="None of the toolsets httpx is usable"):
        await run_scan_worker(settings, asyncio.Event())


@pytest.mark.parametrize(("program", "tool"), [("nuclei", "nuclei"), ("dnsx", "subfinder")])
async def test_missing_program_disables_only_its_tool(
    programs: Path, monkeypatch: pytest.MonkeyPatch, program: str, tool: str
) -> None:
    (programs / program).unlink()
    monkeypatch.setenv("PATH", str(programs))

    async with Launcher() as launcher:
        tools = await detect_tools(SLOTS, launcher, programs / "work")

    assert set(tools.slots) == tools.versions.keys() - {"nuclei-templates"} == SLOTS.keys() - {tool}


@pytest.mark.parametrize("tool", ["portprobe", "nmap"])
async def test_run_continues_past_discovered_host_that_is_not_allowed(
    full_deployment: WorkerHarness, tool: str
) -> None:
    if tool == "nmap" and shutil.which(tool) is None:
        pytest.skip("nmap is not installed")
    await full_deployment.pool.execute("UPDATE workspaces SET allowed_networks = '{127.0.0.0/24}'")
    target_id = await full_deployment.pool.fetchval(
        "INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'domain', 'lab.test') RETURNING id",
        full_deployment.workspace_id,
    )
    zone = {"lab.test": {"A": ["127.0.0.5"]}, "intranet.lab.test": {"A": ["127.200.0.1"]}}
    async with serve_dns(zone) as dns, worker_with(full_deployment, probe=1, nmap=1):
        config = {"resolver": dns.address}
        steps = {
            "names": {"run": "dnsprobe", "config": config},
            "ports": {"run": tool, "needs": ["names"], "config": {**config, "ports": "8080"}},
            "last": {"run": "noop", "needs": ["ports"]},
        }
        definition = parse_definition({"name": "t", "jobs": steps})
        async with full_deployment.pool.acquire() as conn, conn.transaction():
            started = await start_run(
                conn, StartRun(full_deployment.workspace_id, definition, ScanOptions([target_id]), "test")
            )
            await conn.execute("UPDATE commands SET due_at = clock_timestamp()")

        assert await full_deployment.wait_for_run(started.run_id) == "completed"

    assert await full_deployment.statuses(started.run_id) == {"completed": 3, "skipped": 1}
    (skipped,) = await full_deployment.pool.fetch(
        "SELECT j.reason, e.message FROM jobs j JOIN job_error_logs e ON e.job_id = j.id"
    )
    assert skipped["reason"] == "out_of_scope"
    assert "127.200.0.1" in skipped["message"]
