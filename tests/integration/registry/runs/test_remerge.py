"""Re-merging the stored result of a job whose merge failed."""

from uuid import UUID

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.core.errors import Conflict, NotFound
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.rerun import RerunResult
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from runlane.registry.scans.remerge import remerge_job
from tests.support.factories import insert_workspace
from tests.support.registry.run_harness import Gate, RunHarness, graph
from tests.support.scanner.scan_host import FakeResult

pytestmark = [pytest.mark.integration, pytest.mark.slow]

AUDIT = AuditContext(name="ops", reason="the constraint is gone")
FAILED = "SELECT id FROM jobs WHERE status = 'failed' AND reason = 'merge' ORDER BY id LIMIT 1"


async def remerge(run_harness: RunHarness, job_id: UUID, workspace_id: UUID | None = None) -> RerunResult:
    """Request a re-merge and relay its commands to Temporal."""
    async with run_harness.pool.acquire() as conn, conn.transaction():
        created = await remerge_job(conn, workspace_id or run_harness.workspace_id, job_id, AUDIT)
        await conn.execute("UPDATE commands SET due_at = clock_timestamp() WHERE done_at IS NULL")
    await run_harness.relay()
    return created


def unmergeable_result(_step: str, job: ClaimedJobRow) -> FakeResult:
    return FakeResult(records=[{"name": f"bad.{job.spec['host']}"}])


@pytest.mark.parametrize("in_bucket", [False, True], ids=["inline", "bucket"])
@pytest.mark.checks_route_event("POST /v1/jobs/{job_id}/remerge")
async def test_remerge_completes_in_a_new_run_without_a_worker(
    run_harness: RunHarness, *, in_bucket: bool
) -> None:
    async with run_harness.broken_merge(), run_harness.host(unmergeable_result, in_bucket=in_bucket):
        failed_run = await run_harness.start(graph("dnsprobe", a=[]))
        await run_harness.wait_for_result(failed_run)
    job_id = await run_harness.pool.fetchval(FAILED)

    created = await remerge(run_harness, job_id)
    status = await run_harness.wait_for_result(created.run_id)

    assert status == "completed"
    assert created.run_id != failed_run
    assert "bad.h1.lab.test" in await run_harness.assets()
    new = await run_harness.row(
        "SELECT status, attempt, retry_of, failures FROM jobs WHERE run_id = $1", created.run_id
    )
    assert new == ("completed", 1, job_id, 0)
    assert await run_harness.row("SELECT status, retryable FROM jobs WHERE id = $1", job_id) == (
        "failed",
        False,
    )
    assert await run_harness.staged() == (0, 0)
    audit_events = "SELECT count(*)::int FROM outbox WHERE data ->> 'action' = 'job.remerge'"
    assert await run_harness.row(audit_events) == (1,)
    with pytest.raises(Conflict) as rejected:
        await remerge(run_harness, job_id)
    assert rejected.value.code == "job.result_gone"


async def test_remerge_stays_in_the_same_run_while_the_step_is_open(run_harness: RunHarness) -> None:
    gate = Gate()

    async def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return (
            unmergeable_result(step_id, job)
            if job.spec["host"] == "h1.lab.test"
            else await gate.tool(step_id, job)
        )

    async with run_harness.host(tool):
        async with run_harness.broken_merge():
            run_id = await run_harness.start(graph("dnsprobe", a=[]), count=2)
            await run_harness.until("SELECT count(*) = 1 FROM jobs WHERE status = 'failed'")
        created = await remerge(run_harness, await run_harness.pool.fetchval(FAILED))
        await run_harness.until("SELECT status = 'completed' FROM jobs WHERE id = $1", created.job_id)
        gate.open()
        status = await run_harness.wait_for_result(run_id)

    assert created.run_id == run_id
    assert status == "completed"
    assert "bad.h1.lab.test" in await run_harness.assets()


async def test_failed_remerge_can_be_retried(run_harness: RunHarness) -> None:
    async with run_harness.host(unmergeable_result):
        async with run_harness.broken_merge():
            await run_harness.wait_for_result(await run_harness.start(graph("dnsprobe", a=[])))
            again = await remerge(run_harness, await run_harness.pool.fetchval(FAILED))
            await run_harness.wait_for_result(again.run_id)
        with pytest.raises(Conflict) as rejected:
            await remerge(run_harness, await run_harness.pool.fetchval(FAILED))
        last = await remerge(run_harness, again.job_id) if again.job_id else again
        status = await run_harness.wait_for_result(last.run_id)

    assert rejected.value.code == "job.remerged"
    assert status == "completed"
    assert await run_harness.count_jobs(last.run_id) == {"completed": 1}


async def test_remerge_ignores_rate_limits(
    run_harness: RunHarness,
) -> None:
    full = {"name": "t", "jobs": {"a": {"run": "portprobe", "config": {"ports": "1-65535"}}}}
    port = {"port": 22, "protocol": "tcp", "address": "127.7.0.4", "banner": None, "tls": False}
    async with run_harness.host(lambda _step, _job: FakeResult(records=[port])):
        await run_harness.alter_schema("ALTER TABLE ports ADD CONSTRAINT no_more CHECK (false) NOT VALID")
        await run_harness.wait_for_result(await run_harness.start(parse_definition(full)))
        await run_harness.alter_schema("ALTER TABLE ports DROP CONSTRAINT no_more")
    await run_harness.pool.execute("INSERT INTO rates (per_second) VALUES (10)")

    created = await remerge(run_harness, await run_harness.pool.fetchval(FAILED))

    assert await run_harness.wait_for_result(created.run_id) == "completed"
    assert await run_harness.value("SELECT count(*) FROM ports") == 1


async def test_remerge_ignores_the_open_run_limit_and_missing_secrets(
    run_harness: RunHarness,
) -> None:
    await run_harness.pool.execute(
        """INSERT INTO secrets (workspace_id, name, key_id, nonce, ciphertext)
           VALUES ($1, 'provider', 'k', '\\x00', '\\x00')""",
        run_harness.workspace_id,
    )
    bind = "INSERT INTO secret_bindings VALUES ($1, 'provider', 'provider shodan')"
    await run_harness.pool.execute(bind, run_harness.workspace_id)
    config = {"providers": {"shodan": {"secret_ref": "provider"}}}
    document = {"name": "t", "jobs": {"a": {"run": "subfinder", "config": config}}}
    async with run_harness.broken_merge(), run_harness.host(unmergeable_result, toolset="subfinder"):
        await run_harness.wait_for_result(await run_harness.start(parse_definition(document)))
    await run_harness.pool.execute("DELETE FROM secrets")
    await run_harness.pool.execute("UPDATE workspaces SET max_open_runs = 1")
    await run_harness.pool.execute(
        """INSERT INTO job_histories (workspace_id, name, definition, blocked_reasons)
           VALUES ($1, 'x', '{}', '[{"code": "other", "step_id": "", "text": "x"}]')""",
        run_harness.workspace_id,
    )

    created = await remerge(run_harness, await run_harness.pool.fetchval(FAILED))

    assert await run_harness.wait_for_result(created.run_id) == "completed"
    assert "bad.h1.lab.test" in await run_harness.assets()


async def test_remerge_is_rejected_for_a_completed_job_or_another_workspace(run_harness: RunHarness) -> None:
    async with run_harness.host(lambda _step, _job: FakeResult()):
        await run_harness.wait_for_result(await run_harness.start(graph(a=[])))
    job_id = await run_harness.pool.fetchval("SELECT id FROM jobs")
    other = await insert_workspace(run_harness.pool, "other")

    with pytest.raises(Conflict) as rejected:
        await remerge(run_harness, job_id)
    with pytest.raises(NotFound):
        await remerge(run_harness, job_id, other)

    assert rejected.value.code == "job.not_mergeable"


async def test_remerge_in_a_new_project_run_emits_its_start(run_harness: RunHarness) -> None:
    async with run_harness.broken_merge(), run_harness.host(unmergeable_result):
        await run_harness.wait_for_result(await run_harness.start(graph("dnsprobe", a=[])))
    await run_harness.pool.execute(
        """WITH project AS (INSERT INTO projects (workspace_id, name) VALUES ($1, 'shop') RETURNING id)
           UPDATE job_histories SET project_id = project.id FROM project""",
        run_harness.workspace_id,
    )

    created = await remerge(run_harness, await run_harness.pool.fetchval(FAILED))
    await run_harness.wait_for_result(created.run_id)

    events = "SELECT array_agg(type ORDER BY id) FROM outbox WHERE type LIKE 'project.run.%'"
    assert await run_harness.pool.fetchval(events) == ["project.run.started", "project.run.completed"]
