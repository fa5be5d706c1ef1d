# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The periodic task that marks inventory entries as stale when no scan has seen them for a long time.

A stale entry, such as a service, is not closed, because it may simply not have been scanned. The mark is
cleared when a scan sees the entry again.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory.events import asset_stale
from runlane.inventory.findings.conditions import IS_OPEN

STALE_AFTER_DAYS: Final = 30

_CUTOFF: Final = "statement_timestamp() - make_interval(days => $days)"
_OF_ASSET: Final = "o.workspace_id = a.workspace_id AND o.asset_id = a.id"
_IS_ADDRESS: Final = "pg_input_is_valid(a.value, 'inet')"

_IS_DUE: Final = {
    table: f"{_OF_ASSET} AND o.{is_open} AND o.stale_at IS NULL AND o.last_seen < {_CUTOFF}"
    for table, is_open in (
        ("asset_services", "closed_at IS NULL"),
        ("urls", "gone_at IS NULL"),
        ("vulnerabilities", IS_OPEN),
    )
}

# A responding service confirms its asset. The unused addresses of a network have nothing to confirm.
_IS_ASSET_DUE: Final = f"""
a.gone_at IS NULL AND a.stale_at IS NULL AND a.last_seen < {_CUTOFF}
AND coalesce(
  (SELECT max(o.last_seen) < {_CUTOFF} FROM asset_services o WHERE {_OF_ASSET} AND o.closed_at IS NULL),
  NOT {_IS_ADDRESS})
"""

_HAS_DUE_ENTRIES: Final = " OR ".join(
    f"EXISTS (SELECT FROM {table} o WHERE {is_due} {AS_LOOKUP})" for table, is_due in _IS_DUE.items()
)

_FIND: Final = f"""
SELECT a.id FROM assets a
JOIN targets t ON t.workspace_id = a.workspace_id AND t.id = a.target_id AND t.deleted_at IS NULL
WHERE a.id > $after AND ({_IS_ASSET_DUE} OR {_HAS_DUE_ENTRIES}) ORDER BY a.id LIMIT $limit
"""

_LOAD: Final = """
SELECT workspace_id, id, target_id, value, statement_timestamp() AS at FROM assets WHERE id = ANY($1::uuid[])
"""

_MARK: Final = {
    # A stale name's addresses may have a new owner, so later jobs must resolve it again.
    "assets": f"""
UPDATE assets a
SET stale_at = statement_timestamp(), addresses = CASE WHEN {_IS_ADDRESS} THEN a.addresses ELSE '{{}}' END
WHERE a.id = ANY($ids::uuid[]) AND {_IS_ASSET_DUE}
RETURNING a.id, 1
""",
    **{
        table: f"""
WITH marked AS (
  UPDATE {table} o SET stale_at = statement_timestamp()
  FROM assets a WHERE a.id = ANY($ids::uuid[]) AND {is_due}
  RETURNING a.id
)
SELECT id, count(*) FROM marked GROUP BY id
"""
        for table, is_due in _IS_DUE.items()
    },
}


async def find_unconfirmed(conn: Connection, after: UUID, limit: int, days: int) -> list[UUID]:
    """Return one page of IDs of the assets that have something to mark as stale, across all workspaces.

    An asset is included if it, or one of its services, URLs or findings, has not been seen by a scan for
    `days` days and is not yet marked as stale. Pass the IDs to `mark_stale`.
    """
    return await query.fetch_values(conn, _FIND, days=days, after=after, limit=limit)


async def mark_stale(conn: Connection, asset_ids: Sequence[UUID], days: int) -> list[UUID]:
    """Mark inventory entries as stale if no scan has seen them for over `days` days.

    The entries are these assets and their services, URLs and findings. Each has its own `last_seen`, so a
    service can become stale while its asset does not.

    Returns the IDs of the affected assets and emits one `asset.stale` event for each, in the caller's
    transaction. Idempotent.
    """
    assets = await conn.fetch(_LOAD, asset_ids)
    await locks.lock_inventory(conn, {asset["target_id"] for asset in assets})
    counts: dict[UUID, Counter[str]] = defaultdict(Counter)
    for table, statement in _MARK.items():
        for asset_id, count in await query.fetch_records(conn, statement, days=days, ids=asset_ids):
            counts[asset_id][table] = count
    events = [asset_stale(asset, counts[asset["id"]]) for asset in assets if asset["id"] in counts]
    await outbox.insert(conn, events)
    return list(counts)
