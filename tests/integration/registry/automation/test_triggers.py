"""Event-triggered runs: debouncing, filters and the hop limit."""

from collections.abc import AsyncIterator
from uuid import UUID, uuid4

import pytest
import pytest_asyncio
import structlog.testing
from temporalio.testing import ActivityEnvironment

from activities.results import EndedBatch, FinalizeInput, ResultActivities
from lanes.tasks.triggers import start_triggered
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.bus.checkpoints import get_bus_status
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.inventory import VulnerabilityDetected
from runlane.clients.storage import Storage
from runlane.db.connection import Pool
from runlane.inventory import trigger_queue
from runlane.inventory.trigger_queue import MAX_HOPS, Discoverer
from runlane.registry.definitions.model import parse_definition
from runlane.registry.definitions.service import save_definition
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.registry.triggers import STEP, end_runs, list_run_hops, relay, save
from tests.support.scanner.scan_host import FakeResult, enroll

pytestmark = pytest.mark.integration


@pytest_asyncio.fixture
async def caller(api: ApiHarness) -> AsyncIterator[Caller]:
    async with api.caller("ours") as own:
        yield own


async def test_new_targets_start_one_run_per_matching_definition(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    first, second = (
        await save(caller, "first", on="target.created"),
        await save(caller, "second", on=["target.created"]),
    )
    await save(caller, "other")
    gone = await save(caller, "gone", on="target.created")
    async with api.caller("theirs") as other:
        await save(other, "foreign", on="target.created")
    targets = {await api.add_target(caller, f"t{number}.lab.test") for number in range(3)}
    await caller.http.delete(f"/v1/definitions/{gone}")

    await relay(api, settings)
    await relay(api, settings)

    rows = await api.pool.fetch("SELECT * FROM job_histories")
    assert {row["definition_id"] for row in rows} == {UUID(first), UUID(second)}
    assert {row["workspace_id"] for row in rows} == {caller.workspace_id}
    assert len(rows) == 2
    for row in rows:
        assert (row["trigger"], row["created_by"], row["hops"]) == ("event", "event target.created", 1)
        shown = (await caller.http.get(f"/v1/runs/{row['id']}")).json()
        assert set(shown["targets"]) == targets


async def test_import_starts_one_run_on_the_new_targets(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    await api.add_target(caller, "known.lab.test")
    await save(caller, "scan", on="target.created")
    text = "value\nknown.lab.test\n" + "".join(f"t{number}.lab.test\n" for number in range(50))
    imported = await caller.http.post("/v1/targets/import", json={"text": text, "format": "csv"})

    await relay(api, settings)

    assert imported.json()["added"] == 50, imported.text
    assert await api.pool.fetchval("SELECT count(*) FROM job_histories") == 1
    assert await api.pool.fetchval("SELECT count(*) FROM run_targets") == 50


async def test_later_event_starts_another_run(api: ApiHarness, caller: Caller, settings: Settings) -> None:
    await save(caller, "scan", on="target.created")
    await api.add_target(caller, "a.lab.test")
    await relay(api, settings)
    await api.add_target(caller, "b.lab.test")

    await relay(api, settings)

    assert await api.pool.fetchval("SELECT count(*) FROM job_histories") == 2


async def test_removing_triggers_discards_queued_events(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    await save(caller, "watch", on=["target.created"])
    await api.add_target(caller, "before.test")
    await save(caller, "watch")
    await save(caller, "watch", on=["target.created"])
    await api.add_target(caller, "after.test")

    await relay(api, settings)
    await relay(api, settings)

    rows = await api.pool.fetch("SELECT t.value FROM run_targets r JOIN targets t ON t.id = r.target_id")
    assert [row["value"] for row in rows] == ["after.test"]


async def test_triggered_run_waits_at_the_open_run_limit(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    await save(caller, "scan", on="target.created")
    run = await api.start_run(caller, await api.add_target(caller))
    await api.pool.execute("UPDATE workspaces SET max_open_runs = 1")

    await relay(api, settings)
    waiting = await api.pool.fetch(
        "SELECT attempts, error FROM commands WHERE kind = 'trigger' AND done_at IS NULL"
    )
    await caller.http.post(f"/v1/runs/{run}/cancel")
    await relay(api, settings)

    assert [(row["attempts"], bool(row["error"])) for row in waiting] == [(1, True)]
    assert await api.pool.fetchval("SELECT count(*) FROM job_histories WHERE trigger = 'event'") == 1


async def test_event_beyond_the_hop_limit_emits_trigger_stopped(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    await save(caller, "scan", on="target.created")
    target = UUID(await api.add_target(caller))

    async with api.pool.acquire() as conn:
        for hops in range(MAX_HOPS + 2):
            await trigger_queue.queue_target_triggers(
                conn, caller.workspace_id, "target.created", [target], hops=hops
            )
    await relay(api, settings)

    assert sorted(await list_run_hops(api)) == [1, 2, 3]
    stopped = await api.pool.fetch("SELECT data FROM outbox WHERE type = 'workflow.trigger.stopped'")
    assert [(row["data"]["name"], row["data"]["reason"], row["data"]["targets"]) for row in stopped] == [
        ("scan", "hop_limit", 1)
    ]
    assert await api.pool.fetchval("SELECT count(*) FROM pending_triggers") == 0


async def test_self_triggering_definition_stops_at_the_hop_limit(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    await save(caller, "again", on=[{"types": ["workflow.run.completed"], "definitions": "again"}])
    await save(caller, "other", on=[{"types": ["workflow.run.completed"], "definitions": ["unknown"]}])
    body = {"definition": "again", "scope": {"targets": [await api.add_target(caller)]}}
    await caller.http.post("/v1/runs", json=body)

    while await end_runs(api):
        await relay(api, settings)

    assert sorted(await list_run_hops(api)) == [0, 1, 2, 3]
    stopped = await api.pool.fetchval("SELECT data FROM outbox WHERE type = 'workflow.trigger.stopped'")
    assert (stopped["name"], stopped["cause"], stopped["reason"]) == (
        "again", "workflow.run.completed", "hop_limit",
    )  # fmt: skip


async def test_finding_triggers_only_definitions_with_matching_filters(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    event = "vulnerability.detected"
    matching = {
        "plain": event,
        "grave": {"types": [event], "min_severity": "high"},
        "tool": {"types": [event], "tools": ["webcheck", "nuclei"]},
        "tag": {"types": [event], "scope": {"tags": ["shop"]}, "min_severity": "high"},
    }
    others = {
        "gravest": {"types": [event], "min_severity": "critical"},
        "scanner": {"types": [event], "tools": ["nuclei"]},
        "untagged": {"types": [event], "scope": {"tags": ["lab"]}},
        "asset": "asset.discovered",
    }
    await caller.http.post("/v1/targets/import", json={"format": "csv", "text": "other.test,lab"})
    target = await api.add_target(caller)
    await api.pool.execute("UPDATE targets SET tags = '{shop}' WHERE id = $1", target)
    for name, on in (matching | others).items():
        await save(caller, name, on=[on])
    run_id = UUID(await api.start_run(caller, target))
    asset_id = await api.pool.fetchval("SELECT id FROM assets")
    await api.pool.execute("DELETE FROM pending_triggers")

    discoverer = Discoverer(caller.workspace_id, run_id, "webcheck")
    async with api.pool.acquire() as conn, conn.transaction():
        await trigger_queue.queue_discovery_triggers(conn, discoverer, [_finding(caller, asset_id)])
    await relay(api, settings)

    rows = await api.pool.fetch("SELECT name, hops FROM job_histories WHERE trigger = 'event'")
    assert {row["name"] for row in rows} == matching.keys()
    assert {row["hops"] for row in rows} == {1}
    causes = await api.pool.fetch("SELECT DISTINCT created_by FROM job_histories WHERE trigger = 'event'")
    assert [row["created_by"] for row in causes] == [f"event {event}"]
    selected = "SELECT is_partial FROM run_targets WHERE run_id <> $1"
    assert [row[0] for row in await api.pool.fetch(selected, run_id)] == [True] * len(matching)


async def test_merge_queues_triggers_with_its_run_and_tool(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape("dnsprobe"))
    on = {"ours": ["dnsprobe"], "theirs": ["subfinder"]}
    for name, tools in on.items():
        entry = {"types": ["asset.discovered"], "tools": tools}
        definition = parse_definition({"name": name, "on": [entry], "jobs": STEP})
        async with pool.acquire() as conn, conn.transaction():
            await save_definition(conn, workspace_id, definition, AuditContext(may_read_events=True))
    host = await enroll(pool, workspace_id)
    (job,) = (await host.claim(run.dispatches[0], "key", 1)).jobs
    found = FakeResult(records=[{"name": "app.a.test"}, {"name": "www.a.test"}])
    await host.stage(await host.delivery(run.dispatches[0], [(job, found)]))

    results = ResultActivities(pool, Storage(settings.storage))
    batches = FinalizeInput([EndedBatch(str(run.dispatches[0]))])
    await ActivityEnvironment().run(results.finalize_batches, batches)

    rows = await pool.fetch(
        """SELECT d.name, g.event, g.hops, g.run_id, t.value, g.host FROM pending_triggers g
           JOIN workflow_definitions d ON d.id = g.definition_id JOIN targets t ON t.id = g.target_id
           ORDER BY g.host"""
    )
    cause = ("ours", "asset.discovered", 1, run.run_id, "a.test")
    assert [tuple(row) for row in rows] == [(*cause, "app.a.test"), (*cause, "www.a.test")]


async def test_permanently_rejected_trigger_is_reported_and_discarded(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    await save(caller, "scan", on="target.created")
    await api.add_target(caller)
    await api.pool.execute("UPDATE workflow_definitions SET body = jsonb_set(body, '{jobs}', '{}')")

    await relay(api, settings)

    stopped = await api.pool.fetchval("SELECT data FROM outbox WHERE type = 'workflow.trigger.stopped'")
    assert (stopped["cause"], stopped["reason"]) == ("target.created", "definition.invalid")
    assert await api.pool.fetchval("SELECT count(*) FROM pending_triggers") == 0


async def test_crashing_trigger_is_parked_without_blocking_others(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    poisonous = await save(caller, "poisonous", on="target.created")
    await save(caller, "good", on="target.created")
    await api.add_target(caller)
    await start_triggered(api.pool)
    await api.pool.execute(
        "UPDATE commands SET payload = payload || '{\"hops\": \"none\"}' WHERE payload ->> 'definition' = $1",
        poisonous,
    )

    with structlog.testing.capture_logs() as lines:
        for _ in range(3):
            await relay(api, settings)

    assert await api.pool.fetchval("SELECT array_agg(name) FROM job_histories") == ["good"]
    assert [line["kind"] for line in lines if line["event"] == "command_parked"] == ["trigger"] * 3
    (parked,) = await api.pool.fetch("SELECT attempts, error FROM commands WHERE parked_at IS NOT NULL")
    assert parked["attempts"] == 3
    assert parked["error"].startswith("ValueError")
    async with api.pool.acquire() as conn:
        assert (await get_bus_status(conn)).commands_parked == 1


def _finding(caller: Caller, asset_id: UUID) -> Envelope:
    payload = VulnerabilityDetected(
        vulnerability_id=uuid4(), asset_id=asset_id, check_id="x", severity="high", url=None
    )
    return envelope(
        EVENT_CATALOG.vulnerability.detected,
        payload,
        workspace_id=caller.workspace_id,
        subject="vulnerability/x",
    )


async def test_definitions_are_private_to_their_workspace(api: ApiHarness, caller: Caller) -> None:
    definition = await save(caller, "scan")

    async with api.caller("theirs") as other:
        listed = (await other.http.get("/v1/definitions")).json()["items"]
        deleted = await other.http.delete(f"/v1/definitions/{definition}")

    assert listed == []
    assert_problem(deleted, 404, "definition.not_found")
    assert len((await caller.http.get("/v1/definitions")).json()["items"]) == 1


async def test_saving_adds_a_version_only_if_the_definition_is_valid(
    caller: Caller,
) -> None:
    await save(caller, "scan")
    await save(caller, "scan", on="target.created")

    (listed,) = (await caller.http.get("/v1/definitions")).json()["items"]
    bad = {"definition": {"name": "bad", "on": "target.abolished", "jobs": {"a": {"run": "nothing"}}}}
    rejected = assert_problem(await caller.http.put("/v1/definitions", json=bad), 422, "definition.invalid")
    builtin = {"definition": {"name": "domain_discovery", "jobs": STEP}}

    assert (listed["version"], listed["body"]["on"]) == (2, ["target.created"])
    assert rejected["fields"].keys() == {"on.0.types", "jobs.a.run"}  # type: ignore[attr-defined]
    assert_problem(await caller.http.put("/v1/definitions", json=builtin), 409, "definition.builtin")
