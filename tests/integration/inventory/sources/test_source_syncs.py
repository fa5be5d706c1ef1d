"""What a sync adds, marks and reports, whatever the kind of source."""

import asyncio
from pathlib import Path
from uuid import uuid4

import pytest

from lanes.sinks.projects import ProjectsSink
from runlane.bridge.events import BusEvent
from runlane.db.connection import Pool
from runlane.maintenance.model import SweepPart
from runlane.processes.built_in_tasks import build_functions
from runlane.scanning.tools import Category
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.bus.receivers import Reply, receiver
from tests.support.cli import Terminal
from tests.support.console.client import signed_in, text_of
from tests.support.console.seed import run_lanes
from tests.support.registry.merge_harness import MergeHarness, at
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.sources import SourceHarness
from tests.support.waiting import until
from tests.support.work.work_runner_harness import drain_queue

pytestmark = pytest.mark.integration

ZONE = """$ORIGIN corp.test.
@ SOA ns admin 1 60 60 60 60
www A 93.184.216.34
old CNAME removed
shop CNAME shops.vendor.test.
*.apps A 93.184.216.35
"""


async def test_hosts_outside_targets_are_reported_until_a_target_contains_them(
    sources: SourceHarness,
) -> None:
    await sources.api.add_target(sources.caller, "corp.test")

    source = await sources.upload(
        "list", "WWW.corp.test. # shop\nother.test\n\n93.184.216.34\nnotcorp.test\n"
    )

    assert (source["status"], source["hosts"], source["outside"]) == ("synced", 4, 3)
    assert await sources.list_hosts() == ["www.corp.test"]
    assert await sources.list_names(source, mark="outside") == ["93.184.216.34", "notcorp.test", "other.test"]
    await sources.api.add_target(sources.caller, "other.test")
    assert (await sources.sync(source))["outside"] == 2
    assert await sources.list_hosts() == ["other.test", "www.corp.test"]


async def test_created_targets_omit_contained_forbidden_and_deleted_ones(sources: SourceHarness) -> None:
    await sources.api.add_target(sources.caller, "corp.test")
    listed = (
        "www.corp.test\na.test\nwww.a.test\nb.test\n93.184.216.34\n169.254.169.254\n10.0.0.1\nlocalhost\n"
    )

    source = await sources.upload("list", listed, create_targets=True)

    assert await sources.list_values("/v1/targets", tag="source:dns") == ["93.184.216.34", "a.test", "b.test"]
    assert await sources.list_names(source, mark="outside") == ["10.0.0.1", "169.254.169.254", "localhost"]
    (target_id,) = await sources.list_values("/v1/targets", "id", value="b.test")
    assert (await sources.caller.http.delete(f"/v1/targets/{target_id}")).is_success
    assert (await sources.sync(source))["outside"] == 4


async def test_removing_a_record_or_a_source_keeps_the_hosts(sources: SourceHarness, pool: Pool) -> None:
    await sources.upload("list", "a.test\nb.test", create_targets=True)

    source = await sources.upload("list", "a.test")

    assert await sources.list_names(source) == ["a.test"]
    assert (await sources.caller.http.delete(f"/v1/sources/{source['id']}")).is_success
    assert await sources.list_hosts() == ["a.test", "b.test"]
    assert not await pool.fetch("SELECT FROM asset_origins WHERE kind = 'source' AND withdrawn_at IS NULL")


async def test_partial_sync_adds_records_and_removes_none(sources: SourceHarness, pool: Pool) -> None:
    await sources.upload("zone_file", ZONE, create_targets=True)

    source = await sources.upload("zone_file", ZONE.replace("www A", "www URL") + "new CNAME www\n")

    assert source["status"] == "failed"
    assert "Line 3 " in str(source["error"])
    assert {"new.corp.test", "www.corp.test"} <= set(await sources.list_names(source))
    assert "new.corp.test" in await sources.list_hosts()
    assert await sources.list_names(source, mark="dangling") == ["old.corp.test"]
    assert not await pool.fetch("SELECT FROM asset_origins WHERE withdrawn_at IS NOT NULL")
    assert await pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'integration.sync.failed'") == 1


async def test_marks_need_evidence(sources: SourceHarness, pool: Pool) -> None:
    live = ["shadow.corp.test", "x.apps.corp.test", "www.other.test", "93.184.216.34", "93.184.216.36"]
    live.append("www.delegated.corp.test")
    for target in ("corp.test", "other.test", "93.184.216.32/29"):
        await sources.api.add_target(sources.caller, target)
    seeded = await sources.upload("list", "\n".join([*live, "idle.corp.test", "93.184.216.37"]), "seed")
    await sources.caller.http.delete(f"/v1/sources/{seeded['id']}")
    await pool.execute(
        """INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
           SELECT workspace_id, id, 22, 'tcp', now(), now() FROM assets WHERE value = ANY($1)""",
        live,
    )
    assert await sources.list_hosts(mark="unlisted") == []

    source = await sources.upload("zone_file", f"{ZONE}delegated NS ns.other.test.\n")

    assert await sources.list_hosts(mark="unlisted") == ["93.184.216.36", "shadow.corp.test"]
    assert await sources.list_values("/v1/hosts", "marks", host="old.corp.test") == [["dangling"]]
    assert await sources.list_names(source, mark="dangling") == ["old.corp.test"]
    async with sources.api.caller("theirs") as other:
        assert await SourceHarness(sources.api, other).list_values("/v1/sources", "name") == []
    approved = await sources.upload("list", "shadow.corp.test\n93.184.216.36", "approved")
    assert await sources.list_hosts(mark="unlisted") == []
    await sources.caller.http.delete(f"/v1/sources/{approved['id']}")
    assert await sources.list_hosts(mark="unlisted") == ["93.184.216.36", "shadow.corp.test"]


async def test_marks_follow_scans(sources: SourceHarness, pool: Pool) -> None:
    merges = MergeHarness(pool, sources.caller.workspace_id, uuid4(), uuid4(), uuid4())
    merges.run_id, merges.target_id = await merges.add_run(), await merges.add_target("domain", "corp.test")
    merges.asset_id = await merges.add_asset("shop.corp.test")
    source = await sources.upload("zone_file", ZONE)
    scans: dict[Category, dict[str, object]] = {
        Category.SUBDOMAINS: {"name": "shadow.corp.test", "records": {"A": ["93.184.216.40"]}},
        Category.VULNERABILITIES: {
            "host": "shop.corp.test",
            "check": "stale-cname",
            "name": "n",
            "severity": "low",
        },
    }

    for category, record in scans.items():
        merged = await merges.merge(category, merges.job(category, record))
        async with pool.acquire() as conn, conn.transaction():
            await ProjectsSink().handle(conn, [BusEvent(event, 1, at(0)) for event in merged.envelopes])

    assert await sources.list_hosts(mark="unlisted") == ["shadow.corp.test"]
    assert await sources.list_hosts(mark="dangling") == ["old.corp.test", "shop.corp.test"]
    assert await sources.list_names(source, mark="dangling") == ["old.corp.test", "shop.corp.test"]


async def test_sweep_syncs_due_sources_and_reports_each_failure_once(
    sources: SourceHarness, sweeps: SweepHarness, pool: Pool
) -> None:
    replies = [Reply(body=b"a.test"), Reply(body=b"# nothing"), Reply(body=b"a.test\nb.test")]
    events = "SELECT type, data ->> 'error' FROM outbox WHERE type LIKE 'integration.sync.%' ORDER BY 1"
    async with receiver(lambda _: replies.pop(0)) as server:
        source = await sources.save("list", url=f"http://127.0.0.1:{server.port}/hosts")
        assert (await sweeps.sweep(SweepPart.SOURCES)).changed == 0
        await sources.assert_fails(source, "lists nothing")
        for _ in range(2):
            await sweeps.sweep(SweepPart.SOURCES)
        assert await sources.list_values("/v1/sources", "status") == ["failed"]
        await pool.execute("UPDATE sources SET requested_at = now() - interval '6 hours'")
        await sweeps.sweep(SweepPart.SOURCES)
        await sources.drain()

    assert await sources.list_names(source) == ["a.test", "b.test"]
    assert await sources.list_values("/v1/sources", "error") == [None]
    assert [tuple(row) for row in await pool.fetch(events)] == [
        *[("integration.sync.completed", None)] * 2,
        ("integration.sync.failed", "The file lists nothing. If that is intended, delete the source."),
    ]
    await run_lanes(sources.api)
    assert "Sync with dns failed" in (await sources.caller.http.get("/v1/notifications")).text


async def test_superseded_or_cancelled_sync_stores_nothing(sources: SourceHarness, caller: Caller) -> None:
    async def upload(text: bytes) -> dict[str, str]:
        response = await caller.http.post("/v1/sources/uploads?name=dns&kind=list", content=text)
        return dict(response.json())

    await upload(b"a.test")
    (superseded,) = await sources.claim()
    source = await upload(b"b.test")
    await sources.run(superseded)
    (cancelled,) = await sources.claim()
    assert (await caller.http.post(f"/v1/work-items/{cancelled.id}/cancel")).is_success
    await sources.run(cancelled)

    assert await sources.list_names(source) == []
    assert await sources.list_values("/v1/sources", "error") == ["The sync was cancelled."]


async def test_invalid_settings_name_their_fields(sources: SourceHarness, caller: Caller) -> None:
    cases: list[tuple[dict[str, object], set[str]]] = [
        ({"kind": "powerdns"}, {"url", "secret"}),
        ({"kind": "cloudflare", "secret": "hunter2-token"}, {"secret"}),
        ({"kind": "list"}, {"url"}),
        ({"kind": "list", "url": "https://169.254.169.254/"}, {"url"}),
        (
            {"kind": "certificate_transparency", "zones": ["a&b"], "create_targets": True},
            {"zones", "create_targets"},
        ),
    ]
    for settings, fields in cases:
        response = await caller.http.put("/v1/sources", json={"name": "dns", **settings})
        assert assert_problem(response, 422, "source.invalid")["fields"].keys() == fields  # type: ignore[attr-defined]
        assert "hunter2" not in response.text
    await sources.upload("list", "a.test")
    response = await caller.http.post("/v1/sources/uploads?name=dns&kind=zone_file")
    assert_problem(response, 409, "source.duplicate")


async def test_sending_a_secret_needs_its_permission(sources: SourceHarness, api: ApiHarness) -> None:
    await sources.set_secret("a long token")
    body = {"name": "dns", "kind": "powerdns", "secret": "key", "url": "https://example.com"}

    async with api.caller_in(sources.caller.workspace_id, ["targets:write"]) as limited:
        assert (await limited.http.put("/v1/sources", json=body)).status_code == 403


async def test_only_editors_see_a_whole_url(api: ApiHarness, caller: Caller) -> None:
    body = {"name": "git", "kind": "list", "url": "http://127.0.0.1/raw/hosts?private_token=hunter2hunter2"}
    path = f"/v1/sources/{(await caller.http.put('/v1/sources', json=body)).json()['id']}"

    assert (await caller.http.get(path)).json()["url"] == body["url"]
    async with api.caller_in(caller.workspace_id, ["targets:read"]) as viewer:
        for each in (path, "/v1/sources"):
            text = (await viewer.http.get(each)).text
            assert ("http://127.0.0.1/***" in text, "hunter2" in text) == (True, False)


@pytest.mark.slow
@pytest.mark.checks_route_event("POST /v1/sources/uploads")
async def test_commands_and_console_sync_through_a_queue_worker(
    sources: SourceHarness, api: ApiHarness, terminal: Terminal, tmp_path: Path
) -> None:
    async def run(command: str, code: int = 0) -> str:
        running = asyncio.ensure_future(terminal.run("target", "source", *command.split()))
        if command.startswith("set"):
            await until(
                lambda: api.pool.fetchval("SELECT count(*) FROM work_items WHERE status = 'runnable'")
            )
            await drain_queue(api.pool, build_functions(api.settings))
        result = await running
        assert result.code == code, result
        return result.out + result.err

    (tmp_path / "good").write_text(ZONE)
    (tmp_path / "bad").write_text(ZONE + "db A 1.2.3\n")

    assert "3 of them are in no target" in await run("set dns --kind zone_file --file good")
    assert "Line 7 of the zone file is invalid: 'db A 1.2.3'" in await run(
        "set dns --kind zone_file --file bad", 7
    )
    assert "In the zone, removed.corp.test leads to no address." in await run("records dns --mark dangling")
    assert {"zone_file", "failed"} <= set((await run("list")).split())
    assert await api.pool.fetchval("SELECT count(*) FROM outbox WHERE data ->> 'action' = 'source.save'") == 2
    async with signed_in(api, sources.caller.workspace_id) as console:
        values = {"name": "dns", "kind": "zone_file", "create_targets": "true"}
        page = await console.submit("/sources/upload", values, file=("db.corp", ZONE.encode()))
        assert "Dangling In the zone, removed.corp.test leads" in text_of(page)
    await sources.drain()
    assert "old.corp.test" in (await terminal.run("host", "list", "--mark", "dangling")).out
    assert "Deleted source dns." in await run("delete dns")
