"""Events emitted by API requests, and transactional and best-effort publishing."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from uuid import UUID, uuid4

import asyncpg
import pytest
from prometheus_client import CollectorRegistry, Counter

from api.dependencies import Access
from api.projects.routes import router
from api.request_events import emits
from api.schemas import ResponseModel
from runlane.bridge.bus import outbox
from runlane.bridge.bus.counters import MAX_EVENT_TYPES, PublishFailureCounter
from runlane.bridge.bus.outbox import publish_best_effort
from runlane.bridge.events import Envelope, envelope, sizes
from runlane.bridge.events.catalog import EVENT_CATALOG
from runlane.bridge.events.payloads.administration import AssetGroupPayload
from runlane.bridge.events.payloads.scanning import WorkerRejected
from runlane.bridge.events.sizes import MAX_DATA_BYTES
from runlane.core import names
from runlane.core.errors import Defect, TooLarge
from runlane.db.connection import Pool
from runlane.registry.runs.service import RunOwner
from tests.support.api_harness import ApiHarness, Caller
from tests.support.databases import Database
from tests.support.metrics import metric_value
from tests.support.registry.run_changes import adopt_run

pytestmark = pytest.mark.integration


@asynccontextmanager
async def refusing(database: Database, role: str) -> AsyncIterator[None]:
    """Make the outbox reject inserts by a role."""
    owner = await asyncpg.connect(database.owner)
    await owner.execute(f"REVOKE INSERT ON outbox_batches FROM {role}")
    yield
    await owner.execute(f"GRANT INSERT ON outbox_batches TO {role}")
    await owner.close()


def rejected(workspace_id: UUID) -> Envelope:
    payload = WorkerRejected(worker_id=uuid4(), reason="another life is alive")
    leaf = EVENT_CATALOG.worker.rejected
    return envelope(leaf, payload, workspace_id=workspace_id, subject=f"worker/{payload.worker_id}")


RULES = [{"kind": "tag", "value": "prod"}]
PROJECT = {"name": "shops", "rules": RULES}


async def test_event_contains_request_and_response_fields(caller: Caller, pool: Pool) -> None:
    created = await caller.http.post("/v1/projects", json=PROJECT)
    path = f"/v1/projects/{created.json()['id']}"
    edited = await caller.http.patch(path, json={"name": "stores"}, headers={"If-Match": '"1"'})
    deleted = await caller.http.delete(path, params={"reason": "sold"})

    assert [entry.status_code for entry in (created, edited, deleted)] == [201, 200, 200]
    rows = await pool.fetch(
        "SELECT type, subject, data, attributes FROM outbox WHERE type LIKE 'asset_group.%' ORDER BY id"
    )
    assert [row["type"].rpartition(".")[2] for row in rows] == ["created", "updated", "deleted"]
    assert {row["subject"] for row in rows} == {f"project/{created.json()['id']}"}
    assert {row["attributes"]["actortype"] for row in rows} == {"api_key"}
    assert rows[0]["data"] == {
        "resource_id": created.json()["id"],
        "reason": None,
        "changes": PROJECT,
        "metadata": {"name": "shops", "hosts": 0},
        "truncated": False,
    }
    assert rows[1]["data"]["changes"] == {"name": "stores"}
    assert (rows[2]["data"]["changes"], rows[2]["data"]["reason"]) == ({}, "sold")


async def test_long_list_is_replaced_by_its_length(caller: Caller, pool: Pool) -> None:
    await caller.http.post("/v1/projects", json=PROJECT | {"rules": RULES * 21})

    data = await pool.fetchval("SELECT data FROM outbox WHERE type = 'asset_group.created'")
    assert data["changes"] == {"name": "shops", "rules": {"count": 21}}


async def test_events_of_a_request_carry_its_trace_context(caller: Caller, pool: Pool) -> None:
    trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    for number, given in enumerate((trace, "00-evil\t", "ff" + trace[2:])):
        response = await caller.http.post(
            "/v1/projects", json=PROJECT | {"name": f"g{number}"}, headers={"traceparent": given}
        )
        assert response.status_code == 201

    rows = await pool.fetch(
        """SELECT attributes ->> 'traceparent' AS trace FROM outbox
           WHERE type = 'asset_group.created' ORDER BY id"""
    )
    assert [row["trace"] for row in rows] == [trace, None, None]


async def test_triggered_run_events_carry_the_hop_count(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    runs = [UUID(await api.start_run(caller, await api.add_target(caller, f"{n}.test"))) for n in "ab"]
    await pool.execute("UPDATE job_histories SET hops = 2 WHERE id = $1", runs[1])
    async with pool.acquire() as conn, conn.transaction():
        for run in runs:
            await adopt_run(conn, run, RunOwner("first", datetime.now(UTC)))

    rows = await pool.fetch(
        """SELECT attributes ->> 'hops' AS hops FROM outbox WHERE type = 'workflow.run.started' ORDER BY id"""
    )
    assert [row["hops"] for row in rows] == [None, "2"]


async def test_a_request_whose_event_cannot_be_written_changes_nothing(
    database: Database, caller: Caller, pool: Pool
) -> None:
    async with refusing(database, "runlane_api"):
        response = await caller.http.post("/v1/projects", json=PROJECT)

    assert response.status_code == 500
    assert await pool.fetchval("SELECT count(*) FROM projects") == 0
    assert (await caller.http.post("/v1/projects", json=PROJECT)).status_code == 201


async def test_best_effort_publish_counts_rejected_events(
    database: Database, pool: Pool, workspace_id: UUID
) -> None:
    event = rejected(workspace_id)
    foreign = Envelope(uuid4(), "worker.abolished", workspace_id, "worker/x", {})
    before = metric_value("bridge_swallowed_events_total", type="worker.rejected")

    async with pool.acquire() as conn:
        async with refusing(database, "runlane_system"):
            refused = await publish_best_effort(conn, [event])
        unknown = await publish_best_effort(conn, [foreign])
        written = await publish_best_effort(conn, [event])

    assert (refused, unknown, written) == (False, False, True)
    assert metric_value("bridge_swallowed_events_total", type="worker.rejected") == before + 1
    assert metric_value("bridge_unknown_event_total", type="worker.abolished") == 1
    assert await pool.fetchval("SELECT array_agg(type) FROM outbox") == ["worker.rejected"]


async def test_oversized_event_is_rejected_before_any_write(pool: Pool, workspace_id: UUID) -> None:
    small = rejected(workspace_id)
    large = small._replace(data={"reason": "x" * MAX_DATA_BYTES})
    exact = small._replace(id=uuid4(), data={"reason": "x" * (MAX_DATA_BYTES - len('{"reason":""}'))})
    before = metric_value("bridge_oversized_events_total", type="worker.rejected")

    async with pool.acquire() as conn:
        async with conn.transaction():
            with pytest.raises(TooLarge) as refused:
                await outbox.insert(conn, [small, large])
        is_kept = await publish_best_effort(conn, [large])
        assert await conn.fetchval("SELECT count(*) FROM outbox") == 0
        await outbox.insert(conn, [exact])

    assert (refused.value.code, is_kept) == ("event.too_large", False)
    assert metric_value("bridge_oversized_events_total", type="worker.rejected") == before + 2
    assert await pool.fetchval("SELECT count(*) FROM outbox") == 1


async def test_oversized_request_event_is_truncated(
    caller: Caller, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sizes, "MAX_DATA_BYTES", sizes._RESERVED_BYTES + 400)
    rules = [{"kind": "tag", "value": f"shop-{number}"} for number in range(20)]

    created = await caller.http.post("/v1/projects", json={"name": "shops", "rules": rules})

    assert created.status_code == 201, created.text
    data = await pool.fetchval("SELECT data FROM outbox WHERE type = 'asset_group.created'")
    size = len(json.dumps(rules, separators=(",", ":")))
    assert data["changes"] == {"name": "shops", "rules": {"bytes": size}}
    assert data["metadata"] == {"name": "shops", "hosts": 0}
    assert data["truncated"] is True


def test_redactions_are_counted_by_stage_and_kind(workspace_id: UUID) -> None:
    def counted(kind: str) -> float:
        return metric_value("bridge_redacted_total", stage="event", kind=kind)

    before = {kind: counted(kind) for kind in ("dropped", "masked")}
    payload = AssetGroupPayload(
        resource_id=workspace_id,
        reason=None,
        changes={"password": "a", "note": "AKIAIOSFODNN7EXAMPLE", "name": "b", "list": ["sk-1", "c"]},
        metadata={},
    )

    envelope(EVENT_CATALOG.asset_group.created, payload, workspace_id=workspace_id, subject="group/a")

    assert {kind: counted(kind) - before[kind] for kind in ("dropped", "masked")} == {
        "dropped": 1,
        "masked": 2,
    }


async def test_best_effort_publish_tolerates_a_closed_connection(
    database: Database, workspace_id: UUID
) -> None:
    conn = await asyncpg.connect(database.system)
    await conn.close()

    assert not await publish_best_effort(conn, [rejected(workspace_id)])


def test_failure_counter_limits_label_cardinality() -> None:
    registry = CollectorRegistry()
    counts = PublishFailureCounter("event_refused", Counter("refused_total", "", ["type"], registry=registry))

    for number in range(MAX_EVENT_TYPES + 5):
        counts.record(f"job.invented{number}")

    (metric,) = registry.collect()
    assert len({sample.labels["type"] for sample in metric.samples}) == MAX_EVENT_TYPES + 1
    assert registry.get_sample_value("refused_total", {"type": "others"}) == 5


def test_an_emitting_route_keeps_its_signature() -> None:
    create = next(route for route in router.routes if getattr(route, "name", "") == "create_project")

    assert {"access", "body", "response"} <= set(create.endpoint.__annotations__)  # type: ignore[attr-defined]


def test_emits_rejects_a_route_without_id_and_version() -> None:
    async def remove(access: Access) -> ResponseModel:
        raise NotImplementedError

    with pytest.raises(Defect, match="Route remove must take"):
        emits(EVENT_CATALOG.asset_group.deleted, names.project_subject)(remove)
