# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The records that a merge has left out although they are about the run's own targets."""

from collections import Counter
from collections.abc import Mapping
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.policies.exclusions import get_deny_lists
from runlane.scanning.tools.exclusions import parse_denied

_OWN_HOSTS: Final = f"""
SELECT h.host, h.network_id FROM (
  SELECT host, j.workspace_id, j.network_id, runlane_path(j.network_id, host) AS path
  FROM jobs j, unnest($hosts::text[]) host WHERE j.workspace_id = $workspace_id AND j.id = $job_id) h
WHERE EXISTS (
  SELECT FROM {containing_sql("h")} t WHERE t.deleted_at IS NULL
    AND EXISTS (SELECT FROM run_targets WHERE (run_id, target_id) = ($run_id, t.id) {AS_LOOKUP}))
"""


async def find_lost_records(
    conn: Connection, workspace_id: UUID, run_id: UUID, job_id: UUID, skipped: Mapping[str, int]
) -> Counter[str]:
    """Return those of a job's skipped records, counted by host, that are in a target and not excluded."""
    values = {"workspace_id": workspace_id, "run_id": run_id, "job_id": job_id, "hosts": list(skipped)}
    if not (rows := await query.fetch_records(conn, _OWN_HOSTS, **values) if skipped else ()):
        return Counter()
    deny_lists = await get_deny_lists(conn, workspace_id, run_id, [], rows[0]["network_id"])
    denied = parse_denied(tuple(deny_lists.get(None, ())))
    return Counter({row["host"]: skipped[row["host"]] for row in rows if not denied.covers(row["host"])})
