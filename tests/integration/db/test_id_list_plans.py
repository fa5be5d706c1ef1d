"""Statements that take many ids do not compare each id with each row of a newly created workspace."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool, open_connection, open_pool, workspace_transaction
from runlane.db.query import to_sql
from runlane.inventory.findings import triage
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.merging import assets
from runlane.inventory.projects import membership
from runlane.knowledge.documents import truth
from runlane.registry.lifecycle import wakeups
from runlane.registry.policies import rate_limits
from tests.support.databases import Database
from tests.support.factories import LOCATE_FINDINGS, insert_workspace
from tests.support.query_plans import count_discarded_rows, count_rows_read

# Rows are inserted without events.
pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants, pytest.mark.slow]

ROWS = 2_000
"""In a smaller table without statistics, every index on `workspace_id` looks equally selective."""
CHOSEN = 100

# Every asset is in two projects. It matches all rules of the project "all", and "none" has no rules.
POPULATE = """
WITH run AS (
  INSERT INTO job_histories (workspace_id, name, definition)
  SELECT $1, n || '.test', '{}' FROM generate_series(1, $2) n RETURNING id, name
), target AS (
  INSERT INTO targets (workspace_id, kind, value)
  SELECT $1, 'domain', n || '.test' FROM generate_series(1, $2) n RETURNING id, value
), run_target AS (
  INSERT INTO run_targets (workspace_id, run_id, target_id)
  SELECT $1, r.id, t.id FROM target t, run r WHERE r.name = '1.test'
), asset AS (
  INSERT INTO assets (workspace_id, target_id, run_id, value, first_seen, last_seen)
  SELECT $1, t.id, r.id, t.value, now(), now() FROM target t JOIN run r ON r.name = t.value
  RETURNING id, run_id
), service AS (
  INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
  SELECT $1, id, 443, 'tcp', now(), now() FROM asset RETURNING id
), technology AS (
  INSERT INTO technologies (workspace_id, service_id, name, first_seen, last_seen)
  SELECT $1, id, 'nginx', now(), now() FROM service
), finding AS (
  INSERT INTO vulnerabilities (workspace_id, asset_id, run_id, check_id, name, severity, fingerprint,
                               first_seen, last_seen)
  SELECT $1, id, run_id, 'check', 'Check', 'info', sha256(uuid_send(id)), now(), now() FROM asset
), project AS (
  INSERT INTO projects (workspace_id, name) VALUES ($1, 'all'), ($1, 'none') RETURNING id, name
), rule AS (
  INSERT INTO project_rules (workspace_id, project_id, kind, value)
  SELECT $1, id, kind, value
  FROM project, (VALUES ('port', '443'), ('technology', 'nginx'), ('severity', 'info')) r (kind, value)
  WHERE name = 'all'
), member AS (
  INSERT INTO project_assets (workspace_id, project_id, asset_id)
  SELECT $1, p.id, a.id FROM project p, asset a
), publication AS (
  INSERT INTO knowledge_publications (workspace_id, uri, is_fetched) VALUES ($1, 'feed', false) RETURNING id
), doc AS (
  INSERT INTO knowledge_docs (workspace_id, publication_id, sha256, content, confirmed_at, title)
  SELECT $1, s.id, sha256(uuid_send(t.id)), '', now() - interval '1 year', t.value
  FROM publication s, target t
  RETURNING id, publication_id, title
), slot AS (
  INSERT INTO knowledge_slots (workspace_id, subject, predicate, product, accepted, state)
  SELECT $1, value, 'severity', '', '{high}', 'agreed' FROM target RETURNING id, subject
), claim AS (
  INSERT INTO knowledge_claims (workspace_id, slot_id, publication_id, doc_id, lineage, fingerprint,
    publisher, rank, method, value, title, node_id, locator, quote, status, stated_at)
  SELECT $1, s.id, d.publication_id, d.id, s.subject, '', '', 'vendor', 'record', 'high', 'Title', d.id,
         '', '', 'active', now()
  FROM slot s JOIN doc d ON d.title = s.subject
)
INSERT INTO workflow_definitions (workspace_id, name, body)
SELECT $1, 'scan', format('{"on": [{"types": ["added"], "scope": {"projects": ["%s"]}}]}', id)::jsonb
FROM project WHERE name = 'all'
"""


@pytest.fixture
def planner() -> Mapping[str, str]:
    """Leave only nested loops, as in a queue worker or in a cached plan that expects ten ids."""
    return {"enable_hashjoin": "off", "enable_mergejoin": "off"}


async def populate(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SET LOCAL enable_hashjoin = on; SET LOCAL enable_nestloop = off")
        await conn.execute(POPULATE, workspace_id, ROWS)
        await conn.execute(LOCATE_FINDINGS)
        await conn.execute("DISCARD PLANS")


@pytest_asyncio.fixture(params=["outdated statistics", "no statistics"])
async def new(pool: Pool, database: Database, workspace_id: UUID, request: pytest.FixtureRequest) -> UUID:
    """A workspace with `ROWS` rows per table that the planner does not know about."""
    if request.param == "outdated statistics":
        await populate(pool, workspace_id)
        async with open_connection(database.owner) as owner:
            await owner.execute("ANALYZE")
    new = await insert_workspace(pool, "new", [])
    await populate(pool, new)
    return new


async def choose(pool: Pool, workspace_id: UUID, table: str) -> list[UUID]:
    sql = f"SELECT id FROM {table} WHERE workspace_id = $1 ORDER BY id DESC LIMIT $2"  # noqa: S608
    return [row["id"] for row in await pool.fetch(sql, workspace_id, CHOSEN)]


async def test_membership_reads_only_the_chosen_assets(pool: Pool, new: UUID) -> None:
    asset_ids, services, findings, runs, projects = [
        await choose(pool, new, table)
        for table in ("assets", "asset_services", "vulnerabilities", "job_histories", "projects")
    ]
    project_id = await pool.fetchval("SELECT id FROM projects WHERE workspace_id = $1 AND name = 'all'", new)
    nulls = [None] * CHOSEN
    added = {
        "project_ids": [project_id] * CHOSEN,
        "asset_ids": asset_ids,
        "run_ids": runs,
        "hops": [0] * CHOSEN,
    }
    statements: dict[str, tuple[str, *tuple[object, ...]]] = {
        "origins": (membership._ASSET_ORIGINS, new, nulls, services, findings, nulls),
        "chunk": (membership.NEXT_ASSETS, new, None, datetime.now(UTC), CHOSEN),
        "sync": to_sql(
            membership.SYNC_MEMBERSHIP, workspace_id=new, asset_ids=asset_ids, project_ids=projects
        ),
        "asset triggers": to_sql(membership._QUEUE_ASSET_TRIGGERS, workspace_id=new, event="added", **added),
        "finding triggers": to_sql(
            membership._QUEUE_FINDING_TRIGGERS,
            workspace_id=new,
            event="added",
            ids=findings,
            run_ids=added["run_ids"],
        ),
    }

    discarded = {name: await count_discarded_rows(pool, *statement) for name, statement in statements.items()}

    assert max(discarded.values()) <= 20 * CHOSEN, discarded  # Six facts per asset meet three rules.


async def test_origins_of_changes_are_looked_up_under_row_level_security(
    pool: Pool, database: Database, workspace_id: UUID
) -> None:
    await populate(pool, workspace_id)
    async with open_connection(database.owner) as owner:
        await owner.execute("ANALYZE")
    services, nulls = await choose(pool, workspace_id, "asset_services"), [None] * CHOSEN
    statement = (membership._ASSET_ORIGINS, workspace_id, nulls, services, nulls, nulls)

    async with (
        await open_pool(database.api, size=1, name="test") as api_pool,
        workspace_transaction(api_pool, workspace_id) as conn,
    ):
        assert len(await conn.fetch(*statement)) == CHOSEN
        assert await count_discarded_rows(conn, *statement) <= CHOSEN


async def test_no_statement_of_triage_reads_a_finding_twice(
    pool: Pool, database: Database, planner: Mapping[str, str], new: UUID
) -> None:
    ids = await choose(pool, new, "vulnerabilities")

    # Row-level security adds a workspace condition, which affects the plan.
    async with (
        await open_pool(database.api, size=1, name="test", planner=planner) as api_pool,
        workspace_transaction(api_pool, new) as conn,
    ):
        logged: list[Any] = []
        with conn.query_logger(logged.append):
            await triage.update_findings(conn, new, ids, {"status": FindingStatus.ACCEPTED}, AuditContext())
        discarded = [
            await count_discarded_rows(conn, each.query, *each.args)
            for each in logged
            if " vulnerabilities" in each.query
        ]
        await conn.execute("ROLLBACK AND CHAIN")

    assert len(discarded) <= 4
    assert max(discarded) <= ROWS


async def test_staleness_reads_only_the_chosen_slots(pool: Pool, new: UUID) -> None:
    args = (new, await choose(pool, new, "knowledge_slots"), {"severity": 30}, truth.STALE_ABOVE)

    assert await count_discarded_rows(pool, truth._UPDATE_STALENESS, *args) <= CHOSEN


async def test_name_lookups_read_only_the_chosen_targets(pool: Pool, new: UUID) -> None:
    targets = await choose(pool, new, "targets")

    names = to_sql(
        assets._KNOWN_NAMES, workspace_id=new, run_id=None, target_ids=targets, zone=None, limit=10
    )
    assert await count_discarded_rows(pool, *names) <= CHOSEN
    assert await count_discarded_rows(pool, rate_limits._NAMES, new, targets) <= CHOSEN


@pytest_asyncio.fixture
async def run_id(pool: Pool, new: UUID) -> UUID:
    """A run of all targets of the new workspace, which has a trigger for failed runs."""
    run_id: UUID = await pool.fetchval("SELECT run_id FROM run_targets WHERE workspace_id = $1", new)
    await pool.execute(
        "INSERT INTO workflow_definitions (workspace_id, name, body) VALUES ($1, 'follow-up', $2)",
        new,
        {"on": ["run.failed"]},
    )
    return run_id


async def test_run_end_reads_the_targets_only_if_a_trigger_matches(pool: Pool, run_id: UUID) -> None:
    statement = ("run_targets", wakeups._QUEUE_RUN_END)

    assert await count_rows_read(pool, *statement, run_id=run_id, event="run.completed", event_id=None) == 0
    # One more row tells whether the run has any targets.
    assert (
        await count_rows_read(pool, *statement, run_id=run_id, event="run.failed", event_id=None) == ROWS + 1
    )
    assert await pool.fetchval("SELECT count(*) FROM pending_triggers WHERE run_id = $1", run_id) == ROWS


async def test_run_end_looks_up_each_target_by_id(
    database: Database, planner: Mapping[str, str], new: UUID, run_id: UUID
) -> None:
    async with (
        await open_pool(database.api, size=1, name="test", planner=planner) as api_pool,
        workspace_transaction(api_pool, new) as conn,
    ):
        read = await count_rows_read(
            conn, "targets", wakeups._QUEUE_RUN_END, run_id=run_id, event="run.failed", event_id=None
        )

    assert read == ROWS


async def test_ids_of_another_workspace_are_ignored(pool: Pool, workspace_id: UUID) -> None:
    other = await insert_workspace(pool, "other", [])
    await pool.execute(POPULATE, other, 1)
    await pool.execute(LOCATE_FINDINGS)
    asset_ids, services, findings, projects, slots = [
        await choose(pool, other, table)
        for table in ("assets", "asset_services", "vulnerabilities", "projects", "knowledge_slots")
    ]
    statements: list[tuple[str, *tuple[object, ...]]] = [
        (membership._ASSET_ORIGINS, asset_ids, services, findings, [None]),
        (truth._UPDATE_STALENESS, slots, {"severity": 30}, truth.STALE_ABOVE),
    ]

    for sql, *args in statements:
        assert not await pool.fetch(sql, workspace_id, *args)
        assert await pool.fetch(sql, other, *args)
    params = {"event": "added", "ids": findings, "asset_ids": asset_ids, "project_ids": projects}
    params["run_ids"] = await choose(pool, other, "job_histories")
    for sql in (membership._QUEUE_FINDING_TRIGGERS, membership.SYNC_MEMBERSHIP):
        assert not await pool.fetch(*to_sql(sql, workspace_id=workspace_id, **params))
        assert await pool.fetch(*to_sql(sql, workspace_id=other, **params))
