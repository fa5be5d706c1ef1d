"""The API for a job's attempts, errors and stored results."""

from uuid import UUID

import orjson
import pytest

from runlane.clients.storage import Storage
from runlane.core.outcomes import Outcome
from runlane.db.connection import Pool
from runlane.registry.scan_jobs.staging import JobOutcome, ResultSubmission
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll

pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]  # rows are changed without their events


async def _staged(host: FakeScanWorker, pool: Pool) -> list[UUID]:
    """Claim two jobs, stage their results in one upload and return their ids."""
    run = await dispatched_run(pool, host.workspace_id, RunShape(batches=1, jobs_each=2))
    response = await host.claim(run.dispatches[0], "key", 10)
    results = [(job, FakeResult(records=[{"of": str(job.job_id)}])) for job in response.jobs]
    await host.stage(await host.delivery(run.dispatches[0], results))
    return [job.job_id for job in response.jobs]


@pytest.mark.parametrize("in_bucket", [False, True])
async def test_download_contains_only_the_requested_job(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings, in_bucket: bool
) -> None:
    storage = Storage(settings.storage)
    await storage.ensure_bucket()
    host = await enroll(pool, caller.workspace_id, storage=storage if in_bucket else None)
    for job_id in await _staged(host, pool):
        response = await caller.http.get(f"/v1/jobs/{job_id}/result")

        assert response.status_code == 200, response.text
        assert [orjson.loads(line) for line in response.content.splitlines()] == [
            {"job": str(job_id), "attempt": 1, "records": [{"of": str(job_id)}]}
        ]
        name = f"job-{job_id}-attempt-1.ndjson"
        assert response.headers["content-disposition"] == f'attachment; filename="{name}"'
        assert response.headers["x-content-type-options"] == "nosniff"
        assert_problem(
            await caller.http.get(f"/v1/jobs/{job_id}/result", params={"attempt": 2}), 404, "result.gone"
        )


async def test_result_with_a_wrong_checksum_is_not_served(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    storage = Storage(settings.storage)
    await storage.ensure_bucket()
    host = await enroll(pool, caller.workspace_id, storage=storage)
    job_id = (await _staged(host, pool))[0]
    await pool.execute("UPDATE job_results SET sha256 = $1", b"x" * 32)

    assert_problem(await caller.http.get(f"/v1/jobs/{job_id}/result"), 409, "result.unreadable")


async def test_attempt_shows_worker_and_redacted_arguments(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    host = await enroll(pool, caller.workspace_id)
    run = await dispatched_run(pool, caller.workspace_id)
    response = await host.claim(run.dispatches[0], "key", 10)
    job = response.jobs[0]
    member = JobOutcome(
        job.job_id,
        job.attempt,
        Outcome.TOOL_FAILED,
        "no answer",
        complete=False,
        reachable=False,
        coverage={},
        argv=["nuclei", "-H", "Authorization: Bearer x", "-u", "https://a.test"],
        tool_version="3.4.1",
    )
    await host.stage(ResultSubmission(host.worker_id, host.incarnation, run.dispatches[0], [member]))

    (attempt,) = (await caller.http.get(f"/v1/jobs/{job.job_id}/attempts")).json()["items"]

    assert (attempt["worker"], attempt["staged_outcome"], attempt["tool_version"]) == (
        "test host",
        "tool_failed",
        "3.4.1",
    )
    assert attempt["argv"] == ["nuclei", "-H", "Authorization: ***", "-u", "https://a.test"]
    assert (attempt["outcome"], attempt["charged"], attempt["result_bytes"]) == (None, False, None)


async def test_each_job_of_a_batch_keeps_its_own_arguments(caller: Caller, pool: Pool) -> None:
    host = await enroll(pool, caller.workspace_id)
    run = await dispatched_run(pool, caller.workspace_id, RunShape(batches=1, jobs_each=3))
    response = await host.claim(run.dispatches[0], "key", 10)
    lists = (["a", "b"], ['{"c":"\\"}', "", "NULL", " d,\n", "é\\"], None)
    members = [
        JobOutcome(job.job_id, 1, Outcome.FATAL, "x", complete=False, reachable=False, coverage={}, argv=argv)
        for job, argv in zip(response.jobs, lists, strict=True)
    ]

    await host.stage(ResultSubmission(host.worker_id, host.incarnation, run.dispatches[0], members))

    rows = await pool.fetch("SELECT job_id, argv FROM job_attempts")
    assert {row["job_id"]: row["argv"] for row in rows} == {
        job.job_id: argv for job, argv in zip(response.jobs, lists, strict=True)
    }


async def test_errors_include_partial_output(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    await dispatched_run(pool, caller.workspace_id)
    job_id = await pool.fetchval("SELECT id FROM jobs")
    await pool.executemany(
        """INSERT INTO job_error_logs (workspace_id, job_id, attempt, outcome, message, partial, digest)
           VALUES ($1, $2, $3, 'tool_failed', $4, $5, $6)""",
        [
            (caller.workspace_id, job_id, 1, "no answer", None, b"a" * 32),
            (caller.workspace_id, job_id, 2, "cut off", '[{"port":80}]', b"b" * 32),
        ],
    )

    items = (await caller.http.get(f"/v1/jobs/{job_id}/errors")).json()["items"]

    assert [(item["attempt"], item["message"], item["partial"]) for item in items] == [
        (2, "cut off", '[{"port":80}]'),
        (1, "no answer", None),
    ]


async def test_job_of_another_workspace_returns_404(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    job_id = (await _staged(await enroll(pool, caller.workspace_id), pool))[0]

    async with api.caller("theirs") as other:
        for view in ("attempts", "errors", "result"):
            assert_problem(await other.http.get(f"/v1/jobs/{job_id}/{view}"), 404, "job.not_found")
