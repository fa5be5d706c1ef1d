"""The advisory store through REST, MCP and the command line."""

import json
import shutil
from pathlib import Path

import pytest

from runlane.cli.commands import advisories
from runlane.core import names
from runlane.db.connection import Pool
from runlane.knowledge.model import MAX_DOCUMENT_BYTES
from runlane.work.kinds import DOCUMENT_KINDS
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.cli import Terminal
from tests.support.factories import LOCATE_FINDINGS
from tests.support.knowledge.advisories import CVE, LAB_ADVISORIES, osv
from tests.support.knowledge.pipeline import Pipeline
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def pipeline(pool: Pool, caller: Caller) -> Pipeline:
    return Pipeline(pool, caller.workspace_id)


@pytest.mark.slow
@pytest.mark.checks_route_event("POST /v1/advisories/uploads")
@pytest.mark.checks_route_event("POST /v1/advisories/patches")
@pytest.mark.checks_route_event("POST /v1/advisories/publications/{publication_id}/upgrade")
async def test_commands_reach_every_kind(
    pipeline: Pipeline, terminal: Terminal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(advisories, "POLL_S", 0.1)
    shutil.copytree(LAB_ADVISORIES, tmp_path / "in")
    (tmp_path / "in/bad.json").write_text("{")
    (tmp_path / "in/logo.png").write_bytes(b"\x89PNG\0")
    (tmp_path / "later.json").write_bytes(osv())
    await pipeline.add_service("legacy.test", "Apache/2.2.22 (Unix)")

    async def run(command: str, code: int = 0) -> str:
        result = await terminal.run(*command.split())
        assert result.code == code, result
        return result.out + result.err

    async def is_idle() -> bool:
        return not json.loads(await run("api GET advisories"))["queued_items"]

    async def change(path: str, body: object) -> None:
        (tmp_path / "body.json").write_text(json.dumps(body))
        await run(f"api POST advisories/{path} --input body.json")
        await until(is_idle)

    assert "Is a queue worker running?" in await run(
        "advisory add later.json --mode metadata --timeout 0", 124
    )
    assert "Found no document at 'nowhere'" in await run("advisory add nowhere", 2)
    async with pipeline.running():
        added = await run("advisory add in https://10.0.0.1/a.json", 10)
        assert "ingested   in/bulletin.md: markdown, 6 claims." in added
        assert "failed     in/bad.json: The document is not valid JSON" in added
        assert "failed     https://10.0.0.1/a.json: Address 10.0.0.1 is not allowed" in added
        assert "skipped    in/logo.png: Unsupported format" in added
        assert "4 ingested, 2 failed, 1 skipped." in added
        row = "high\tCVE-2099-0001\t"
        assert row in await run(
            "finding list --kind exposure --target legacy.test --exploited --severity high"
        )
        assert "- Dissent: `critical` (LABDB [2])" in await run("advisory show labdb-2099-1")
        assert "CVE-2099-0002\tmedium" in await run("advisory search openssh timing")
        assert "escapes the document root" in await run("advisory search escaping")
        assert len(json.loads(await run("api GET advisories/subjects -f conflicts=true"))["items"]) == 1
        assert (await run("advisory list --status failed")).count(".json") == 1

        later = (await run("advisory list")).partition("later.json")[0].splitlines()[-1].split()[0]
        await change(f"publications/{later}/upgrade", {"mode": "graph"})
        assert await pipeline.rows("id", "outbox", "data ->> 'action' = 'advisory.process'")
        claim = json.loads(await run(f"api GET advisories/claims -f subject={CVE}"))["items"][0]
        for patch in (
            {"action": "retract", "claim_id": claim["id"]},
            {"action": "pin", "subject": CVE, "predicate": "severity", "value": "low"},
            {"action": "bind", "type": "subject", "name": "VENDOR-7", "target": CVE},
        ):
            await change("patches", {"patches": [patch], "reason": "unused"})
        assert "Pinned" in await run("advisory show vendor-7")
        assert "Pinned" not in await run("advisory show vendor-7 --revision 1")
        pack = json.loads(await run("api GET advisories/pack"))["yaml"]
        await change("settings", {"pack": pack.replace("name: security", "name: ours")})
        assert "ours" in await run("api GET advisories")
        await run("advisory configure --daily-tokens 5")
        assert await pipeline.rows("daily_tokens", "knowledge_settings", "daily_tokens = 5")
        await change("refresh", {})
        await run("advisory delete in/exploited.json")
        assert "CVE" not in await run("finding list --kind exposure --exploited")

    assert set(await pipeline.rows("kind", "work_items", "status = 'done'")) == {
        (kind.name,) for kind in DOCUMENT_KINDS
    }
    audited = await pipeline.rows("data ->> 'action', data ->> 'reason'", "outbox")
    assert {("advisory.add", None), ("advisory.patch", "unused")} <= set(audited)


async def test_upload_limit_and_invalid_requests(caller: Caller) -> None:
    path, post = "/v1/advisories/uploads?uri=a.txt", caller.http.post

    assert (await post(path, content=b" " * MAX_DOCUMENT_BYTES)).json()["status"] == "processing"
    assert_problem(await post(path, content=b" " * (MAX_DOCUMENT_BYTES + 1)), 413, "body.too_large")
    for uri in ("file:///etc/passwd", "https://a:b@a.test/", "https://a.test/feed?token=s3cr3tvalue"):
        assert_problem(await post("/v1/advisories/publications", json={"uri": uri}), 422, "advisory.uri")
    assert_problem(await post("/v1/advisories/settings", json={"pack": "name: [\0"}), 422, "advisory.pack")


async def test_exposures_are_paged_by_priority(pipeline: Pipeline, caller: Caller) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await pipeline.add_all({"a.json": osv(severity="critical"), "b.json": osv("DB-2", "low", aliases=[])})

    first = (await caller.http.get("/v1/findings", params={"limit": 1})).json()
    second = (await caller.http.get("/v1/findings", params={"after": first["next"]})).json()

    assert [each["severity"] for each in first["items"] + second["items"]] == ["critical", "low"]


@pytest.mark.slow
async def test_mcp_tools_see_only_their_workspace(
    pipeline: Pipeline, caller: Caller, api: ApiHarness
) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await pipeline.add("a.json", osv())

    async with api.caller("theirs") as other_tenant:
        for tool, arguments in (("list_findings", {"kind": "exposure"}), ("search_advisories", {"q": CVE})):
            call = {
                "jsonrpc": "2.0",
                "id": 1,
                "method": "tools/call",
                "params": {"name": tool, "arguments": arguments},
            }
            ours, theirs = [
                (await each.http.post(names.MCP_PATH, json=call)).json()["result"]
                for each in (caller, other_tenant)
            ]

            assert "1.25.0" in str(ours["structuredContent"])
            assert not any(theirs["structuredContent"].values())


async def test_reports_and_findings_include_advisories(pipeline: Pipeline, caller: Caller) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    patched = await pipeline.add_service("b.test", "nginx/1.26.0")
    await pipeline.add("a.json", osv(summary="<b>Smuggling</b>"))
    finding_id = await pipeline.pool.fetchval(
        """INSERT INTO vulnerabilities (workspace_id, asset_id, service_id, check_id, name, severity, cve,
                                        fingerprint, first_seen, last_seen)
           SELECT workspace_id, asset_id, id, 'c', 'c', 'low', $1, sha256(''), now(), now()
           FROM asset_services WHERE server = 'nginx/1.24.0' RETURNING id""",
        [CVE],
    )
    await pipeline.pool.execute(LOCATE_FINDINGS)

    finding = (await caller.http.get(f"/v1/findings/{finding_id}")).json()
    await pipeline.rescan()
    report = (await caller.http.get("/v1/report?format=json")).json()
    (exposure,) = [each for each in report["findings"] if each["verdict"]]
    service = (await caller.http.get(f"/v1/services/{exposure['service_id']}")).json()
    page = (await caller.http.get("/v1/report?format=html")).text

    assert (finding["severity"], finding["advisories"][0]["severity"]) == ("low", "high")
    assert (exposure["host"], exposure["citations"][0]["publisher"], exposure["verdict"]) == (
        "a.test",
        "DB",
        "confirmed",
    )
    assert service["advisory_coverage"][0] == "nginx 1.24.0: matched against 1 advisory"
    assert "nginx 1.26.0: matched against 1 advisory (b.test:80)" in page
    assert "runlane advisory sync" in page
    assert all(text in page for text in ("Fixed in 1.25.0", "&lt;b&gt;Smuggling", "a.test:80"))
    assert CVE not in (await caller.http.get(f"/v1/report?format=html&target={patched}")).text
