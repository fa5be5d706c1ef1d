"""The command relay's handling of outages, lost connections and failing commands."""

import asyncio
from collections import Counter
from uuid import UUID, uuid4

import pytest
import structlog.testing
from temporalio.client import Client

from runlane.bridge.bus.checkpoints import get_bus_status
from runlane.core import names
from runlane.core.config import DispatchLimits
from runlane.db import commands
from runlane.db.connection import Pool
from runlane.processes.command_relay import MAX_CONCURRENT_CALLS, relay_once, run_command_relay
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.run_harness import RunHarness
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.integration

LISTENING = (
    "SELECT pid FROM pg_stat_activity WHERE application_name ^@ 'runlane-commands ' AND query LIKE 'LISTEN%'"
    " AND datname = current_database()"
)


async def test_relay_raises_when_its_listener_is_disconnected(settings: Settings, pool: Pool) -> None:
    async def is_listening() -> bool:
        return await pool.fetchval(LISTENING) is not None

    client = await Client.connect(settings.temporal_address, lazy=True)
    relay = asyncio.create_task(run_command_relay(settings, client, asyncio.Event()))
    await until(is_listening)

    await pool.execute("SELECT pg_terminate_backend($1)", await pool.fetchval(LISTENING))

    with pytest.raises(ConnectionResetError):
        async with asyncio.timeout(WAIT_S):
            await relay


async def test_unexpected_error_parks_only_the_failing_command(
    settings: Settings, pool: Pool, workspace_id: UUID
) -> None:
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    async with pool.acquire() as conn:
        poisonous = await commands.enqueue_firing(
            conn, workspace_id, f"schedule/{uuid4()}/fire-x", {"no": "date"}
        )
        good = await commands.enqueue_start(conn, workspace_id, uuid4())  # A no-op: there is no such run.

    with structlog.testing.capture_logs() as lines:
        rounds = [await relay_once(pool, client, DispatchLimits()) for _ in range(2)]
        await pool.execute("UPDATE commands SET due_at = clock_timestamp()")
        rounds.append(await relay_once(pool, client, DispatchLimits()))

    assert [(result.done, result.failed) for result in rounds] == [(1, 1), (0, 0), (0, 1)]
    assert [line["command"] for line in lines if line["event"] == "command_parked"] == [poisonous] * 2
    row = await pool.fetchrow(
        "SELECT attempts, error, parked_at, done_at FROM commands WHERE id = $1", poisonous
    )
    assert row is not None
    assert (row["attempts"], row["done_at"]) == (2, None)
    assert row["error"].startswith("KeyError")
    assert row["parked_at"] is not None
    assert await pool.fetchval("SELECT done_at IS NOT NULL FROM commands WHERE id = $1", good)
    async with pool.acquire() as conn:
        assert (await get_bus_status(conn)).commands_parked == 1


async def test_slow_calls_take_turns_and_leave_room_for_other_kinds(
    settings: Settings, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pool.execute("""
        INSERT INTO commands (kind, workflow_id) SELECT 'nudge', n FROM generate_series(1, 50) n;
        INSERT INTO commands (kind, workflow_id) VALUES ('deliver', 'x')""")
    begun: Counter[str] = Counter()
    may_answer = asyncio.Event()

    async def call_slowly(_: object, command: commands.TemporalCommand) -> None:
        begun[command.kind] += 1
        await may_answer.wait()

    monkeypatch.setattr("runlane.processes.command_relay._call_temporal", call_slowly)
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    relay = asyncio.create_task(relay_once(pool, client, DispatchLimits()))
    await until(lambda: begun)
    at_once = dict(begun)
    may_answer.set()

    assert (await relay).done == 51
    assert at_once == {"nudge": MAX_CONCURRENT_CALLS, "deliver": 1}


async def test_repeated_request_starts_one_workflow_with_the_attributes_of_its_run(
    api: ApiHarness, caller: Caller, idle_harness: RunHarness
) -> None:
    body = {"definition": "domain_discovery", "scope": {"targets": [await api.add_target(caller)]}}
    headers = {"Idempotency-Key": "once"}
    first, second = [await caller.http.post("/v1/runs", json=body, headers=headers) for _ in range(2)]

    result = await relay_once(api.pool, idle_harness.temporal, DispatchLimits())

    assert (first.json(), result.done, result.has_open) == (second.json(), 1, False)
    description = await idle_harness.handle(UUID(first.json()["run_id"])).describe()
    assert description.search_attributes[names.SA_WORKSPACE] == [str(caller.workspace_id)]
    assert description.search_attributes[names.SA_RUN_STATUS] == ["accepted"]
    assert description.task_queue == names.CORE_QUEUE
