"""A saved workflow of orders, and a cheap way to have thousands of its runs."""

from typing import Any, Final

from runlane.db.connection import Pool
from tests.support.api_harness import Caller

CHECKOUT: Final = {
    "name": "checkout",
    "key": {"input": "order_id"},
    "jobs": {"review": {"run": "approval", "config": {"message": "Accept this order?"}}},
}

_COPY_RUN: Final = """
WITH runs AS (
  INSERT INTO job_histories
  SELECT copy.* FROM job_histories h, unnest($2::int[]) n, jsonb_populate_record(h, jsonb_build_object(
    'id', uuidv7(), 'key', h.name || '/' || n, 'created_at', clock_timestamp(),
    'input', h.input || jsonb_build_object('order_id', n::text))) copy
  WHERE h.id = $1 RETURNING id
), steps AS (
  INSERT INTO run_steps
  SELECT copy.* FROM run_steps s, runs, jsonb_populate_record(s, jsonb_build_object('run_id', runs.id)) copy
  WHERE s.run_id = $1
)
INSERT INTO jobs
SELECT copy.* FROM jobs j, runs,
  jsonb_populate_record(j, jsonb_build_object('id', uuidv7(), 'run_id', runs.id, 'subject_id', runs.id)) copy
WHERE j.run_id = $1
"""


async def place_order(caller: Caller, order_id: object, **values: object) -> str:
    """Start a run of `checkout`, which asks for an approval, and return its id."""
    (await caller.http.put("/v1/definitions", json={"definition": CHECKOUT})).raise_for_status()
    body = {"definition": "checkout", "input": {"order_id": str(order_id), **values}}
    return str((await caller.http.post("/v1/runs", json=body)).raise_for_status().json()["run_id"])


async def copy_order(pool: Pool, run_id: str, order_ids: range) -> None:
    """Copy a run's rows for other orders. They have no events, so mark the test `breaks_invariants`."""
    await pool.execute(_COPY_RUN, run_id, list(order_ids))


async def list_runs(caller: Caller, **filters: Any) -> list[Any]:
    return list((await caller.http.get("/v1/runs", params=filters)).raise_for_status().json()["items"])
