"""The migration to one stop request and one list of reasons keeps what the API says about each run."""

from typing import Any
from uuid import UUID

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Connection, open_pool
from runlane.local.embedded.supervisor import Stack
from runlane.registry.inspection import queries
from runlane.registry.runs.cancel import TIMED_OUT
from runlane.registry.runs.lookups import lock_run
from runlane_sdk._engine.run_state import StopRequest
from tests.integration.db.test_schema_migrations import empty_database, migrate_to

pytestmark = pytest.mark.integration

ANN = AuditContext(name="ann", reason="Wrong order")
CANCEL = {"cancellation": "pending", "cancel_request": {"audit": ANN.as_json(), "is_timeout": False}}
TIMEOUT = {"cancellation": "pending", "cancel_request": {"audit": TIMED_OUT.as_json(), "is_timeout": True}}
CHAIN = {"chain_cancel_request": ANN.as_json()}
TOO_LATE = {"cancellation": "too_late"}

# The old columns, and then the API's `cancellation`, the pending request, and whether the chain is stopped.
STOPS: list[tuple[dict[str, Any], str | None, StopRequest | None, bool]] = [
    ({}, None, None, False),
    (CANCEL, "pending", StopRequest.CANCEL, False),
    (TIMEOUT, "pending", StopRequest.TIMEOUT, False),
    (TOO_LATE, "too_late", None, False),
    (CHAIN, None, None, True),
    (CANCEL | CHAIN, "pending", StopRequest.CANCEL, True),
    (TIMEOUT | CHAIN, "pending", StopRequest.TIMEOUT, True),
    (TOO_LATE | CHAIN, "too_late", None, True),
]

LISTED = [
    {"code": "blackout", "step_id": "web", "text": "Weekend"},
    {"code": "paused", "step_id": "a", "text": "paused"},
    {"code": "paused", "step_id": "b", "text": "paused"},
]

# The old sentence and list, and then the code and step of each reason. 0.1.0 and 0.2.0 wrote no list.
REASONS: list[tuple[str | None, list[dict[str, str]], list[tuple[str, str]]]] = [
    (None, [], []),
    ("Weekend; paused", LISTED, [("blackout", "web"), ("paused", "a"), ("paused", "b")]),
    ("paused", [], [("paused", "")]),
    ("step gate awaits approval", [], [("approval", "gate")]),
    ("no live worker; step gate awaits approval", [], [("other", "")]),
    ("no live worker", LISTED, [("other", "")]),
    (None, LISTED, []),
]

_INSERT_RUN = """
INSERT INTO job_histories (
  workspace_id, name, definition, cancellation, cancel_request, chain_cancel_request, blocked_reason,
  blocked_reasons)
SELECT id, 'order', '{}', cancellation, cancel_request, chain_cancel_request, blocked_reason,
  coalesce(blocked_reasons, '[]')
FROM (SELECT $1::uuid AS id) workspace, jsonb_to_record($2) AS old (
  cancellation text, cancel_request jsonb, chain_cancel_request jsonb, blocked_reason text,
  blocked_reasons jsonb)
RETURNING workspace_id, id
"""


async def insert_run(conn: Connection, columns: dict[str, Any]) -> tuple[UUID, UUID]:
    """Store a run in a workspace of its own, and return the IDs of both."""
    workspace_id = await conn.fetchval("INSERT INTO workspaces (name) VALUES ('w' || uuidv7()) RETURNING id")
    ((workspace_id, run_id),) = await conn.fetch(_INSERT_RUN, workspace_id, columns)
    return workspace_id, run_id


async def test_stop_requests_and_reasons_of_earlier_releases_are_kept(stack: Stack) -> None:
    async with empty_database(stack) as database:
        await migrate_to(database, "failure_causes")
        async with await open_pool(database.system, size=2) as pool, pool.acquire() as conn:
            stopped = [await insert_run(conn, columns) for columns, *_ in STOPS]
            blocked = [
                await insert_run(conn, {"blocked_reason": sentence, "blocked_reasons": listed})
                for sentence, listed, _ in REASONS
            ]

        await migrate_to(database, "head")

        async with await open_pool(database.system, size=2) as pool, pool.acquire() as conn:
            for ids, (_, shown, pending, stops_chain) in zip(stopped, STOPS, strict=True):
                run = await lock_run(conn, *ids)
                assert (await queries.get_run_summary(conn, *ids)).cancellation == shown
                assert (run.pending_stop, bool(run.chain_stop)) == (pending, stops_chain)
                if stops_chain or pending is StopRequest.CANCEL:
                    assert run.stop_request
                    assert AuditContext.from_json(run.stop_request.audit) == ANN
            for ids, (sentence, _, expected) in zip(blocked, REASONS, strict=True):
                found = await queries.get_run_summary(conn, *ids)
                assert found.blocked_reason == sentence
                assert [(each.code, each.step_id) for each in found.blocked_reasons] == expected
