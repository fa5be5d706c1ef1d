"""The example scanner runs on the remote worker that has installed it, from the run to its finding."""

import json
import shutil
import threading
from collections.abc import Iterator
from dataclasses import asdict
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from runlane.cli.scan import exit_code
from runlane.cli.seed import register_connectors
from runlane.db.connection import Pool
from runlane.registry.definitions.service import read_definition
from runlane.registry.inspection.outcome import get_run_outcome
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.scanning.tools.connectors import load_manifest, read_manifest
from runlane.settings import Settings
from tests.support.paths import ROOT
from tests.support.scanner.worker_harness import WorkerHarness, open_worker_harness, run_core_services

pytestmark = [pytest.mark.integration, pytest.mark.slow]

EXAMPLE = ROOT / "examples/scanner"


@pytest.fixture
def site_port(tmp_path: Path) -> Iterator[int]:
    (tmp_path / "site/.well-known").mkdir(parents=True)
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path / "site"))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield server.server_port
        server.shutdown()


async def scan(harness: WorkerHarness, port: int) -> list[tuple[str, str]]:
    """Run the example's definition, and return the findings with their statuses."""
    document = load_manifest(
        (EXAMPLE / "scan.yaml").read_text().replace("portprobe", f"portprobe, config: {{ports: [{port}]}}")
    )
    async with harness.pool.acquire() as conn, conn.transaction():
        definition = await read_definition(conn, harness.workspace_id, document)
        targets = [await conn.fetchval("SELECT id FROM targets")]
        started = await start_run(
            conn, StartRun(harness.workspace_id, definition, ScanOptions(targets), "test")
        )
        await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
    assert await harness.wait_for_run(started.run_id) == "completed"
    assert set(await harness.attempts(started.run_id)) == {"completed"}
    return [tuple(row) for row in await harness.pool.fetch("SELECT check_id, status FROM vulnerabilities")]


async def test_example_reports_a_finding_and_resolves_it(
    settings: Settings, pool: Pool, tmp_path: Path, site_port: int
) -> None:
    manifest = read_manifest(load_manifest((EXAMPLE / "manifest.yaml").read_bytes()))
    async with (
        open_worker_harness(settings, pool, tmp_path) as harness,
        run_core_services(harness.settings),
        harness.scan_worker("probes"),
    ):
        await register_connectors(settings, harness.workspace_id, [manifest])
        await pool.execute(
            "INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'ip', '127.0.0.1')",
            harness.workspace_id,
        )
        worker = await harness.spawn_scan_worker(
            RUNLANE_CONNECTOR_DIR=str(EXAMPLE), RUNLANE_WORKER_TOOLSETS="command=2"
        )
        try:
            assert await scan(harness, site_port) == [("no-security-txt", "open")]
            (tmp_path / "site/.well-known/security.txt").write_text("Contact: mailto:security@lab.test\n")
            await scan(harness, site_port)  # A fix must be seen twice.
            assert await scan(harness, site_port) == [("no-security-txt", "resolved")]
        finally:
            worker.terminate()
            await worker.wait()

    assert await pool.fetchval("SELECT toolsets FROM workers WHERE name = 'one'") == ["command-security-txt"]


RECORDS = {
    "capitals": ({"check": "CVE-2021-41773"}, 10),
    "unreadable": ({"check": "two words"}, 7),
    "out-of-scope": ({"check": "a", "host": "other.test"}, 0),
}


@pytest.mark.ci
@pytest.mark.parametrize("case", RECORDS)
async def test_gate_passes_only_if_every_finding_was_read(
    settings: Settings, pool: Pool, tmp_path: Path, site_port: int, case: str
) -> None:
    fields, code = RECORDS[case]
    record = {"name": "Traversal", "severity": "critical", "host": "127.0.0.1", "port": site_port, **fields}
    lines = "\n".join(
        map(json.dumps, [{"record": record}, {"done": {"outcome": "completed", "reachable": True}}])
    )
    folder = shutil.copytree(EXAMPLE, tmp_path / "scanner")
    (folder / "security_txt.py").write_text(f"input(); print({lines!r})")
    manifest = read_manifest(load_manifest((EXAMPLE / "manifest.yaml").read_bytes()))
    async with (
        open_worker_harness(settings, pool, tmp_path) as harness,
        run_core_services(harness.settings),
        harness.scan_worker("probes"),
    ):
        await register_connectors(settings, harness.workspace_id, [manifest])
        await pool.execute(
            "INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'ip', '127.0.0.1')",
            harness.workspace_id,
        )
        worker = await harness.spawn_scan_worker(
            RUNLANE_CONNECTOR_DIR=str(folder), RUNLANE_WORKER_TOOLSETS="command=2"
        )
        try:
            findings = await scan(harness, site_port)
        finally:
            worker.terminate()
            await worker.wait()

    async with pool.acquire() as conn:
        outcome = await get_run_outcome(
            conn, harness.workspace_id, await conn.fetchval("SELECT id FROM job_histories")
        )
    groups = [{"severity": "critical", "is_possible": False, "count": 1} for _ in findings]
    run: dict[str, object] = {"status": "completed", "summary": asdict(outcome)}
    assert exit_code(run, {"findings": groups, "not_rechecked": {}}, ["critical"]) == code
