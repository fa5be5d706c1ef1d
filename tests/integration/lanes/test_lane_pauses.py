"""Pausing and resuming a lane, and the isolation of lanes from each other."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import UUID

import httpx2
import pytest
from redis.asyncio import Redis

from lanes.sinks.audit import AuditSink
from lanes.sinks.projection import ProjectionSink
from runlane.bridge.bus.dead_letters import DeadLetterStatus
from runlane.bridge.events import EVENT_POLICY, BusEvent
from runlane.db.connection import Connection, Pool
from runlane.settings import Settings
from runlane.workspaces.api_keys import NewKey, Permission, check_pepper, create_key
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.bus.event_bus import (
    are_published,
    audited,
    cancelled,
    checkpoint,
    entries,
    lane,
    produce,
    quick_lanes,
    relay,
    running,
)
from tests.support.cli import Terminal
from tests.support.factories import INSERT_DEAD_LETTERS
from tests.support.health import run_check
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_lanes(monkeypatch):
        yield


@asynccontextmanager
async def operator(api: ApiHarness) -> AsyncIterator[tuple[httpx2.AsyncClient, str]]:
    pepper = check_pepper(api.settings.key_pepper.get_secret_value())
    async with api.pool.acquire() as conn, conn.transaction():
        key = await create_key(conn, NewKey("ops", None, [Permission.PLATFORM_ADMIN]), pepper)
    async with api.client(key.plaintext) as http:
        yield http, key.plaintext


async def projection_checkpoint(pool: Pool) -> int:
    return await pool.fetchval("SELECT last_seq FROM lane_checkpoints WHERE lane = 'projection'") or 0


async def last_seq(pool: Pool) -> int:
    found: int = await pool.fetchval("SELECT last_seq FROM bus_state")
    return found


async def test_paused_lane_catches_up_in_order_after_resuming(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    path = "/v1/platform/lanes/audit"
    async with (
        operator(api) as (ops, _),
        running(relay(settings)),
        running(lane(settings)) as driver,
        running(lane(settings, ProjectionSink())),
    ):
        await produce(pool, [cancelled(caller.workspace_id) for _ in range(3)])
        await until(lambda: _is_at(pool, 3))
        paused = [await ops.post(f"{path}/pause", json={"reason": "maintenance"}) for _ in range(2)]
        stopped_at = await checkpoint(pool)
        await produce(pool, [cancelled(caller.workspace_id) for _ in range(20)])
        await driver.restart()
        await until(lambda: _projection_has_all(pool))
        shown = {item["lane"]: item for item in (await ops.get("/v1/platform/lanes")).json()["lanes"]}
        found = await run_check(settings, "lanes")
        metrics = (await ops.get("/v1/platform/metrics")).text
        while_paused = await checkpoint(pool)
        resumed = [await ops.post(f"{path}/resume") for _ in range(2)]
        await until(lambda: _audit_has_all(pool))

    assert [response.json()["changed"] for response in (*paused, *resumed)] == [True, False, True, False]
    assert while_paused == stopped_at
    assert (shown["audit"]["health"], shown["projection"]["health"]) == ("paused", "ok")
    assert (shown["audit"]["paused_by"], shown["audit"]["pause_reason"]) == ("ops", "maintenance")
    assert found.detail.startswith("The audit lane is paused.")
    assert 'bridge_lane_paused{lane="audit"} 1.0' in metrics
    rows = await audited(pool)
    assert (len(set(rows)), rows) == (len(rows), sorted(rows))
    actions = await pool.fetch(
        """SELECT workspace_id, data FROM audit_events
           WHERE type = 'operator.acted' AND data ->> 'action' LIKE 'lane.%' ORDER BY audit_id"""
    )
    assert [(row["data"]["action"], row["data"]["value"], row["data"]["reason"]) for row in actions] == [
        ("lane.pause", "audit", "maintenance"),
        ("lane.resume", "audit", None),
    ]
    assert {row["workspace_id"] for row in actions} == {caller.workspace_id}


async def _is_at(pool: Pool, sequence: int) -> bool:
    return await checkpoint(pool) >= sequence


async def _projection_has_all(pool: Pool) -> bool:
    return await projection_checkpoint(pool) == await last_seq(pool) > 20


async def _audit_has_all(pool: Pool) -> bool:
    return await checkpoint(pool) == await last_seq(pool)


@pytest.mark.slow
async def test_paused_lane_does_not_stop_the_bus_when_the_stream_is_full(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    """Waiting for it would block every other lane. It reads the trimmed events from the outbox instead."""
    path = "/v1/platform/lanes/audit"
    async with (
        operator(api) as (ops, _),
        running(relay(settings, cap=100)),
        running(lane(settings)),
        running(lane(settings, ProjectionSink())),
    ):
        await produce(pool, [cancelled(caller.workspace_id)])
        await until(lambda: _is_at(pool, 1))
        await ops.post(f"{path}/pause")
        stopped_at = await checkpoint(pool)
        await produce(pool, [cancelled(caller.workspace_id) for _ in range(500)])
        await until(lambda: are_published(pool))
        while_paused = await checkpoint(pool)
        await ops.post(f"{path}/resume")
        await until(lambda: _is_drained(pool))

    assert while_paused == stopped_at
    assert await audited(pool) == await _to_be_audited(pool)
    assert await pool.fetchval("SELECT lost FROM lane_checkpoints WHERE lane = 'audit'") == 0


async def _is_drained(pool: Pool) -> bool:
    return await are_published(pool) and await _audit_has_all(pool)


async def _to_be_audited(pool: Pool) -> list[int]:
    types = [name for name, policy in EVENT_POLICY.items() if policy.persist]
    rows = await pool.fetch("SELECT bus_seq FROM outbox WHERE type = ANY ($1) ORDER BY bus_seq", types)
    return [row["bus_seq"] for row in rows]


class RecordingSink(AuditSink):
    """An audit sink that records the event types that it receives."""

    def __init__(self) -> None:
        self.types: list[str] = []

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        self.types += [event.envelope.type for event in events]
        await super().handle(conn, events)


async def test_redrive_waits_while_the_lane_is_paused(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    sink = RecordingSink()
    async with operator(api) as (ops, _), running(relay(settings)), running(lane(settings, sink)):
        await produce(pool, [cancelled(caller.workspace_id)])
        await until(lambda: _is_at(pool, 1))
        await ops.post("/v1/platform/lanes/audit/pause")
        await pool.execute(INSERT_DEAD_LETTERS, caller.workspace_id, "audit", "job.cancelled", 1)
        await caller.http.post("/v1/dead-letters/redrive", json={"lane": "audit"})
        handled = len(sink.types)
        await asyncio.wait_for(_wait_for_polls(pool), 60)
        assert await pool.fetchval("SELECT status FROM dead_letters") == DeadLetterStatus.REDRIVE_REQUESTED
        assert len(sink.types) == handled
        await ops.post("/v1/platform/lanes/audit/resume")
        await until(lambda: _is_redrive_finished(pool))


async def _wait_for_polls(pool: Pool) -> None:
    """Wait until the paused lane has queried the database three more times."""
    for _ in range(3):
        before = await pool.fetchval("SELECT clock_timestamp()")
        await until(lambda before=before: _has_polled(pool, before))  # type: ignore[misc]


async def _has_polled(pool: Pool, since: object) -> bool:
    query = "SELECT max(query_start) > $1 FROM pg_stat_activity WHERE application_name ^@ 'runlane-audit '"
    return bool(await pool.fetchval(query, since))


async def _is_redrive_finished(pool: Pool) -> bool:
    return bool(await pool.fetchval("SELECT status FROM dead_letters") != DeadLetterStatus.REDRIVE_REQUESTED)


async def test_pause_requires_a_known_lane_and_a_platform_key(api: ApiHarness, caller: Caller) -> None:
    async with operator(api) as (ops, _):
        for verb in ("pause", "resume"):
            assert_problem(await ops.post(f"/v1/platform/lanes/mail/{verb}"), 404, "lane.not_found")
            refused = await caller.http.post(f"/v1/platform/lanes/audit/{verb}")
            assert_problem(refused, 403, "key.permission")


async def test_cli_pauses_lanes_and_purges_unroutable_entries(
    api: ApiHarness, caller: Caller, pool: Pool, redis: Redis, settings: Settings, tmp_path: Path
) -> None:
    await redis.xadd("oasm:events", {"type": "job.abolished", "authorization": "Bearer x"})
    async with running(lane(settings)), operator(api) as (_, key), served(api.app) as url:
        await until(lambda: pool.fetchval("SELECT 1 FROM dead_letters WHERE workspace_id IS NULL"))
        entry_id: UUID = await pool.fetchval("SELECT id FROM dead_letters")
        terminal = Terminal(url, key, tmp_path, api.settings)
        none = await terminal.api("POST platform/dead-letters/purge")
        by_tenant = await caller.http.post("/v1/dead-letters/purge", json={"ids": [str(entry_id)]})
        purged = await terminal.api(f"POST platform/dead-letters/purge -F 'ids=[\"{entry_id}\"]'")
        listed = await terminal.api("GET platform/dead-letters")
        await until(lambda: _is_gone(pool, redis))
        paused = await terminal.api("POST platform/lanes/audit/pause -f reason='a move'")
        status = await terminal.run("event", "lanes", "--platform")
        again = await terminal.api("POST platform/lanes/audit/pause")
        resumed = await terminal.api("POST platform/lanes/audit/resume")

    assert none.code != 0
    assert by_tenant.json() == {"count": 0}
    assert (purged.json, listed.json) == ({"count": 1}, {"items": []})
    assert (paused.json["changed"], again.json["changed"]) == (True, False)
    assert "a move" in status.out + status.err
    assert resumed.json == {"lane": "audit", "changed": True}


async def _is_gone(pool: Pool, redis: Redis) -> bool:
    left = await pool.fetchval("SELECT count(*) FROM dead_letters")
    return left == 0 and await entries(redis, "oasm:events:dlq:_unroutable") == []


class BlockingSink(ProjectionSink):
    """A projection sink that blocks until it is released."""

    def __init__(self) -> None:
        self.began, self.may_end = asyncio.Event(), asyncio.Event()

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        self.began.set()
        await self.may_end.wait()
        await super().handle(conn, events)


async def test_blocked_sink_does_not_block_other_lanes(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    sink = BlockingSink()
    async with running(relay(settings)), running(lane(settings)), running(lane(settings, sink)):
        await produce(pool, [cancelled(workspace_id)])
        await asyncio.wait_for(sink.began.wait(), 60)
        await produce(pool, [cancelled(workspace_id) for _ in range(300)])
        await until(lambda: _is_at(pool, 301))
        behind = await projection_checkpoint(pool)
        sink.may_end.set()
        await until(lambda: _projection_has_all(pool))

    assert behind == 0
    assert await audited(pool) == list(range(1, 302))
