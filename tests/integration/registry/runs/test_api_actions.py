"""Cancelling, rerunning and pausing through the API."""

from dataclasses import dataclass
from uuid import UUID, uuid4

import pytest

from runlane.db.connection import Pool
from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.api_harness import ApiHarness, Caller, assert_problem

pytestmark = pytest.mark.integration

GRAPH = {
    "name": "test",
    "jobs": {
        "a": {"run": "noop"},
        "b": {"run": "noop", "needs": ["a"]},
        "c": {"run": "noop", "needs": ["b"]},
        "side": {"run": "noop"},
    },
}


@dataclass(frozen=True, slots=True)
class IdleRun:
    """A run without a workflow, and a job of its step `a`."""

    run: str
    job: str


async def start(api: ApiHarness, caller: Caller) -> IdleRun:
    target = await api.add_target(caller)
    response = await caller.http.post("/v1/runs", json={"definition": GRAPH, "scope": {"targets": [target]}})
    run = str(response.json()["run_id"])
    jobs = (await caller.http.get("/v1/jobs", params={"run": run, "step": "a"})).json()["items"]
    return IdleRun(run, jobs[0]["id"])


async def audited_actions(pool: Pool) -> list[str]:
    """Return the audited actions in order, checking that each has an actor."""
    rows = await pool.fetch(
        """SELECT data ->> 'action' AS action, attributes ->> 'actortype' AS by FROM outbox
           WHERE data ? 'action' ORDER BY id"""
    )
    assert {row["by"] for row in rows} <= {"api_key"}
    return [row["action"] for row in rows]


async def end_jobs(pool: Pool, run: str, step: str) -> None:
    """Mark a step's jobs as failed without emitting events."""
    await pool.execute(
        """UPDATE jobs SET status = 'failed', completed_at = clock_timestamp(), reason = 'fatal'
           WHERE run_id = $1 AND step_id = $2 AND completed_at IS NULL""",
        UUID(run),
        step,
    )


async def test_actions_on_another_workspace_return_404(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    async with api.caller("theirs") as other_tenant:
        other = await start(api, other_tenant)
        paused = await other_tenant.http.post(f"/v1/runs/{other.run}/pause")
        operation = await other_tenant.http.post("/v1/jobs/cancel", json={"tool": "webprobe"})
    step = f"/v1/runs/{other.run}/steps/a"
    before = await audited_actions(pool)

    for path, body, code in [
        (f"/v1/jobs/{other.job}/cancel", {}, "job.not_found"),
        (f"/v1/jobs/{other.job}/rerun", {}, "job.not_found"),
        ("/v1/jobs/cancel", {"run": other.run}, "run.not_found"),
        ("/v1/jobs/cancel", {"scope": {"targets": [str(uuid4())]}}, "target.not_found"),
        (f"{step}/cancel", {}, "run.not_found"),
        (f"/v1/runs/{other.run}/rerun", {}, "run.not_found"),
        (f"/v1/runs/{other.run}/pause", {}, "run.not_found"),
        (f"/v1/runs/{other.run}/resume", {}, "run.not_found"),
        (f"/v1/operations/{operation.json()['id']}/abort", {}, "operation.not_found"),
    ]:
        assert_problem(await caller.http.post(path, json=body), 404, code)
    assert_problem(await caller.http.delete(f"/v1/pauses/{paused.json()['id']}"), 404, "pause.not_found")
    response = await caller.http.get(f"/v1/operations/{operation.json()['id']}")
    assert_problem(response, 404, "operation.not_found")
    assert (await caller.http.get("/v1/pauses")).json() == {"items": []}
    assert (await caller.http.get("/v1/operations")).json()["items"] == []
    assert await audited_actions(pool) == before


async def test_job_cancellation_is_idempotent_and_final(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    started = await start(api, caller)
    path = f"/v1/jobs/{started.job}/cancel"

    first = await caller.http.post(path, json={"reason": "wrong scope"})
    again = await caller.http.post(path, json={"reason": "once more"})

    assert (first.json()["changed"], again.json()["changed"]) == (True, False)
    job = (await caller.http.get(f"/v1/jobs/{started.job}")).json()
    assert (job["status"], job["reason"]) == ("cancelled", "wrong scope")
    assert await audited_actions(pool) == ["job.cancel"]
    assert await pool.fetchval("SELECT nudged_at IS NOT NULL FROM job_histories")


@pytest.mark.breaks_invariants  # jobs end without their events
async def test_invalid_actions_return_stable_error_codes(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    started = await start(api, caller)
    step = f"/v1/runs/{started.run}/steps"
    assert_problem(await caller.http.post(f"/v1/jobs/{started.job}/rerun"), 409, "job.not_final")
    assert_problem(await caller.http.post(f"/v1/runs/{started.run}/rerun"), 409, "run.open")
    response = await caller.http.post(f"/v1/runs/{started.run}/rerun", json={"from_step": "a"})
    assert_problem(response, 409, "run.open")
    response = await caller.http.post(f"/v1/runs/{started.run}/rerun", json={"from_step": "nothing"})
    assert_problem(response, 404, "step.not_found")
    assert_problem(await caller.http.post(f"{step}/nothing/cancel"), 404, "step.not_found")
    assert_problem(await caller.http.post("/v1/jobs/cancel", json={}), 422, "filter.empty")
    response = await caller.http.post("/v1/jobs/cancel", json={"status": "completed"})
    assert_problem(response, 422, "request.invalid")
    response = await caller.http.post("/v1/pauses", json={"toolset": "nothing"})
    assert_problem(response, 422, "toolset.unknown")

    await end_jobs(pool, started.run, "a")
    await pool.execute("UPDATE run_steps SET status = 'failed', closed_at = now() WHERE step_id = 'a'")
    assert_problem(await caller.http.post(f"/v1/jobs/{started.job}/cancel"), 409, "job.final")
    assert_problem(await caller.http.post(f"{step}/a/cancel"), 409, "step.closed")

    await caller.http.post(f"/v1/runs/{started.run}/cancel")
    for path in (f"{step}/a/cancel", f"/v1/runs/{started.run}/pause", f"/v1/runs/{started.run}/resume"):
        assert_problem(await caller.http.post(path, json={}), 409, "run.closed")


async def test_cancelling_a_step_affects_only_its_jobs(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    started = await start(api, caller)
    path = f"/v1/runs/{started.run}/steps/a/cancel"

    first = await caller.http.post(path, json={"reason": "too loud"})
    again = await caller.http.post(path)

    assert (first.json()["jobs"], again.json()["jobs"]) == (1, 0)
    run = (await caller.http.get(f"/v1/runs/{started.run}")).json()
    assert {s["step_id"]: s["status"] for s in run["steps"]} == {
        "a": "cancelled", "b": "waiting", "c": "waiting", "side": "running",
    }  # fmt: skip
    assert run["jobs"] == {"cancelled": 1, "pending": 1}
    assert await audited_actions(pool) == ["step.cancel"]
    assert await pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'workflow.step.cancelled'") == 1


async def test_bulk_cancel_honors_the_idempotency_key(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    await start(api, caller)
    headers = {"Idempotency-Key": "k1"}

    first = await caller.http.post("/v1/jobs/cancel", json={"step": "a"}, headers=headers)
    again = await caller.http.post("/v1/jobs/cancel", json={"step": "a"}, headers=headers)
    other = await caller.http.post("/v1/jobs/cancel", json={"step": "b"}, headers=headers)

    assert first.status_code == again.status_code == 202
    assert first.json() == again.json()
    assert (first.json()["changed"], first.json()["filter"]) == (1, {"step_id": "a"})
    assert_problem(other, 422, "idempotency.body_mismatch")
    shown = await caller.http.get(first.headers["location"])
    assert shown.json() == first.json()
    assert await pool.fetchval("SELECT count(*) FROM operations") == 1


@pytest.mark.breaks_invariants  # jobs end without their events
async def test_job_rerun_needs_a_new_run_only_if_its_step_ended(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    started = await start(api, caller)
    path = f"/v1/jobs/{started.job}/rerun"
    await end_jobs(pool, started.run, "a")
    await pool.execute("UPDATE jobs SET retryable = true WHERE id = $1", UUID(started.job))

    inside = (await caller.http.post(path)).json()
    again = (await caller.http.post(path)).json()

    assert inside == {"run_id": started.run, "job_id": inside["job_id"], "changed": True}
    assert again == {**inside, "changed": False}
    assert not await pool.fetchval("SELECT retryable FROM jobs WHERE id = $1", UUID(started.job))
    row = await pool.fetchrow("SELECT * FROM jobs WHERE id = $1", UUID(inside["job_id"]))
    assert row is not None
    assert (str(row["retry_of"]), row["generation"], row["status"]) == (started.job, 1, "pending")
    retried = await pool.fetchval("SELECT data ->> 'retry_job_id' FROM outbox WHERE type = 'job.retried'")
    assert retried == inside["job_id"]

    await end_jobs(pool, started.run, "a")
    await pool.execute("UPDATE run_steps SET status = 'failed', closed_at = now() WHERE step_id = 'a'")
    headers = {"Idempotency-Key": "k1"}
    body = {"follow": True}
    separate = await caller.http.post(path, json=body, headers=headers)
    repeated = await caller.http.post(path, json=body, headers=headers)

    assert separate.json() == repeated.json()
    run = (await caller.http.get(f"/v1/runs/{separate.json()['run_id']}")).json()
    assert (run["rerun_of"], run["trigger"], run["jobs"]) == (started.run, "rerun", {"pending": 1})
    assert [(s["step_id"], s["status"], s["needs"]) for s in run["steps"]] == [
        ("a", "running", []), ("b", "waiting", ["a"]), ("c", "waiting", ["b"]), ("side", "skipped", []),
    ]  # fmt: skip
    assert await pool.fetchval("SELECT count(*) FROM commands WHERE kind = 'start_run'") == 2
    assert await audited_actions(pool) == ["job.rerun", "job.rerun"]


async def test_rerun_repeats_the_unfinished_steps_above_in_their_scope(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    started = await start(api, caller)
    await caller.http.post(f"/v1/runs/{started.run}/cancel")
    scope = await pool.fetchval("SELECT scope_as_of FROM run_steps WHERE step_id = 'a'")

    again = (await caller.http.post(f"/v1/runs/{started.run}/rerun", json={"from_step": "b"})).json()

    steps = "SELECT step_id, status, scope_as_of FROM run_steps WHERE run_id = $1 ORDER BY position"
    assert list(map(tuple, await pool.fetch(steps, again["run_id"]))) == [
        ("a", "running", scope), ("b", "waiting", None), ("c", "waiting", None), ("side", "cancelled", None),
    ]  # fmt: skip
    assert (await caller.http.get(f"/v1/runs/{again['run_id']}")).json()["jobs"] == {"pending": 1}
    assert await audited_actions(pool) == ["run.cancel", "run.rerun"]


async def test_active_pauses_are_listed_with_author_and_reason(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    started = await start(api, caller)
    pepper = api.settings.key_pepper.get_secret_value().encode()
    async with pool.acquire() as conn:
        key = await create_key(conn, NewKey("platform", None, [Permission.PLATFORM_ADMIN]), pepper)
    body = {"reason": "the customer called"}

    run = (await caller.http.post(f"/v1/runs/{started.run}/pause", json=body)).json()
    again = (await caller.http.post(f"/v1/runs/{started.run}/pause", json={"reason": "other"})).json()
    tools = (await caller.http.post("/v1/pauses", json={"toolset": "probe"})).json()
    whole = (await caller.http.post("/v1/pauses")).json()
    async with api.client(key.plaintext) as operator:
        everything = (await operator.post("/v1/platform/pauses", json={"reason": "upgrade"})).json()
        listed = (await caller.http.get("/v1/pauses")).json()["items"]
        assert_problem(await caller.http.post("/v1/platform/pauses"), 403, "key.permission")
        assert_problem(await caller.http.delete(f"/v1/pauses/{everything['id']}"), 404, "pause.not_found")
        lifted = (await operator.delete(f"/v1/platform/pauses/{everything['id']}")).json()
    resumed = await caller.http.post(f"/v1/runs/{started.run}/resume")
    for pause in (tools, whole):
        for _ in range(2):
            assert (await caller.http.delete(f"/v1/pauses/{pause['id']}")).status_code == 200

    assert again == run
    assert [(p["level"], p["created_by"], p["reason"]) for p in listed] == [
        ("run", "test", "the customer called"), ("toolset", "test", None), ("workspace", "test", None),
        ("platform", "platform", "upgrade"),
    ]  # fmt: skip
    assert lifted["resumed_by"] == "platform"
    assert resumed.status_code == 202
    assert (await caller.http.get("/v1/pauses")).json() == {"items": []}
    assert (
        await audited_actions(pool)
        == ["pause.set"] * 4 + ["pause.lift"] * 2 + ["run.resume"] + ["pause.lift"] * 2
    )
