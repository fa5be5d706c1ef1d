"""Imports of scanner output files, from the API to the inventory."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from runlane.cli.errors import ExitCode
from runlane.core import names
from runlane.db.connection import Pool
from runlane.inventory.projects.membership import AffectedAsset, apply_asset_changes
from runlane.maintenance.built_in_tools import seed_tools
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.registry.importer import PATH, Importer
from tests.support.scanner.scan_samples import NMAP_XML, json_lines, nuclei_result
from tests.support.scanner.worker_harness import run_core_services

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def importer(api: ApiHarness, caller: Caller) -> Importer:
    return Importer(api, caller)


def counts(summary: dict[str, Any]) -> list[int]:
    return [summary[name] for name in ("read", "merged", "duplicate", "rejected", "new")]


async def test_every_record_is_accounted_for_and_a_repeat_adds_nothing(importer: Importer) -> None:
    old, new = (nuclei_result("a.test:443", type="ssl", extracted_results=[v]) for v in ("tls10", "tls11"))
    web = nuclei_result("http://a.test/", curl_command="curl -H 'Cookie: id=q7Zw' http://a.test/")
    content = json_lines(old, old, new, web, nuclei_result(None))

    first, second = await importer.run(content), await importer.run(content)

    assert (counts(first), counts(second)) == ([5, 3, 1, 1, 2], [5, 3, 1, 1, 0])
    assert [reason[:33] for reason in first["reasons"]] == ["Line 5: The finding names no host"]
    assert (first["status"], first["targets_created"], second["targets_created"]) == ("completed", 1, 0)
    assert await importer.rows("SELECT port, coalesce(reproduction, evidence) FROM vulnerabilities") == {
        (443, "tls10\ntls11"),
        (80, "curl -H 'Cookie: ***' http://a.test/"),
    }


async def test_hosts_join_the_most_specific_target_or_get_one(importer: Importer) -> None:
    for value in ("lab.test", "dev.lab.test", "127.0.0.0/24"):
        await importer.api.add_target(importer.caller, value)
    hosts = {"a.dev.lab.test": "10.0.0.1", "xlab.test": "10.0.0.2", "printer": "127.0.0.9", "": "10.0.0.3"}

    await importer.run(json_lines(*({"host": host, "ip": ip, "port": 80} for host, ip in hosts.items())))
    await importer.run(json_lines({"host": "www.new.test", "input": "new.test", "source": "crtsh"}))

    sql = "SELECT a.value, t.value, t.tags = '{imported}' FROM assets a JOIN targets t ON t.id = a.target_id"
    assert await importer.rows(sql) == {
        ("a.dev.lab.test", "dev.lab.test", False),
        ("127.0.0.9", "127.0.0.0/24", False),
        ("xlab.test", "xlab.test", True),
        ("10.0.0.3", "10.0.0.3", True),
        ("www.new.test", "new.test", True),
        ("new.test", "new.test", True),
    }


async def test_hosts_outside_the_requested_scope_are_rejected(importer: Importer) -> None:
    await importer.caller.http.post("/v1/networks", json={"name": "site", "cidrs": ["10.1.0.0/16"]})
    content = json_lines({"ip": "10.1.0.1", "port": 80}, {"ip": "10.2.0.1", "port": 80})

    inside = await importer.run(content, network="site")
    existing = await importer.run(content, create_targets="false")

    assert (inside["merged"], inside["reasons"]) == (
        1,
        {"The address is outside the selected internal network.": 1},
    )
    assert (existing["merged"], existing["reasons"]) == (
        0,
        {"The host does not belong to any existing target.": 2},
    )


async def test_import_neither_closes_entries_nor_reopens_them_with_old_data(
    importer: Importer, pool: Pool
) -> None:
    await importer.run(NMAP_XML)
    await pool.execute("UPDATE asset_services SET closed_at = now() WHERE port = 993")

    await importer.run(NMAP_XML)
    for year in (2025, 2999):
        port = {"host": "app.lab.test", "ip": "10.0.0.5", "port": 80, "timestamp": f"{year}-01-01T00:00:00Z"}
        await importer.run(json_lines(port))

    sql = "SELECT port, missed, product FROM asset_services WHERE closed_at IS NULL AND last_seen <= now()"
    assert await importer.rows(sql) == {(22, 0, "OpenSSH"), (53, 0, None), (80, 0, None)}


async def test_imported_address_does_not_redirect_later_scans(importer: Importer, pool: Pool) -> None:
    name = {"host": "app.lab.test", "ip": "10.0.0.5", "source": "crtsh"}
    await importer.run(json_lines(name))
    await pool.execute("UPDATE assets SET addresses = '{127.0.0.1}'")

    summary = await importer.run(NMAP_XML)
    await importer.run(json_lines(name))

    assert counts(summary) == [7, 5, 0, 2, 5]
    sql = "SELECT a.addresses::text, s.address FROM asset_services s JOIN assets a ON a.id = s.asset_id"
    assert await importer.rows(sql) == {("{127.0.0.1}", None)}


async def test_import_fires_no_trigger_and_cannot_be_rerun(
    importer: Importer, caller: Caller, pool: Pool
) -> None:
    on = ["target.created", "asset.discovered", "asset.port.opened", "workflow.run.completed"]
    definition = {"name": "react", "on": [*on, "project.assets.added"], "jobs": {"a": {"run": "portprobe"}}}
    (await caller.http.put("/v1/definitions", json={"definition": definition})).raise_for_status()
    await caller.http.post("/v1/projects", json={"name": "p", "rules": [{"kind": "port", "value": "22"}]})

    run_id = (await importer.run(NMAP_XML))["run_id"]
    job_id, asset_id = min(await importer.rows("SELECT id, asset_id FROM jobs WHERE category ^@ 'vuln'"))
    async with pool.acquire() as conn, conn.transaction():
        change = AffectedAsset(asset_id, None, None, None)
        await apply_asset_changes(conn, caller.workspace_id, [change])

    assert await importer.rows("SELECT asset_id FROM project_assets") == {(asset_id,)}
    assert await importer.rows("SELECT event FROM pending_triggers") == set()
    assert_problem(await caller.http.post(f"/v1/runs/{run_id}/rerun"), 409, "run.imported")
    assert_problem(await caller.http.post(f"/v1/jobs/{job_id}/rerun"), 409, "run.imported")
    assert (await caller.http.get("/v1/workers")).json()["items"] == []


async def test_refused_import_writes_nothing(importer: Importer, caller: Caller) -> None:
    malformed = await caller.http.post(PATH, content=NMAP_XML[:-5] + b" " * 2_000_000)
    too_large = await caller.http.post(PATH, headers={"Content-Length": str(names.MAX_IMPORT_BYTES + 1)})
    async with importer.api.caller_in(caller.workspace_id, ["inventory:write"]) as limited:
        assert_problem(await limited.http.post(PATH, content=NMAP_XML), 403, "key.permission")

    assert "line 24" in str(assert_problem(malformed, 422, "import.malformed")["detail"])
    assert too_large.status_code == 413
    assert await importer.rows("SELECT id FROM targets UNION SELECT id FROM job_histories") == set()


@pytest.mark.api_with_temporal
async def test_command_imports_files_without_a_scan_worker(
    api: ApiHarness, caller: Caller, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ports = json_lines(*({"ip": f"10.1.0.{number}", "port": 80} for number in range(60)))
    files = {"bad.jsonl": ports + b"{", "scan.xml": NMAP_XML, "empty": b"", "ports.jsonl": ports}
    await seed_tools(api.pool, enable_noop=False)  # An empty file is recorded under this tool.
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    async with served(api.app) as url, run_core_services(api.settings):
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        text = await terminal.run("run", "import", "missing.xml", *files)
        with (tmp_path / "ports.jsonl").open() as stdin:
            monkeypatch.setattr("runlane.cli.commands.imports.sys", SimpleNamespace(stdin=stdin))
            repeated = await terminal.run("run", "import", "-", "--format", "naabu", "--json")
        runs = await terminal.run("run", "list", "--kind", "import")
        (tmp_path / "rows.csv").write_text("Title,Severity,Host,Date\nA,urgent,a.test,02/03/2026")
        ambiguous = await terminal.run("run", "import", "rows.csv")
        unreadable = await terminal.run("run", "import", "rows.csv", "--date-order", "day-first")

    assert (text.code, repeated.code) == (ExitCode.REFUSED, ExitCode.OK)
    assert "missing.xml: Cannot read the file" in text.err
    assert "bad.jsonl: Nothing was imported. Fix line 61" in text.err
    assert "scan.xml (nmap): 7 read = 5 merged (5 new) + 0 duplicate + 2 rejected" in text.out
    assert (
        "1 rejected. Line 15: Only open ports are imported, but this port's state is open|filtered"
        in text.out
    )
    assert "empty (empty): 0 read" in text.out
    assert counts(json.loads(repeated.out)[0]) == [60, 60, 0, 0, 0]
    assert runs.out.count("completed") == 4
    assert (ambiguous.code, unreadable.code) == (ExitCode.REFUSED, ExitCode.RUN_FAILED)
    assert "Unreadable records: 1." in unreadable.err


@pytest.mark.core
async def test_every_batch_of_hosts_is_imported(importer: Importer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.registry.scans.imports._HOSTS_PER_BATCH", 1)

    summary = await importer.run(json_lines(*({"ip": f"10.0.0.{n}", "port": 80} for n in (1, 2, 3))))

    assert summary["merged"] == 3
