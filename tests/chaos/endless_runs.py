"""Runs whose jobs stay in progress until they are cancelled."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final
from uuid import UUID

from runlane.registry.definitions.model import parse_definition
from runlane.registry.lifecycle.states import JobStatus
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.workspaces.service import allow_networks
from tests.e2e.installation import Installation, until

NETWORK: Final = "127.250.0.0/24"
ADDRESSES: Final = tuple(f"127.250.0.{number}" for number in range(1, 17))
"""One unused address per job."""

BEGIN_LIMIT_S: Final = 90.0

_OPTIONS: Final[Mapping[str, Mapping[str, object]]] = {
    "noop": {"sleep_ms": 86_400_000},
    "nmap": {"ports": "80"},
    "httpx": {},
}
"""Options by tool. `tests.chaos.programs` provides the fake nmap and httpx."""

_INSERT_SERVICES: Final = """
WITH host AS (
  INSERT INTO assets (workspace_id, target_id, value, addresses, first_seen, last_seen)
  SELECT workspace_id, id, value, ARRAY[value::inet], now(), now() FROM targets WHERE id = ANY ($1::uuid[])
  RETURNING workspace_id, id, value
)
INSERT INTO asset_services (workspace_id, asset_id, address, port, protocol, first_seen, last_seen)
SELECT workspace_id, id, value::inet, 80, 'tcp', now(), now() FROM host
"""
"""One service for each target, since httpx scans services."""


async def make_targets(installation: Installation) -> list[UUID]:
    workspace_id = installation.platform.workspace_id
    async with installation.pool.acquire() as conn, conn.transaction():
        await allow_networks(conn, workspace_id, (NETWORK,))
        rows = await conn.fetch(
            """INSERT INTO targets (workspace_id, kind, value)
               SELECT $1, 'ip', unnest($2::text[]) RETURNING id""",
            workspace_id,
            list(ADDRESSES),
        )
        await conn.execute(_INSERT_SERVICES, [row["id"] for row in rows])
    return [row["id"] for row in rows]


@asynccontextmanager
async def endless_run(installation: Installation, tool: str, targets: list[UUID]) -> AsyncIterator[UUID]:
    """Start a run, wait until all its jobs are in progress, and cancel it on exit."""
    workspace_id = installation.platform.workspace_id
    definition = parse_definition(
        {"name": "endless", "jobs": {"only": {"run": tool, "config": dict(_OPTIONS[tool])}}}
    )
    async with installation.pool.acquire() as conn, conn.transaction():
        run_id = (
            await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets), "endless"))
        ).run_id

    async def is_in_progress() -> bool:
        return await installation.jobs(run_id) == {JobStatus.IN_PROGRESS: len(targets)}

    try:
        await until(is_in_progress, BEGIN_LIMIT_S)
        yield run_id
    finally:
        async with installation.pool.acquire() as conn, conn.transaction():
            await cancel_run(conn, workspace_id, run_id)
