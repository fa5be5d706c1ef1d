"""Dry runs through the API."""

from uuid import uuid4

import pytest

from runlane.core import names
from runlane.db.connection import Pool
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.scanner.scan_host import enroll

pytestmark = [pytest.mark.integration, pytest.mark.ci]

EVERY_TABLE = """
SELECT relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = 'public' AND c.relkind = 'r' AND has_table_privilege(c.oid, 'INSERT') ORDER BY 1
"""


async def _rows(pool: Pool) -> dict[str, int]:
    tables = [row[0] for row in await pool.fetch(EVERY_TABLE)]
    return {table: await pool.fetchval(f"SELECT count(*) FROM {table}") for table in tables}  # noqa: S608


async def test_plan_reports_jobs_and_workers_without_writing(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    targets = [await api.add_target(caller, f"h{number}.lab.test") for number in range(3)]
    body = {
        "definition": "domain_discovery",
        "scope": {"targets": targets},
        "config": {"*": {"timeout_s": 5}},
    }
    before = await _rows(pool)

    missing = await caller.http.post("/v1/runs?plan=true", json=body)
    after = await _rows(pool)
    await enroll(pool, caller.workspace_id, slots=7)
    served = (await caller.http.post("/v1/runs?plan=true", json=body)).json()

    assert missing.status_code == 200, missing.text
    assert missing.json()["missing"] == ["no live worker for the toolset probe"]
    assert after == before
    assert served["missing"] == []
    first, second = served["steps"][:2]
    assert (first["step_id"], first["jobs"], first["is_exact"]) == ("subdomains", 3, True)
    assert first["routes"] == [
        {
            "task_queue": names.scan_queue(caller.workspace_id, "probe"),
            "network": None,
            "jobs": 3,
            "slots": 7,
        }
    ]
    # The targets are already assets, and the first step may discover more.
    assert (second["step_id"], second["jobs"], second["is_exact"]) == ("ports", 3, False)


async def test_plan_is_validated_like_a_start(api: ApiHarness, caller: Caller) -> None:
    target = await api.add_target(caller)
    for body, query, status, code in (
        (
            {"definition": "domain_discovery", "scope": {"targets": [str(uuid4())]}},
            "plan=true",
            404,
            "target.not_found",
        ),
        ({"definition": "no_such", "scope": {"targets": [target]}}, "plan=true", 422, "definition.unknown"),
        (
            {"definition": "domain_discovery", "scope": {"targets": [target]}},
            "plan=perhaps",
            422,
            "request.invalid",
        ),
        (
            {"definition": "domain_discovery", "scope": {"targets": [target]}},
            "dry=true",
            422,
            "request.invalid",
        ),
    ):
        assert_problem(await caller.http.post(f"/v1/runs?{query}", json=body), status, code)
