"""Findings that are entered by hand or imported from CSV."""

from datetime import UTC, datetime
from typing import Final
from uuid import UUID, uuid4

import pytest

from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.console.client import signed_in, text_of
from tests.support.console.seed import STEPS, FakeScanner
from tests.support.registry.importer import Importer
from tests.support.registry.merge_harness import MergeHarness
from tests.support.scanner.scan_host import enroll
from tests.support.scanner.scan_samples import json_lines, nuclei_result

pytestmark = pytest.mark.integration
FINDING: Final = {"name": "Weak reset", "severity": "high", "location": "https://shop.acme.test/reset"}


@pytest.fixture
def importer(api: ApiHarness, caller: Caller) -> Importer:
    return Importer(api, caller)


@pytest.mark.slow
async def test_only_a_person_ends_a_manual_finding(
    api: ApiHarness, caller: Caller, importer: Importer
) -> None:
    target_id, http = await api.add_target(caller, "acme.test"), caller.http
    await importer.finish(await http.post("/v1/findings", json=FINDING | {"cwe": ["CWE-640"]}))
    [finding] = (await http.get("/v1/findings")).json()["items"]
    path = f"/v1/findings/{finding['id']}"
    await http.put("/v1/definitions", json={"definition": {"name": "perimeter", "jobs": STEPS}})
    scanner = FakeScanner(api, await enroll(api.pool, caller.workspace_id))
    await api.pool.execute("UPDATE workers SET toolsets = '{probe,browser}'")
    for _ in range(2):
        run = await http.post(
            "/v1/runs", json={"definition": "perimeter", "scope": {"targets": [str(target_id)]}}
        )
        await scanner.run(run.json()["run_id"], STEPS)
    for (host_id,) in await importer.rows("SELECT DISTINCT asset_id FROM vulnerabilities"):
        harness = MergeHarness(api.pool, caller.workspace_id, uuid4(), UUID(target_id), host_id)
        harness.run_id = await harness.add_run()
        job = harness.job(Category.PORTS_SCANNER, reason=JobReason.UNRESOLVED, observed_at=datetime.now(UTC))
        await harness.merge(Category.PORTS_SCANNER, job)

    sql = "SELECT DISTINCT tool_id = 'manual' FROM vulnerabilities WHERE status_reason ~ 'no address'"
    assert await importer.rows(sql) == {(False,)}
    assert finding["cwe"] == ["CWE-640"]
    refusal = assert_problem(await http.post(f"{path}/retest"), 409, "finding.not_retestable")
    assert "no scan or retest can check it" in str(refusal["detail"])
    await http.post(f"{path}/triage", json={"status": "resolved", "reason": "Tested"})
    assert (await http.get(path)).json()["status"] == "closed"


async def test_refused_finding_writes_nothing(api: ApiHarness, caller: Caller, importer: Importer) -> None:
    post = caller.http.post
    assert_problem(await post("/v1/findings", json=FINDING), 422, "import.no_target")
    assert_problem(await post("/v1/findings", json=FINDING | {"location": "a b"}), 422, "finding.invalid")
    async with api.caller_in(caller.workspace_id, ["inventory:write"]) as limited:
        response = await limited.http.post("/v1/findings", json=FINDING | {"create_target": True})
    assert_problem(response, 403, "key.permission")
    assert await importer.rows("SELECT id FROM targets UNION SELECT id FROM job_histories") == set()


@pytest.mark.slow
async def test_repeated_file_and_own_exports_add_nothing(
    api: ApiHarness, caller: Caller, importer: Importer
) -> None:
    content = b"Title;Severity;Url\n=Formula;low;udp://a.test:53\nB;urgent;a.test\nC;high;https://a.test/c"
    first, second = await importer.run(content), await importer.run(content)
    await importer.run(json_lines(nuclei_result("http://a.test/")))
    sql = "SELECT name, severity, url, port, protocol, check_id FROM vulnerabilities"
    before, tools = await importer.rows(sql), await importer.rows("SELECT id, tool_id FROM vulnerabilities")
    async with signed_in(api, caller.workspace_id) as console:
        exports = [await console.submit("/report", {"format": "csv"}), await console.open("/findings?_csv=2")]
        assert "Line 3: The severity 'urgent' is invalid" in text_of(
            await console.open(f"/runs/{first['run_id']}")
        )

    assert (first["new"], first["rejected"], second["new"]) == (2, 1, 0)
    for number, export in enumerate(exports):
        summary = await importer.run(export.content)
        assert (summary["merged"], summary["new"]) == (3, 0)
        async with api.caller(f"other-{number}") as other:
            await Importer(api, other).run(export.content)
            assert await importer.rows(f"{sql} WHERE workspace_id = '{other.workspace_id}'") == before
    assert tools <= await importer.rows("SELECT id, tool_id FROM vulnerabilities")
