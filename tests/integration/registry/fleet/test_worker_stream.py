"""Control stream messages and worker presence."""

import asyncio
from uuid import uuid4

import orjson
import pytest

from api.worker_protocol import control
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.registry.runs.cancel import cancel_run
from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.factories import insert_workspace
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.scanner.worker_host import (
    IDLE_HEARTBEAT,
    column,
    column_equals,
    joined_host,
    next_message,
    open_stream,
)
from tests.support.waiting import WAIT_S, until

SEND = "SELECT pg_notify($1 || '_' || secret, $2) FROM channel_secret"

pytestmark = pytest.mark.integration


class TestStream:
    @pytest.mark.core
    async def test_run_cancellation_reaches_only_its_workspace(self, deployment: WorkerHarness) -> None:
        other = await insert_workspace(deployment.pool, "other")
        pepper = deployment.settings.key_pepper.get_secret_value().encode()
        async with deployment.pool.acquire() as conn:
            key = await create_key(conn, NewKey("enroll", other, [Permission.WORKER_JOIN]), pepper)
        run_id = await deployment.start_run(1)
        async with (
            joined_host(deployment) as host,
            joined_host(deployment, key.plaintext) as other_host,
            open_stream(deployment, host) as mine,
            open_stream(deployment, other_host) as other_tenant,
        ):
            async with deployment.pool.acquire() as conn, conn.transaction():
                await cancel_run(conn, deployment.workspace_id, run_id)
            assert await next_message(mine, "cancel_run") == str(run_id)
            assert await next_message(other_tenant, "ping") == 1
            assert other_tenant.empty()

    async def test_job_cancellation_reaches_the_worker(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host, open_stream(deployment, host) as messages:
            message = {"kind": "cancel_jobs", "worker": host.joined.worker_id, "jobs": [["j", 3], ["k", 1]]}
            await deployment.pool.execute(SEND, names.CONTROL_CHANNEL, orjson.dumps(message).decode())
            async with asyncio.timeout(WAIT_S):
                assert await messages.get() == {"cancel_jobs": [["j", 3], ["k", 1]]}

    async def test_malformed_notifications_do_not_break_the_stream(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host, open_stream(deployment, host) as messages:
            for message in (
                "",
                "[]",
                "{",
                '{"kind": "drain", "worker": "no id"}',
                '{"kind": "cancel_run", "run": "x"}',
            ):
                await deployment.pool.execute(SEND, names.CONTROL_CHANNEL, message)
            drain = {"kind": "drain", "worker": host.joined.worker_id}
            await deployment.pool.execute(SEND, names.CONTROL_CHANNEL, orjson.dumps(drain).decode())
            assert await next_message(messages, "drain") is True

    async def test_broken_stream_takes_worker_offline_after_grace_period(
        self, deployment: WorkerHarness
    ) -> None:
        async with joined_host(deployment) as host:
            async with open_stream(deployment, host):
                assert await column(deployment, host, "status") == "online"
            await until(lambda: column_equals(deployment, host, "status", "offline"), 10)
        assert (
            await deployment.pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'worker.timed_out'") == 1
        )

    async def test_reconnect_within_grace_period_keeps_worker_online(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            async with open_stream(deployment, host):
                pass
            async with open_stream(deployment, host) as messages:
                await next_message(messages, "ping")
                await next_message(messages, "ping")
                assert await column(deployment, host, "status") == "online"
        assert (
            await deployment.pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'worker.timed_out'") == 0
        )

    async def test_api_shutdown_does_not_disconnect_workers(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host, open_stream(deployment, host):
            await deployment.stop_api()
            seen = await column(deployment, host, "stream_seen_at")
            status = await column(deployment, host, "status")
            await deployment.start_api()
        assert seen is not None
        assert status == "online"

    async def test_worker_of_dead_replica_is_taken_offline(
        self, deployment: WorkerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(control, "SILENT_S", 0.5)
        async with joined_host(deployment) as host:
            await deployment.pool.execute(
                """UPDATE workers SET stream_replica = 'gone',
                heartbeat_at = heartbeat_at - interval '1 minute',
                                      stream_seen_at = clock_timestamp() - interval '1 minute'"""
            )
            await until(lambda: column_equals(deployment, host, "status", "offline"), 15)

    @pytest.mark.core
    async def test_stream_of_replaced_incarnation_is_closed(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host, open_stream(deployment, host) as messages:
            await deployment.pool.execute("UPDATE workers SET incarnation = $1", uuid4())
            assert await next_message(messages, "ended")
            with pytest.raises(Conflict):
                await host.api.heartbeat(IDLE_HEARTBEAT)
