"""The hosts and runs behind the IDs in events."""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.core import names
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import assets, jobs, targets, work_items

_HOSTS: Final = {
    "target_id": (targets, targets.c.value),
    "asset_id": (assets, assets.c.value),
    "job_id": (jobs, jobs.c.spec["host"].as_string()),
}


async def name_hosts(
    conn: Connection, workspace_id: UUID, field: str, ids: Sequence[UUID]
) -> dict[UUID, str]:
    """Return the host or target for each `target_id`, `asset_id` or `job_id` that has one."""
    table, value = _HOSTS[field]
    rows = select(table.c.id, value).where(
        table.c.workspace_id == workspace_id, query.any_of(table.c.id, ids)
    )
    return {key: host for key, host in await query.fetch_records(conn, rows) if host}


async def find_runs_of_items(conn: Connection, workspace_id: UUID, ids: Sequence[UUID]) -> dict[UUID, UUID]:
    """Return the run's ID for each work item that has the label of a run, as a step's task does."""
    item = work_items.c
    is_of_run = item.label.startswith(names.RUN_PREFIX)
    rows = select(item.id, item.label).where(item.workspace_id == workspace_id, query.any_of(item.id, ids))
    labels = await query.fetch_records(conn, rows.where(is_of_run))
    run_ids = {key: label.removeprefix(names.RUN_PREFIX) for key, label in labels}
    return {key: UUID(text) for key, text in run_ids.items() if names.is_uuid(text)}
