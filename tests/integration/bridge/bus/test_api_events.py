"""The API and CLI for events, dead letters and lanes."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import UUID, uuid4

import asyncpg
import httpx2
import pytest
from redis.asyncio import Redis

from lanes.metrics import collect_bus_metrics
from lanes.runner import run_lanes
from runlane.bridge.bus import outbox
from runlane.bridge.bus import queries as bus_queries
from runlane.db.connection import Pool
from runlane.db.query import to_sql
from runlane.settings import Settings
from runlane.telemetry.metrics import render_metrics
from runlane.workspaces.api_keys import NewKey, Permission, check_pepper, create_key
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.bus.event_bus import cancelled, created, produce
from tests.support.cli import Terminal
from tests.support.factories import INSERT_DEAD_LETTERS
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@asynccontextmanager
async def platform(api: ApiHarness) -> AsyncIterator[httpx2.AsyncClient]:
    pepper = check_pepper(api.settings.key_pepper.get_secret_value())
    async with api.pool.acquire() as conn, conn.transaction():
        key = await create_key(conn, NewKey("ops", None, [Permission.PLATFORM_ADMIN]), pepper)
    async with api.client(key.plaintext) as http:
        yield http


async def publish(pool: Pool) -> int:
    """Sequence all events as the relay would, and return the highest number."""
    async with pool.acquire() as conn, conn.transaction():
        await outbox.assign_sequences(conn, 10_000)
    newest: int = await pool.fetchval(
        "UPDATE bus_state SET last_seq = (SELECT max(bus_seq) FROM outbox),"
        " published_seq = (SELECT max(bus_seq) FROM outbox) RETURNING last_seq"
    )
    return newest


async def test_dead_letter_operations_are_scoped_to_the_workspace(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await pool.execute(INSERT_DEAD_LETTERS, caller.workspace_id, "audit", "job.failed", 3)
    await pool.execute(INSERT_DEAD_LETTERS, caller.workspace_id, "projection", "job.created", 2)

    page = (await caller.http.get("/v1/dead-letters", params={"limit": 2, "lane": "audit"})).json()
    rest = (await caller.http.get("/v1/dead-letters", params={"lane": "audit", "after": page["next"]})).json()
    shown = await caller.http.get(f"/v1/dead-letters/{page['items'][0]['id']}")
    async with api.caller("theirs") as other:
        assert (await other.http.get("/v1/dead-letters")).json()["items"] == []
        selection = {"ids": [page["items"][0]["id"]]}
        assert (await other.http.post("/v1/dead-letters/redrive", json=selection)).json() == {"count": 0}
        assert (await other.http.post("/v1/dead-letters/purge", json=selection)).json() == {"count": 0}
    body = {"lane": "audit", "reason": "fixed"}
    redrives = [(await caller.http.post("/v1/dead-letters/redrive", json=body)).json() for _ in range(2)]
    purged = await caller.http.post("/v1/dead-letters/purge", json={"type": "job.created"})
    left = (await caller.http.get("/v1/dead-letters")).json()["items"]

    assert [item["sequence"] for item in (*page["items"], *rest["items"])] == [1, 2, 3]
    assert shown.json()["fields"] == {"id": "x"}
    assert redrives == [{"count": 3}, {"count": 0}]
    assert purged.json() == {"count": 2}
    assert {item["status"] for item in left} == {"redrive_requested"}
    assert_problem(await caller.http.post("/v1/dead-letters/purge", json={}), 422, "filter.empty")
    actions = await pool.fetch(
        "SELECT data ->> 'action' AS action FROM outbox WHERE data ? 'action' ORDER BY id"
    )
    assert [row["action"] for row in actions] == ["dead_letters.redrive", "dead_letters.purge"]


async def test_event_filters_are_scoped_to_the_workspace(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    events = [created(caller.workspace_id) for _ in range(3)] + [cancelled(caller.workspace_id)]
    await produce(pool, events)
    await publish(pool)

    def event_ids(response: httpx2.Response) -> list[str]:
        assert response.status_code == 200, response.text
        return [item["event_id"] for item in response.json()["items"]]

    newest_first = [str(event.id) for event in reversed(events)]
    first = await caller.http.get("/v1/events", params={"type": "job.created", "limit": 2})
    rest = await caller.http.get("/v1/events", params={"type": "job.created", "after": first.json()["next"]})
    by_subject = await caller.http.get("/v1/events", params={"subject": events[3].subject})
    late = await caller.http.get("/v1/events", params={"since": "2100-01-01T00:00:00Z"})
    one = await caller.http.get(f"/v1/events/{by_subject.json()['items'][0]['sequence']}")
    async with api.caller("theirs") as other, platform(api) as ops:
        hidden = event_ids(await other.http.get("/v1/events", params={"type": "job.created"}))
        refused = await other.http.get(f"/v1/events/{one.json()['sequence']}")
        where = {"workspace": str(caller.workspace_id)}
        platform_ids = event_ids(await ops.get("/v1/platform/events", params=where))

    assert event_ids(first) + event_ids(rest) == newest_first[1:]
    assert event_ids(by_subject) == newest_first[:1]
    assert event_ids(late) == []
    assert one.json()["data"]["job_id"] == str(events[3].data["job_id"])
    assert hidden == []
    assert_problem(refused, 404, "event.not_found")
    assert platform_ids[:4] == newest_first
    assert_problem(await caller.http.get("/v1/events", params={"after": "x"}), 422, "cursor.invalid")
    assert_problem(await caller.http.get("/v1/platform/events"), 403, "key.permission")


async def test_pruned_events_are_listed_from_the_audit_log(caller: Caller, pool: Pool) -> None:
    await pool.execute(
        """INSERT INTO audit_events (workspace_id, event_id, bus_seq, type, subject, severity, actor_id, data,
                                     occurred_at)
           SELECT $1, gen_random_uuid(), n, 'job.cancelled', 'job/' || n, 'info', 'me', '{}', now()
           FROM generate_series(1, 4) n""",
        caller.workspace_id,
    )
    await pool.execute("UPDATE bus_state SET last_seq = 4, published_seq = 4, pruned_seq = 3")
    await produce(pool, [created(caller.workspace_id)])
    newest = await publish(pool)

    found = (await caller.http.get("/v1/events")).json()

    assert found["complete_after"] == 3
    sources = [(item["sequence"], item["stored_in"]) for item in found["items"]]
    assert sources[0] == (newest, "outbox")
    assert sources[-3:] == [(3, "audit"), (2, "audit"), (1, "audit")]
    assert (4, "audit") not in sources
    assert found["items"][-1]["attributes"] == {"actorid": "me"}


@pytest.mark.ci
async def test_event_page_does_not_scan_other_workspaces(
    caller: Caller, pool: Pool, settings: Settings
) -> None:
    await pool.execute(
        """INSERT INTO outbox (workspace_id, event_id, type, subject, data, bus_seq)
           SELECT CASE WHEN n % 100 = 0 THEN $1::uuid ELSE $2 END, gen_random_uuid(), 'job.created', 'job/x',
                  '{}', n
           FROM generate_series(1, 20000) n
        """,
        caller.workspace_id,
        uuid4(),
    )
    await pool.execute(
        """INSERT INTO audit_events (workspace_id, event_id, bus_seq, type, subject, severity, data,
                                     occurred_at)
           SELECT workspace_id, event_id, bus_seq, type, subject, 'info', data, occurred_at FROM outbox
           WHERE bus_seq IS NOT NULL"""
    )
    owner = await asyncpg.connect(settings.database_url)
    await owner.execute("ANALYZE outbox_batches; ANALYZE audit_events")
    await owner.close()

    async def read(statement: str, workspace_id: UUID | None, cursor: int) -> int:
        explain = f"EXPLAIN (ANALYZE, TIMING OFF, BUFFERS OFF, FORMAT JSON) {statement}"
        unset = dict.fromkeys(("types", "subject", "since", "until"))
        (row,) = await pool.fetch(
            *to_sql(explain, workspace_id=workspace_id, before=cursor, limit=51, **unset)
        )
        return max_rows_read(row[0][0]["Plan"])

    for cursor in (15_000, 20_001):
        assert await read(bus_queries.LIST_EVENTS, caller.workspace_id, cursor) <= 200
        assert await read(bus_queries.LIST_ALL_EVENTS, None, cursor) <= 200


def max_rows_read(plan: dict[str, object]) -> int:
    """Return the largest number of rows that any plan node read."""
    children = plan.get("Plans", [])
    assert isinstance(children, list)
    own = sum(int(str(plan.get(name, 0)).split(".")[0]) for name in ("Actual Rows", "Rows Removed by Filter"))
    return max([own, *(max_rows_read(child) for child in children)])


@pytest.mark.slow
async def test_lane_health_is_exposed_in_status_and_metrics(
    api: ApiHarness, caller: Caller, pool: Pool, redis: Redis, settings: Settings, tmp_path: Path
) -> None:
    stop = asyncio.Event()
    process = asyncio.create_task(run_lanes(settings, stop))
    await produce(pool, [cancelled(caller.workspace_id), created(caller.workspace_id)])

    async with platform(api) as ops:

        async def audit() -> dict[str, object]:
            lanes = (await ops.get("/v1/platform/lanes")).json()["lanes"]
            return next((lane for lane in lanes if lane["lane"] == "audit"), {})

        async def has_reported() -> bool:
            found = await audit()
            return bool(found) and found["lag_events"] == 0 and int(str(found["acked"])) > 0

        await until(has_reported)
        status = await audit()
        lanes_text = render_metrics(await collect_bus_metrics(pool, settings.redis_url)).decode()
        api_metrics = await ops.get("/v1/platform/metrics")
    stop.set()
    await process

    assert (status["health"], status["lost"], status["dead_letters"]) == ("ok", 0, 0)
    assert int(str(status["skipped"])) >= 1
    assert api_metrics.headers["content-type"].startswith("text/plain; version=0.0.4")
    for text in (api_metrics.text, lanes_text):
        assert 'bridge_lane_up{lane="audit"} 1' in text
        assert 'bridge_lane_lag_events{lane="audit"} 0' in text
        assert 'bridge_outcome_total{lane="audit",outcome="lost"} 0' in text
        assert 'bridge_fence_rejected_total{lane="audit",reason="refused"} 0' in text
        assert "runlane_commands_parked 0" in text
        assert "# TYPE bridge_epoch gauge" in text
        assert 'bridge_redacted_total{kind="dropped",stage="event"} ' in text
    assert "# TYPE bridge_handler_seconds histogram" in lanes_text
    assert "# TYPE bridge_publish_seconds histogram" in lanes_text
    assert 'bridge_handler_seconds_count{lane="audit"} ' in lanes_text
    assert "bridge_retention_seconds " in lanes_text
    assert_problem(await caller.http.get("/v1/platform/lanes"), 403, "key.permission")
    assert_problem(await caller.http.get("/v1/platform/metrics"), 403, "key.permission")


async def test_cli_shows_events_and_dead_letters(
    api: ApiHarness, caller: Caller, pool: Pool, tmp_path: Path
) -> None:
    await pool.execute(INSERT_DEAD_LETTERS, caller.workspace_id, "audit", "job.failed", 2)
    newest = await publish(pool)

    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        listed, shown, dlq, redriven, refused = await asyncio.gather(
            terminal.api("GET events"),
            terminal.api(f"GET events/{newest}"),
            terminal.api("GET dead-letters"),
            terminal.api("POST dead-letters/redrive -f lane=audit"),
            terminal.run("event", "lanes", "--platform"),
        )

    assert json.loads(listed.out)["items"][0]["sequence"] == newest
    assert json.loads(shown.out)["sequence"] == newest
    assert dlq.out.count("ValueError: no") == 2
    assert json.loads(redriven.out) == {"count": 2}
    assert "key.permission" in refused.err
