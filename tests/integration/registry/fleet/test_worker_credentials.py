"""Worker token rotation, on request and by age."""

import asyncio
from pathlib import Path
from uuid import UUID, uuid4

import httpx2
import pytest
from grpc import StatusCode
from temporalio.api.workflowservice import v1 as api

from runlane.core.errors import Conflict, Unauthenticated
from runlane.scanning.worker.credentials import CurrentToken, TokenRotator, load_credential
from runlane.scanning.worker.poller import GatewayConfig, connect
from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.scanner.gateway_host import RawGatewayClient, present_host, raises_status, raw_host
from tests.support.scanner.worker_harness import WorkerHarness, run_core_services
from tests.support.scanner.worker_host import IDLE_HEARTBEAT, JoinedWorker, join_request, joined_host
from tests.support.waiting import until

pytestmark = pytest.mark.integration

END_OVERLAP = "UPDATE workers SET previous_expires_at = clock_timestamp()"


async def request_rotation(
    deployment: WorkerHarness, worker_id: object, permission: str = Permission.WORKERS_WRITE
) -> httpx2.Response:
    """Request a rotation through the API with a key that has this permission."""
    pepper = deployment.settings.key_pepper.get_secret_value().encode()
    workspace_id = None if permission == Permission.PLATFORM_ADMIN else deployment.workspace_id
    async with deployment.pool.acquire() as conn:
        key = await create_key(conn, NewKey("operator", workspace_id, [permission]), pepper)
    path = f"/v1/{'platform/' if workspace_id is None else ''}workers/{worker_id}/rotate"
    headers = {"Authorization": f"Bearer {key.plaintext}"}
    async with httpx2.AsyncClient(base_url=deployment.settings.api_url, trust_env=False) as http:
        return await http.post(path, json={"reason": "quarterly"}, headers=headers)


async def rotate_token(deployment: WorkerHarness, host: JoinedWorker) -> str:
    """Complete a rotation and return the new token."""
    assert (await request_rotation(deployment, host.joined.worker_id)).status_code == 202
    token = await host.api.rotate_token()
    host.api.use_token(token)
    await host.api.heartbeat(IDLE_HEARTBEAT)
    return token


@pytest.mark.slow
async def test_rotation_does_not_interrupt_running_jobs(deployment: WorkerHarness) -> None:
    folder = deployment.scan_settings().state_dir
    async with run_core_services(deployment.settings), deployment.scan_worker():
        run_id = await deployment.start_run(3, {"sleep_ms": 3_000})
        await until(lambda: deployment.has_status(run_id, "in_progress", 3))
        before = load_credential(folder)
        assert before is not None

        response = await request_rotation(deployment, before.worker_id)
        await until(lambda: deployment.pool.fetchval("SELECT previous_expires_at IS NOT NULL FROM workers"))
        await deployment.pool.execute(END_OVERLAP)

        assert await deployment.wait_for_run(run_id) == "completed"
        later = await deployment.start_run(5)  # Adds two targets.
        assert await deployment.wait_for_run(later) == "completed"
    after = load_credential(folder)
    assert after is not None
    assert (after.worker_id, after.token == before.token) == (before.worker_id, False)
    assert response.status_code == 202
    assert await deployment.attempts(run_id) == {"completed": 3}
    with pytest.raises(Unauthenticated):
        async with joined_host(deployment, before.token):
            pass
    rows = await deployment.pool.fetch(
        """SELECT type, data->>'action' AS action, data->>'cause' AS cause, data->>'reason' AS reason
           FROM outbox WHERE type IN ('worker.command.executed', 'worker.credential_rotated') ORDER BY id"""
    )
    assert [tuple(row) for row in rows] == [
        ("worker.command.executed", "worker.rotate", None, "quarterly"),
        ("worker.credential_rotated", None, "asked", None),
    ]


async def test_repeated_request_returns_the_pending_rotation(deployment: WorkerHarness) -> None:
    async with joined_host(deployment) as host:
        first, again = [await request_rotation(deployment, host.joined.worker_id) for _ in range(2)]

    assert (again.status_code, again.json()) == (202, first.json())
    audit_events = "SELECT count(*) FROM outbox WHERE data ->> 'action' = 'worker.rotate'"
    assert await deployment.pool.fetchval(audit_events) == 1


async def test_replaced_token_cannot_join_or_rotate_and_expires_after_overlap(
    deployment: WorkerHarness,
) -> None:
    async with joined_host(deployment) as host:
        stolen = str(host.joined.token)
        await rotate_token(deployment, host)

        host.api.use_token(stolen)
        with pytest.raises(Unauthenticated) as no_token:
            await host.api.rotate_token()
        with pytest.raises(Unauthenticated) as no_join:
            await host.api.join(join_request(str(uuid4())), stolen)
        await host.api.heartbeat(IDLE_HEARTBEAT)
        await deployment.pool.execute(END_OVERLAP)
        with pytest.raises(Unauthenticated) as dead:
            await host.api.heartbeat(IDLE_HEARTBEAT)

    assert {no_token.value.code, no_join.value.code, dead.value.code} == {"worker.token"}


async def test_token_can_be_requested_again_after_lost_response(deployment: WorkerHarness) -> None:
    async with joined_host(deployment) as host:
        await request_rotation(deployment, host.joined.worker_id)
        lost = await host.api.rotate_token()
        await host.api.heartbeat(IDLE_HEARTBEAT)
        token = await host.api.rotate_token()

        host.api.use_token(lost)
        with pytest.raises(Unauthenticated):
            await host.api.heartbeat(IDLE_HEARTBEAT)
        async with joined_host(deployment, token, host.incarnation) as later:
            assert later.joined.worker_id == host.joined.worker_id
            assert not (await later.api.heartbeat(IDLE_HEARTBEAT)).must_rotate


async def test_duplicate_rotation_requests_leave_worker_with_valid_stored_token(
    deployment: WorkerHarness, tmp_path: Path
) -> None:
    async with joined_host(deployment) as host:
        await request_rotation(deployment, host.joined.worker_id)
        token = CurrentToken(str(host.joined.token))
        token.listeners.append(host.api.use_token)
        rotation = TokenRotator(host.api, tmp_path, host.joined.worker_id, token)

        # Two heartbeats overlap when a drain starts.
        await asyncio.gather(rotation.rotate(), rotation.rotate())
        await host.api.heartbeat(IDLE_HEARTBEAT)
        await rotation.rotate()  # As if API replicas disagreed about the maximum token age.
        response = await host.api.heartbeat(IDLE_HEARTBEAT)

    kept = load_credential(tmp_path)
    assert kept is not None
    assert (kept.token, response.must_rotate) == (token.value, False)


async def test_token_replaced_during_connect_is_used_for_gateway(
    deployment: WorkerHarness,
) -> None:
    async with raw_host(deployment) as host:
        token = CurrentToken(host.token)
        joined = host.host.joined
        temporal = GatewayConfig(
            joined.temporal_address, joined.temporal_namespace, "test", token, host.host.incarnation
        )
        connecting = asyncio.create_task(connect(temporal, asyncio.Event()))
        await asyncio.sleep(0)  # Let it read the current token.
        token.replace("later")

        client = await connecting

    assert client is not None
    assert client.api_key == "later"


async def test_token_is_issued_only_when_rotation_is_due(deployment: WorkerHarness) -> None:
    async with joined_host(deployment) as host:
        assert not (await host.api.heartbeat(IDLE_HEARTBEAT)).must_rotate
        with pytest.raises(Conflict) as refused_:
            await host.api.rotate_token()

        await deployment.pool.execute(
            "UPDATE workers SET token_issued_at = token_issued_at - interval '31 days'"
        )

        assert (await host.api.heartbeat(IDLE_HEARTBEAT)).must_rotate
        host.api.use_token(await host.api.rotate_token())
        assert not (await host.api.heartbeat(IDLE_HEARTBEAT)).must_rotate
    assert refused_.value.code == "worker.rotation_not_due"
    cause = "SELECT data->>'cause' FROM outbox WHERE type = 'worker.credential_rotated'"
    assert await deployment.pool.fetchval(cause) == "age"


async def test_gateway_accepts_both_tokens_during_overlap(deployment: WorkerHarness) -> None:
    async with present_host(deployment) as host:
        await call(host)
        await request_rotation(deployment, host.host.joined.worker_id)
        token = await host.host.api.rotate_token()
        renewed = RawGatewayClient(deployment, host.channel, token, host.incarnation, host.host)

        await call(renewed)
        host.host.api.use_token(token)
        await host.host.api.heartbeat(IDLE_HEARTBEAT)
        await call(host)
        await deployment.pool.execute(END_OVERLAP)

        await until(lambda: is_refused(host))
        await call(renewed)


async def test_gateway_accepts_new_token_despite_freshly_cached_row(deployment: WorkerHarness) -> None:
    async with present_host(deployment) as host:
        for _ in range(5):
            await request_rotation(deployment, host.host.joined.worker_id)
            token = await host.host.api.rotate_token()
            wrong = RawGatewayClient(
                deployment, host.channel, token[:-43] + "x" * 43, host.incarnation, host.host
            )
            async with raises_status(StatusCode.UNAUTHENTICATED):
                await call(wrong)
            token = await host.host.api.rotate_token()

            await call(RawGatewayClient(deployment, host.channel, token, host.incarnation, host.host))

            host.host.api.use_token(token)
            await host.host.api.heartbeat(IDLE_HEARTBEAT)  # The first use replaces the old token.


async def call(host: RawGatewayClient) -> None:
    """Make a gateway request that succeeds immediately if the token is valid."""
    await host.call("GetSystemInfo", api.GetSystemInfoRequest(), api.GetSystemInfoResponse)


async def is_refused(host: RawGatewayClient) -> bool:
    try:
        async with raises_status(StatusCode.UNAUTHENTICATED):
            await call(host)
    except AssertionError, pytest.fail.Exception:
        return False
    return True


async def test_wrong_token_of_a_known_worker_is_rejected_by_the_gateway(deployment: WorkerHarness) -> None:
    async with raw_host(deployment) as host:
        wrong = RawGatewayClient(
            deployment, host.channel, host.token[:-43] + "x" * 43, host.incarnation, host.host
        )
        for _ in range(3):
            async with raises_status(StatusCode.UNAUTHENTICATED):
                await call(wrong)


async def test_rotation_is_rejected_for_unknown_inaccessible_or_revoked_worker(
    deployment: WorkerHarness,
) -> None:
    async with joined_host(deployment) as host:
        worker_id = UUID(host.joined.worker_id)
        unknown = await request_rotation(deployment, uuid4())
        cross_tenant = await request_rotation(deployment, worker_id, Permission.PLATFORM_ADMIN)
        unentitled = await request_rotation(deployment, worker_id, Permission.WORKERS_READ)
        await deployment.pool.execute("UPDATE workers SET status = 'revoked'")
        revoked = await request_rotation(deployment, worker_id)

    responses = [
        (item.status_code, item.json()["code"]) for item in (unknown, cross_tenant, unentitled, revoked)
    ]
    assert responses == [
        (404, "worker.not_found"),
        (404, "worker.not_found"),
        (403, "key.permission"),
        (409, "worker.revoked"),
    ]


async def test_platform_key_rotates_shared_worker_token(deployment: WorkerHarness) -> None:
    pepper = deployment.settings.key_pepper.get_secret_value().encode()
    async with deployment.pool.acquire() as conn:
        key = await create_key(conn, NewKey("shared", None, [Permission.WORKER_JOIN]), pepper)
    async with joined_host(deployment, key.plaintext) as host:
        response = await request_rotation(deployment, host.joined.worker_id, Permission.PLATFORM_ADMIN)
        token = await host.api.rotate_token()
        host.api.use_token(token)
        assert not (await host.api.heartbeat(IDLE_HEARTBEAT)).must_rotate
    assert response.status_code == 202
