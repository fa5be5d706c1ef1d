"""Which records an export of the audit log has, and what it records about itself."""

import json
from datetime import UTC, datetime
from uuid import UUID

import pytest

from runlane.bridge.events import Actor
from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.workspaces import audit_trail
from tests.support.factories import insert_workspace

pytestmark = pytest.mark.integration

INSERT = """
INSERT INTO audit_events
  (workspace_id, event_id, bus_seq, type, subject, severity, data, occurred_at, actor_id)
VALUES ($1, gen_random_uuid(), $2, $3, 'workspace/x', 'none', $4, $5, $6)
"""
ADD_MEMBER = "INSERT INTO members (workspace_id, subject) VALUES ($1, 'ana') RETURNING id::text"


@pytest.mark.breaks_invariants  # The records have no events.
async def test_export_has_the_matching_records_of_its_workspace_and_records_their_period(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def export(prefix: str | None) -> list[tuple[int, str, str | None]]:
        async with pool.acquire() as conn, conn.transaction():
            parts = audit_trail.export_records(
                conn, workspace_id, [5, 4, 3, 2, 1], prefix, "ndjson", Actor("ci", "api_key")
            )
            records = map(json.loads, b"".join([part async for part in parts]).splitlines())
        return [(each["sequence"], each["action"], each["actor"]) for each in records]

    monkeypatch.setattr(audit_trail, "_EXPORT_PAGE_SIZE", 2)
    other = await insert_workspace(pool, "theirs")
    own_member, their_member = [await pool.fetchval(ADD_MEMBER, each) for each in (workspace_id, other)]
    days = {day: datetime(2026, 5, day, tzinfo=UTC) for day in range(1, 7)}
    rows = [
        (workspace_id, 1, "operation.performed", {"action": "run.cancel"}, days[3], own_member),
        (workspace_id, 2, "api_key.created", {}, days[5], their_member),
        (other, 3, "operation.performed", {"action": "run.cancel"}, days[1], their_member),
        (workspace_id, 4, "operation.performed", {"action": "run.rerun"}, days[2], None),
        (workspace_id, 5, "member.created", {}, days[4], None),
        (workspace_id, 6, "member.created", {}, days[6], None),
    ]
    await pool.executemany(INSERT, rows)

    assert await export(None) == [
        (1, "run.cancel", "ana"),
        (2, "api_key.created", their_member),
        (4, "run.rerun", None),
        (5, "member.created", None),
    ]
    exported = await pool.fetchval("SELECT data FROM outbox WHERE type = 'audit.exported'")
    assert exported == {"first_at": days[2].isoformat(), "last_at": days[5].isoformat(), "events": 4}
    for prefix, sequences in (("run.", [1, 4]), ("operation.", [1, 4]), ("api_", [2]), ("member", [5])):
        assert [each[0] for each in await export(prefix)] == sequences
    with pytest.raises(Invalid, match="nothing to export"):
        await export("run_")
