from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection
from runlane.events import Envelope
from runlane.registry.inventory.events import asset_discovered

_ENSURE: Final = """
WITH target AS (
  SELECT id, kind, value FROM targets
  WHERE workspace_id = $1 AND id = ANY ($2::uuid[]) AND deleted_at IS NULL
), own AS (
  SELECT id AS target_id, value, true AS is_primary,
         CASE kind WHEN 'ip' THEN ARRAY[value::inet] ELSE '{}'::inet[] END AS addresses
  FROM target
  WHERE kind <> 'cidr'
  UNION ALL
  SELECT id, host(address), false, ARRAY[address]
  FROM (SELECT id, host(network(value::cidr))::inet + step AS address
        FROM target, generate_series(0, (1 << (CASE family(value::cidr) WHEN 4 THEN 32 ELSE 128 END
                                               - masklen(value::cidr))) - 1) AS step
        WHERE kind = 'cidr') AS inside
)
INSERT INTO assets (workspace_id, target_id, run_id, value, is_primary, addresses, first_seen, last_seen,
                    created_at)
SELECT $1, target_id, $3, value, is_primary, addresses, statement_timestamp(), statement_timestamp(),
       coalesce((SELECT h.created_at FROM job_histories h WHERE h.id = $3), clock_timestamp())
FROM own
WHERE NOT EXISTS (SELECT FROM assets a
                  WHERE a.workspace_id = $1 AND a.target_id = own.target_id AND a.value = own.value)
ORDER BY target_id, value
ON CONFLICT (workspace_id, target_id, value) DO NOTHING
RETURNING id, target_id, value
"""


async def ensure_primary_assets(
    conn: Connection, workspace_id: UUID, target_ids: Sequence[UUID], *, run_id: UUID | None = None
) -> list[Envelope]:
    """Create the targets' initial assets, so that a step that fans out over assets has work immediately.

    A domain or IP address is its own primary asset; a CIDR gets one non-primary asset per address. New assets
    take the run's creation time, which keeps them in the scope of its steps. Existing assets are unchanged.
    Works under row-level security.

    Returns:
        One event per new asset, for the caller's outbox. Empty if `run_id` is None.
    """
    rows = await conn.fetch(_ENSURE, workspace_id, list(target_ids), run_id)
    if run_id is None:
        return []
    return [asset_discovered(workspace_id, run_id, row["id"], row["target_id"], row["value"]) for row in rows]
