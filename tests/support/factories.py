"""Insert rows directly, without the validation and events of the domain functions."""

from collections.abc import Sequence
from uuid import UUID

from runlane.db.connection import Connection, Pool
from runlane.registry.definitions.model import parse_definition


async def insert_workspace(db: Pool | Connection, name: str, allowed_networks: Sequence[str] = ()) -> UUID:
    workspace_id: UUID = await db.fetchval(
        "INSERT INTO workspaces (name, allowed_networks) VALUES ($1, $2::text[]::cidr[]) RETURNING id",
        name,
        allowed_networks,
    )
    return workspace_id


async def insert_target(db: Pool | Connection, workspace_id: UUID, kind: str, value: str) -> UUID:
    target_id: UUID = await db.fetchval(
        "INSERT INTO targets (workspace_id, kind, value) VALUES ($1, $2, $3) RETURNING id",
        workspace_id,
        kind,
        value,
    )
    return target_id


async def insert_run_target(db: Pool | Connection, workspace_id: UUID, run_id: UUID, target_id: UUID) -> None:
    await db.execute(
        "INSERT INTO run_targets (workspace_id, run_id, target_id) VALUES ($1, $2, $3)",
        workspace_id,
        run_id,
        target_id,
    )


async def insert_network(db: Pool | Connection, workspace_id: UUID, name: str) -> UUID:
    network_id: UUID = await db.fetchval(
        "INSERT INTO internal_networks (workspace_id, name) VALUES ($1, $2) RETURNING id", workspace_id, name
    )
    return network_id


INSERT_DEAD_LETTERS = """
INSERT INTO dead_letters (workspace_id, lane, event_id, bus_seq, type, subject, fields, attempts, error,
                          first_failed_at, created_at)
SELECT $1, $2, gen_random_uuid(), n, $3, 'job/' || n, '{"id": "x"}', 5, 'ValueError: no', now(),
       now() - n * interval '1 minute'
FROM generate_series(1, $4::int) n
"""


async def insert_pending_run(pool: Pool, workspace_id: UUID, jobs: int) -> UUID:
    """Insert a running one-step run with pending jobs."""
    definition = parse_definition({"name": "n", "jobs": {"a": {"run": "noop"}}}).as_json()
    run_id: UUID = await pool.fetchval(
        """INSERT INTO job_histories (workspace_id, name, definition, status) VALUES ($1, 'n', $2, 'running')
           RETURNING id""",
        workspace_id,
        definition,
    )
    await pool.execute(
        """INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status, opened_at,
                                  scope_as_of, admitted_at)
           VALUES ($1, $2, 'a', 0, 'a', 'noop', 'running', now(), now(), now())""",
        workspace_id,
        run_id,
    )
    await add_jobs(pool, workspace_id, run_id, jobs)
    return run_id


async def add_jobs(pool: Pool, workspace_id: UUID, run_id: UUID, count: int) -> None:
    """Add pending jobs to the run's step."""
    await pool.execute(
        """INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, subject_id, spec)
           SELECT $1, $2, 'a', 'noop', 'probe', 'bench', gen_random_uuid(), '{}'
           FROM generate_series(1, $3)""",
        workspace_id,
        run_id,
        count,
    )


async def insert_session(pool: Pool, member_id: str) -> str:
    """Give a member a console session that no browser holds, and return its id."""
    session_id = await pool.fetchval(
        """INSERT INTO sessions (workspace_id, member_id, digest, expires_at)
           SELECT workspace_id, id, sha256(uuid_send(uuidv7())), now() + interval '1 hour' FROM members
           WHERE id = $1 RETURNING id""",
        member_id,
    )
    return str(session_id)


async def insert_related_domain(pool: Pool, workspace_id: UUID, value: str) -> str:
    """Insert a pending related domain, and return its ID."""
    statement = """
    INSERT INTO related_domains (workspace_id, value, kind, host, name, domain_count, first_seen, last_seen)
    VALUES ($1, $2, 'certificate', 'shop.acme.test', 'www.' || $2, 2, now(), now()) RETURNING id"""
    return str(await pool.fetchval(statement, workspace_id, value))


LOCATE_FINDINGS = """
INSERT INTO finding_locations (workspace_id, finding_id, asset_id, service_id, observed_id, key, url, tool_id,
                               port, first_seen, last_seen)
SELECT workspace_id, id, asset_id, service_id, coalesce(CASE WHEN upgrade NOTNULL THEN service_id END, id),
  fingerprint, url, tool_id, port, first_seen, last_seen
FROM vulnerabilities v WHERE NOT EXISTS (SELECT FROM finding_locations WHERE finding_id = v.id)
"""
"""Gives each finding that was inserted directly a location on its host."""
