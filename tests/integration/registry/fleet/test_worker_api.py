"""The worker API, called by legitimate workers and by impostors."""

from uuid import UUID, uuid4

import pytest

from runlane.core import names
from runlane.core.errors import Conflict, Forbidden, Invalid, TooLarge, Unauthenticated, Unavailable
from runlane.scanning.protocol import HeartbeatRequest
from runlane.scanning.tools.finding_identity import derive_digest_key
from runlane.scanning.worker.spool import Spool
from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.scanner.worker_host import (
    IDLE_HEARTBEAT,
    claimed_host,
    column,
    column_is_null,
    deliverer,
    dispatch,
    joined_host,
    open_stream,
    package,
    post,
)
from tests.support.waiting import until

pytestmark = pytest.mark.integration


class TestJoin:
    async def test_token_is_returned_only_at_enrollment(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            assert host.joined.token is not None
            assert await column(deployment, host, "status") == "online"
        async with joined_host(deployment, host.joined.token) as again:
            assert again.joined.token is None
            assert again.joined.worker_id == host.joined.worker_id

    async def test_token_is_not_stored(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            row = await deployment.pool.fetchval("SELECT workers::text FROM workers")
            assert host.joined.token is not None
            assert host.joined.token.split("_", 2)[2] not in row

    async def test_join_returns_the_workspace_queues(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            (queue,) = host.joined.queues
            assert (queue.task_queue, queue.slots) == (names.scan_queue(deployment.workspace_id, "probe"), 2)

    async def test_key_without_the_permission_is_rejected(self, deployment: WorkerHarness) -> None:
        pepper = deployment.settings.key_pepper.get_secret_value().encode()
        async with deployment.pool.acquire() as conn:
            key = await create_key(
                conn, NewKey("other", deployment.workspace_id, [Permission.RUNS_WRITE]), pepper
            )
        with pytest.raises(Forbidden) as refused:
            async with joined_host(deployment, key.plaintext):
                pass
        assert refused.value.code == "key.permission"

    @pytest.mark.parametrize("secret", ["rlw_" + "0" * 32 + "_" + "x" * 43, "nonsense", "rl_abc_def"])
    async def test_wrong_secret_is_rejected(self, deployment: WorkerHarness, secret: str) -> None:
        with pytest.raises(Unauthenticated):
            async with joined_host(deployment, secret):
                pass

    async def test_second_process_with_same_token_is_rejected(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host, open_stream(deployment, host):
            with pytest.raises(Conflict) as refused:
                async with joined_host(deployment, host.joined.token):
                    pass
            assert refused.value.code == "worker.identity_conflict"
            assert await column(deployment, host, "incarnation") == UUID(host.incarnation)
        assert await count_rejections(deployment) == 1

    async def test_new_incarnation_takes_over_after_stream_closes(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            async with open_stream(deployment, host):
                pass
            await until(lambda: column_is_null(deployment, host, "stream_seen_at"))
            async with joined_host(deployment, host.joined.token):
                with pytest.raises(Conflict) as refused:
                    await host.api.heartbeat(IDLE_HEARTBEAT)
        assert refused.value.code == "worker.stale_incarnation"

    async def test_revoked_worker_is_rejected_everywhere(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            await deployment.pool.execute("UPDATE workers SET status = 'revoked'")
            with pytest.raises(Unauthenticated) as refused:
                await host.api.heartbeat(IDLE_HEARTBEAT)
            with pytest.raises(Unauthenticated):
                await host.api.claim(str(uuid4()), "key", 1)
            with pytest.raises(Unauthenticated):
                async with joined_host(deployment, host.joined.token):
                    pass
        assert refused.value.code == "worker.revoked"

    async def test_join_and_leave_publish_events(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            await host.api.leave()
        rows = await deployment.pool.fetch("SELECT type FROM outbox WHERE type LIKE 'worker.%' ORDER BY id")
        types = [row["type"] for row in rows]
        assert types == ["worker.joined", "worker.left"]

    @pytest.mark.parametrize(
        "change",
        [{"slots": {}}, {"toolsets": []}, {"name": "a\x00b"}, {"incarnation": "x"}, {"clock_s": "x"}],
    )
    async def test_malformed_join_is_rejected(
        self, deployment: WorkerHarness, change: dict[str, object]
    ) -> None:
        body: dict[str, object] = {"name": "a", "toolsets": ["probe"], "slots": {"probe": 1}, "version": "1"}
        body |= {"incarnation": str(uuid4())} | change
        response = await post(deployment, "/join", body, Authorization=f"Bearer {deployment.enrollment_key}")
        assert response.status_code == 422
        assert response.json()["code"] == "request.invalid"


async def count_rejections(deployment: WorkerHarness) -> int:
    count: int = await deployment.pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'worker.rejected'")
    return count


class TestClaim:
    async def test_repeated_claim_key_returns_same_jobs(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, claimed):
            again = await host.api.claim(dispatch_id, "key", 2)
        assert len(claimed.jobs) == 2
        assert again == claimed

    async def test_different_claim_key_cannot_reclaim_jobs(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, _):
            assert (await host.api.claim(dispatch_id, "other", 2)).jobs == ()

    async def test_dispatch_of_another_queue_is_rejected_and_keeps_its_jobs(
        self, deployment: WorkerHarness
    ) -> None:
        run_id = await deployment.start_run(1)
        dispatch_id = await dispatch(deployment, run_id, names.scan_queue(uuid4(), "probe"))
        async with joined_host(deployment) as host:
            with pytest.raises(Forbidden) as refused:
                await host.api.claim(dispatch_id, "key", 1)
        assert refused.value.code == "worker.queue"
        kept = await deployment.pool.fetchval("SELECT dispatch_id FROM jobs WHERE run_id = $1", run_id)
        assert str(kept) == dispatch_id
        assert await count_rejections(deployment) == 1

    async def test_shared_worker_claims_only_from_workspaces_that_opt_in(
        self, deployment: WorkerHarness
    ) -> None:
        pepper = deployment.settings.key_pepper.get_secret_value().encode()
        async with deployment.pool.acquire() as conn:
            key = await create_key(conn, NewKey("shared", None, [Permission.WORKER_JOIN]), pepper)
        queue = names.shared_scan_queue("probe")
        dispatch_id = await dispatch(deployment, await deployment.start_run(1), queue)
        async with joined_host(deployment, key.plaintext) as host, open_stream(deployment, host):
            unwilling = await host.api.claim(dispatch_id, "first", 1)
            await deployment.pool.execute("UPDATE workspaces SET allow_shared = true")
            await deployment.pool.execute("UPDATE jobs SET dispatch_id = $1", UUID(dispatch_id))
            willing = await host.api.claim(dispatch_id, "second", 1)
        assert [item.task_queue for item in host.joined.queues] == [queue]
        assert (len(unwilling.jobs), len(willing.jobs)) == (0, 1)
        assert willing.options["allow"] == []

    async def test_unknown_dispatch_has_no_jobs(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            assert (await host.api.claim(str(uuid4()), "key", 1)).jobs == ()

    async def test_offline_worker_must_open_its_stream_first(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            dispatch_id = await dispatch(deployment, await deployment.start_run(1))
            await deployment.pool.execute("UPDATE workers SET status = 'offline'")
            with pytest.raises(Unavailable):
                await host.api.claim(dispatch_id, "key", 1)
            async with open_stream(deployment, host):
                assert len((await host.api.claim(dispatch_id, "key", 1)).jobs) == 1

    async def test_no_token_is_401_and_wrong_incarnation_409(self, deployment: WorkerHarness) -> None:
        body = {"dispatch_id": str(uuid4()), "claim_key": "k", "slots": 1}
        async with joined_host(deployment) as host:
            anonymous = await post(deployment, "/claims", body)
            token = {"Authorization": f"Bearer {host.joined.token}"}
            stale = await post(
                deployment, "/claims", body, **token | {names.WORKER_INCARNATION_HEADER: str(uuid4())}
            )
        assert (anonymous.status_code, anonymous.json()["code"]) == (401, "worker.token")
        assert (stale.status_code, stale.json()["code"]) == (409, "worker.stale_incarnation")


class TestHeartbeat:
    async def test_heartbeat_publishes_no_event(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            before = await deployment.pool.fetchval("SELECT count(*) FROM outbox")
            for _ in range(1, 4):
                await host.api.heartbeat(HeartbeatRequest(is_draining=False, running=()))
            assert await deployment.pool.fetchval("SELECT count(*) FROM outbox") == before

    async def test_heartbeat_cancels_jobs_the_worker_does_not_own(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, _, claimed):
            mine, other = claimed.jobs
            running = [(mine.job_id, mine.attempt), (other.job_id, other.attempt + 1), (str(uuid4()), 1)]
            response = await host.api.heartbeat(HeartbeatRequest(is_draining=False, running=running))
        assert {(job.job_id, job.attempt) for job in response.cancels} == set(running[1:])

    async def test_draining_worker_cannot_claim(self, deployment: WorkerHarness) -> None:
        async with joined_host(deployment) as host:
            dispatch_id = await dispatch(deployment, await deployment.start_run(1))
            await host.api.heartbeat(HeartbeatRequest(is_draining=True, running=()))
            assert (await host.api.claim(dispatch_id, "key", 1)).jobs == ()
            assert await column(deployment, host, "status") == "draining"


class TestResults:
    async def test_small_result_is_staged_inline_idempotently(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, claimed):
            submission = package(host, dispatch_id, claimed, b'{"number":1}')
            first = await deliverer(deployment, host).deliver(submission, 1)
            second = await deliverer(deployment, host).deliver(submission, 1)
        assert len(first.accepted) == 2
        assert second == first
        (stored,) = await deployment.pool.fetch("SELECT body FROM job_results")
        assert stored["body"].count(b'"records":[{"number":1}]') == 2

    async def test_large_result_goes_through_the_bucket(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, claimed):
            submission = package(host, dispatch_id, claimed, b'"' + b"x" * 200_000 + b'"')
            response = await deliverer(deployment, host).deliver(submission, 5)
        assert len(response.accepted) == 2
        (stored,) = await deployment.pool.fetch("SELECT body, object_key, size_bytes FROM job_results")
        assert stored["body"] is None
        assert stored["size_bytes"] == len(submission.body or b"")
        assert stored["object_key"].startswith(f"{deployment.workspace_id}/{dispatch_id}/")

    async def test_oversized_inline_result_falls_back_to_upload(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, claimed):
            submission = package(host, dispatch_id, claimed, b'"' + b"x" * 200_000 + b'"')
            await deliverer(deployment, host, inline_bytes=10_000_000).deliver(submission, 5)
        assert await deployment.pool.fetchval("SELECT object_key IS NOT NULL FROM job_results")

    async def test_inline_result_over_the_limit_is_rejected(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, claimed):
            submission = package(host, dispatch_id, claimed)
            with pytest.raises(TooLarge) as refused:
                await host.api.stage_results(submission.fields, b"x" * 70_000)
        assert refused.value.code == "result.inline"

    async def test_object_of_another_workspace_is_rejected(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, claimed):
            cross_tenant = {"key": f"{uuid4()}/{uuid4()}/x.ndjson", "size": 1, "sha256": "0" * 64}
            fields = {**package(host, dispatch_id, claimed).fields, "object": cross_tenant}
            with pytest.raises(Invalid) as refused:
                await host.api.stage_results(fields, None)
        assert refused.value.code == "result.object"

    async def test_result_of_another_category_is_rejected(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, claimed):
            fields = {**package(host, dispatch_id, claimed).fields, "category": "ports_scanner"}
            with pytest.raises(Invalid) as refused:
                await host.api.stage_results(fields, b"{}")
        assert refused.value.code == "result.category"
        assert await deployment.pool.fetchval("SELECT count(staged_at) FROM job_attempts") == 0
        assert await deployment.pool.fetchval("SELECT count(*) FROM job_results") == 0

    @pytest.mark.breaks_invariants  # The attempt number changes without a claim.
    async def test_result_at_another_attempt_is_stale(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, claimed):
            await deployment.pool.execute("UPDATE jobs SET attempt = attempt + 1")
            response = await deliverer(deployment, host).deliver(package(host, dispatch_id, claimed), 1)
        assert (len(response.accepted), len(response.stale)) == (0, 2)

    @pytest.mark.core
    async def test_new_incarnation_delivers_spooled_results(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment) as (host, dispatch_id, claimed):
            submission = package(host, dispatch_id, claimed)
            await Spool(deployment.folder / "spool", 1_000_000).put(submission)
            async with joined_host(deployment, host.joined.token) as later:
                assert await deliverer(deployment, later).redeliver() == 1
        staged = await deployment.pool.fetchval(
            "SELECT count(*) FROM job_attempts WHERE staged_at IS NOT NULL"
        )
        assert staged == 2

    async def test_nul_characters_are_sanitized(self, deployment: WorkerHarness) -> None:
        async with claimed_host(deployment, 1) as (host, dispatch_id, claimed):
            member = {
                "job_id": claimed.jobs[0].job_id,
                "attempt": 1,
                "outcome": "completed",
                "complete": True,
            }
            member |= {"reachable": True, "argv": None, "tool_version": None}
            member |= {"error": "a\x00b", "coverage": {"\x00": "\x00"}}
            fields = {**package(host, dispatch_id, claimed).fields, "members": [member]}
            await host.api.stage_results(fields, None)
        row = await deployment.pool.fetchrow("SELECT staged_error, coverage FROM job_attempts")
        assert row is not None
        assert "\x00" not in row["staged_error"]


@pytest.mark.parametrize("tool", ["webcheck", "noop"])
async def test_only_the_tool_that_finds_secrets_gets_the_workspaces_digest_key(
    deployment: WorkerHarness, tool: str
) -> None:
    pepper = deployment.settings.key_pepper.get_secret_value().encode()
    run_id = await deployment.start_run(1)
    await deployment.pool.execute("UPDATE jobs SET tool_id = $1", tool)
    await deployment.pool.execute("UPDATE run_steps SET tool_id = $1", tool)
    async with joined_host(deployment) as host:
        claimed = await host.api.claim(await dispatch(deployment, run_id), "key", 1)

    key = derive_digest_key(pepper, deployment.workspace_id)
    assert (claimed.tool_id, claimed.digest_key) == (tool, key if tool == "webcheck" else None)
    assert key not in repr(claimed)  # Users see the options and the targets.
    assert key not in (derive_digest_key(pepper, uuid4()), derive_digest_key(b"x", deployment.workspace_id))
