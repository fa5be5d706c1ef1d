"""Starting, listing and cancelling runs through the API."""

import asyncio
from uuid import UUID, uuid4

import pytest

from runlane.db import idempotency
from runlane.db.connection import Pool
from tests.support.api_harness import ApiHarness, Caller, assert_problem

pytestmark = pytest.mark.integration

TABLES = (
    "job_histories",
    "run_steps",
    "run_needs",
    "run_targets",
    "jobs",
    "commands",
    "assets",
    "idempotency_keys",
)
CYCLE = {
    "name": "circle",
    "jobs": {"a": {"run": "dnsprobe", "needs": ["b"]}, "b": {"run": "portprobe", "needs": ["a"]}},
}


async def _rows(pool: Pool) -> dict[str, int]:
    return {table: await pool.fetchval(f"SELECT count(*) FROM {table}") for table in TABLES}  # noqa: S608


def _discovery(target: str, **more: object) -> dict[str, object]:
    return {"definition": "domain_discovery", "scope": {"targets": [target]}, **more}


async def test_run_is_stored_while_temporal_is_unavailable(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    target = await api.add_target(caller)

    response = await caller.http.post("/v1/runs", json=_discovery(target, name="weekly", priority="high"))

    assert response.status_code == 202
    assert response.json()["status"] == "accepted"
    run_id = response.json()["run_id"]
    assert response.headers["location"] == f"/v1/runs/{run_id}"
    command = await pool.fetchrow("SELECT * FROM commands WHERE kind = 'start_run' AND done_at IS NULL")
    assert command is not None
    assert command["workflow_id"] == f"run/{run_id}"
    run = (await caller.http.get(f"/v1/runs/{run_id}")).json()
    assert (run["name"], run["priority"], run["jobs"], run["targets"]) == (
        "weekly",
        1,
        {"pending": 1},
        [target],
    )
    assert [step["step_id"] for step in run["steps"]] == [
        "subdomains",
        "ports",
        "http",
        "findings",
        "dns_checks",
        "service_checks",
        "udp_checks",
        *("nmap", "nmap_scripts", "httpx", "nuclei"),
    ]
    assert run["steps"][1]["needs"] == ["subdomains"]


async def test_merged_options_are_stored_with_each_step(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    target = await api.add_target(caller)
    config: dict[str, dict[str, object]] = {
        "*": {"resolver": "127.7.0.1:5300"},
        "subdomains": {"wordlist": ["a"]},
    }

    response = await caller.http.post("/v1/runs", json=_discovery(target, config=config))

    assert response.status_code == 202
    rows = await pool.fetch("SELECT step_id, config FROM run_steps ORDER BY position")
    assert rows[0]["config"] == {"resolver": "127.7.0.1:5300", "wordlist": ["a"]}
    own = {"findings": {"report_urls": True}}
    assert all(row["config"] == config["*"] | own.get(row["step_id"], {}) for row in rows[1:])


async def test_invalid_run_is_rejected_without_writing(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    target = await api.add_target(caller)
    unknown_tool = {"name": "x", "jobs": {"a": {"run": "nmap5000"}}}
    before = await _rows(pool)
    for body, status, code, field in [
        (_discovery(target) | {"definition": "no_such"}, 422, "definition.unknown", "definition"),
        (_discovery(target) | {"definition": unknown_tool}, 422, "definition.invalid", "jobs.a.run"),
        (_discovery(target) | {"definition": CYCLE}, 422, "definition.invalid", "jobs.a.needs"),
        (_discovery(target) | {"definition": {}}, 422, "definition.invalid", "jobs"),
        (_discovery(target) | {"scope": {"targets": []}}, 422, "run.no_target", "scope.targets"),
        (_discovery(target) | {"scope": {"targets": [""]}}, 422, "request.invalid", "scope.targets.0"),
        (_discovery(target, scope={"tags": ["x" * 256]}), 422, "request.invalid", "scope.tags.0"),
        (_discovery(target, name="a\x1b[2J"), 422, "request.invalid", "name"),
        (_discovery(target, priority="now"), 422, "request.invalid", "priority"),
        (_discovery(target, colour="red"), 422, "request.invalid", "colour"),
        (_discovery(target, config={"nowhere": {}}), 422, "definition.invalid", "config.nowhere"),
        (_discovery(target, config={"*": {"a": "\0"}}), 422, "request.invalid", "config"),
        (_discovery(target, config={"*": {"a": 2**64}}), 422, "request.invalid", "config"),
    ]:
        problem = assert_problem(await caller.http.post("/v1/runs", json=body), status, code)

        fields = problem["fields"]
        assert isinstance(fields, dict)
        assert field in fields, problem
    assert await _rows(pool) == before


async def test_all_definition_errors_are_reported_at_once(api: ApiHarness, caller: Caller) -> None:
    target = await api.add_target(caller)
    definition = {
        "name": "",
        "jobs": {"a": {"run": "nope", "tolerance": "lots"}, "b": {"needs": ["c"]}},
        "x": 1,
    }

    response = await caller.http.post("/v1/runs", json=_discovery(target) | {"definition": definition})

    fields = assert_problem(response, 422, "definition.invalid")["fields"]
    assert isinstance(fields, dict)
    assert {"name", "x", "jobs.a.run", "jobs.a.tolerance", "jobs.b.run", "jobs.b.needs"} <= fields.keys()


async def test_unknown_target_returns_404_without_writing(caller: Caller, pool: Pool) -> None:
    before = await _rows(pool)

    response = await caller.http.post("/v1/runs", json=_discovery(str(uuid4())))

    assert_problem(response, 404, "target.not_found")
    assert await _rows(pool) == before


async def test_repeated_request_with_idempotency_key_creates_one_run(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    target = await api.add_target(caller)
    headers = {"Idempotency-Key": "monday"}
    reordered = dict(reversed(_discovery(target, config={}).items()))

    first = await caller.http.post("/v1/runs", json=_discovery(target), headers=headers)
    again = await caller.http.post("/v1/runs", json=reordered, headers=headers)

    assert (again.status_code, again.json()) == (first.status_code, first.json())
    assert again.headers["idempotency-replayed"] == "true"
    assert "idempotency-replayed" not in first.headers
    assert await pool.fetchval("SELECT count(*) FROM job_histories") == 1


async def test_same_idempotency_key_with_another_body_is_422(api: ApiHarness, caller: Caller) -> None:
    target = await api.add_target(caller)
    headers = {"Idempotency-Key": "monday"}
    await caller.http.post("/v1/runs", json=_discovery(target), headers=headers)

    response = await caller.http.post("/v1/runs", json=_discovery(target, name="other"), headers=headers)

    assert_problem(response, 422, "idempotency.body_mismatch")


async def test_refused_request_does_not_use_up_its_idempotency_key(api: ApiHarness, caller: Caller) -> None:
    target = await api.add_target(caller)
    headers = {"Idempotency-Key": "monday"}
    rejected = await caller.http.post("/v1/runs", json=_discovery(str(uuid4())), headers=headers)
    assert rejected.status_code == 404

    assert (await caller.http.post("/v1/runs", json=_discovery(target), headers=headers)).status_code == 202


async def test_idempotency_key_is_scoped_to_one_day_and_workspace(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    target = await api.add_target(caller)
    headers = {"Idempotency-Key": "monday"}
    first = await caller.http.post("/v1/runs", json=_discovery(target), headers=headers)

    async with api.caller("theirs") as other:
        their_target = await api.add_target(other)
        other_tenant = await other.http.post("/v1/runs", json=_discovery(their_target), headers=headers)
    await pool.execute("UPDATE idempotency_keys SET created_at = created_at - interval '25 hours'")
    later = await caller.http.post("/v1/runs", json=_discovery(target, name="other"), headers=headers)

    assert other_tenant.status_code == later.status_code == 202
    assert len({response.json()["run_id"] for response in (first, other_tenant, later)}) == 3


async def test_request_in_flight_returns_409_with_retry_after(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    target = await api.add_target(caller)
    request = idempotency.IdempotentRequest(caller.workspace_id, "POST /v1/runs", "monday", b"x" * 32)

    async with pool.acquire() as conn, conn.transaction():
        await idempotency.lock_key(conn, request)
        headers = {"Idempotency-Key": "monday"}
        response = await caller.http.post("/v1/runs", json=_discovery(target), headers=headers)

    assert_problem(response, 409, "idempotency.in_flight")
    assert response.headers["retry-after"] == "1"


async def test_concurrent_identical_requests_create_one_run(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    target = await api.add_target(caller)
    headers = {"Idempotency-Key": "monday"}

    async def send() -> int:
        response = await caller.http.post("/v1/runs", json=_discovery(target), headers=headers)
        return response.status_code

    statuses = await asyncio.gather(*(send() for _ in range(20)))

    assert set(statuses) <= {202, 409}
    assert 202 in statuses
    assert await pool.fetchval("SELECT count(*) FROM job_histories") == 1


@pytest.mark.parametrize("key", ["", " ", "x" * 201, "a b", "ä"])
async def test_malformed_idempotency_key_is_rejected(caller: Caller, key: str) -> None:
    headers = [(b"Idempotency-Key", key.encode())]

    response = await caller.http.post("/v1/runs", json=_discovery(str(uuid4())), headers=headers)

    assert_problem(response, 422, "request.invalid")


async def test_run_cancellation_is_immediate_and_idempotent(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    run_id = await api.start_run(caller, await api.add_target(caller))

    first = await caller.http.post(f"/v1/runs/{run_id}/cancel", json={"reason": "wrong target"})
    again = await caller.http.post(f"/v1/runs/{run_id}/cancel")

    assert first.json() == {
        "run_id": run_id,
        "status": "cancelled",
        "outcome": "cancelled",
        "jobs": 1,
        "finishing": [],
        "clean_up": [],
        "continues": None,
    }
    assert again.json() == first.json() | {"jobs": 0}
    run = (await caller.http.get(f"/v1/runs/{run_id}")).json()
    assert (run["status"], run["jobs"]) == ("cancelled", {"cancelled": 1})
    assert await pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'workflow.run.cancelled'") == 1


async def test_resume_queues_a_workflow_start_only_for_an_open_run(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    run_id = await api.start_run(caller, await api.add_target(caller))

    response = await caller.http.post(f"/v1/runs/{run_id}/resume")
    await caller.http.post(f"/v1/runs/{run_id}/cancel")
    rejected = await caller.http.post(f"/v1/runs/{run_id}/resume")

    assert (response.status_code, response.json()["run_id"]) == (202, run_id)
    assert await pool.fetchval("SELECT count(*) FROM commands WHERE kind = 'start_run'") == 2
    assert_problem(rejected, 409, "run.closed")


async def test_lists_filter_by_status_run_step_and_tool(api: ApiHarness, caller: Caller) -> None:
    target = await api.add_target(caller)
    first, second = await api.start_run(caller, target), await api.start_run(caller, target)
    await caller.http.post(f"/v1/runs/{first}/cancel")

    async def ids(path: str) -> list[str]:
        items = (await caller.http.get(path)).json()["items"]
        return [row.get("run_id", row["id"]) for row in items]

    assert await ids("/v1/runs") == [second, first]
    assert await ids("/v1/runs?sort=created_at") == [first, second]
    assert await ids("/v1/runs?status=cancelled") == [first]
    assert await ids("/v1/runs?status=cancelled&status=accepted&status=running") == [second, first]
    assert await ids(f"/v1/jobs?run={second}") == [second]
    assert await ids("/v1/jobs?status=pending&step=subdomains&tool=dnsprobe") == [second]
    assert await ids("/v1/jobs?tool=portprobe") == []


@pytest.mark.parametrize("name", ["worker", "host_id", "category"])
async def test_jobs_can_be_looked_up_by(api: ApiHarness, caller: Caller, pool: Pool, name: str) -> None:
    target = await api.add_target(caller)
    wanted, _ = [await api.start_run(caller, target) for _ in range(2)]
    await caller.http.post(f"/v1/runs/{wanted}/cancel")
    (job,) = await pool.fetch(
        """
        WITH worker AS (
          INSERT INTO workers (tenancy, workspace_id, name, token_digest)
          VALUES ('workspace', $1, 'w', sha256('w')) RETURNING id
        ), asset AS (
          INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
          VALUES ($1, $2, 'wanted.test', now(), now()) RETURNING id
        )
        UPDATE jobs SET worker_id = (TABLE worker), asset_id = (TABLE asset), category = 'screenshot'
        WHERE run_id = $3 RETURNING worker_id AS worker, asset_id AS host_id, category
        """,
        caller.workspace_id,
        UUID(target),
        UUID(wanted),
    )

    found = (await caller.http.get(f"/v1/jobs?{name}={job[name]}")).json()

    assert [each["run_id"] for each in found["items"]] == [wanted]


async def test_job_shows_attempts_and_errors(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    run_id = await api.start_run(caller, await api.add_target(caller))
    job_id = (await caller.http.get("/v1/jobs")).json()["items"][0]["id"]
    await pool.execute("UPDATE jobs SET attempt = 1, failures = 1")
    await pool.execute(
        """
        WITH worker AS (
          INSERT INTO workers (tenancy, workspace_id, name, token_digest) VALUES ('workspace', $1, 'w', $3)
          RETURNING id
        ), attempt AS (
          INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation,
                                    claim_key, ended_at, outcome, charged, argv)
          SELECT $2, 1, $1, uuidv7(), id, uuidv7(), 'k', clock_timestamp(), 'tool_failed', true, '{dig,-x}'
          FROM worker
        )
        INSERT INTO job_error_logs (workspace_id, job_id, attempt, outcome, message, digest)
        VALUES ($1, $2, 1, 'tool_failed', 'no answer', $3)
        """,
        caller.workspace_id,
        UUID(job_id),
        b"d" * 32,
    )

    job = (await caller.http.get(f"/v1/jobs/{job_id}")).json()

    assert job["run_id"] == run_id
    assert [(a["attempt"], a["outcome"], a["charged"], a["argv"]) for a in job["attempts"]] == [
        (1, "tool_failed", True, ["dig", "-x"])
    ]
    assert [(e["message"], e["occurrences"]) for e in job["errors"]] == [("no answer", 1)]


async def test_refusals_keep_their_hints(caller: Caller) -> None:
    body = await caller.http.post("/v1/runs", json={"definition": "x", "scope": {"target": []}})
    query = await caller.http.get("/v1/runs?staus=failed")
    anonymous = await caller.http.get("/v1/runs", headers={"Authorization": ""})

    assert "did you mean `targets`?" in body.json()["fields"]["scope.target"]
    assert "did you mean `status`?" in query.json()["fields"]["staus"]
    assert "`Bearer`. Create one" in anonymous.json()["detail"]
