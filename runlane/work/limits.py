# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Concurrency and rate limits of work kinds, as parts of the claim statement.

A limit applies to a group: the items with the same workspace, kind and `limit_key`. Concurrency is counted
from the leases, so there is no counter to repair after a crash. Rates are sliding windows over `work_starts`.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.work.kinds import AnyKind
from runlane.work.model import ClaimRef, WorkClaimRequest
from runlane.work.states import RUNNING_WORK

# `free` is the number of items that a group may still start. Indexes: work_items_leases, work_starts_expiry.
USAGE: Final = f"""
rules AS MATERIALIZED (
  SELECT * FROM jsonb_to_recordset({{rules}}::jsonb)
    AS r (kind text, concurrency int, rate int, period interval)
), used AS MATERIALIZED (
  SELECT u.workspace_id, r.kind, coalesce(u.limit_key, 0) AS limit_key, min(u.expires_at) AS expires_at,
    least(r.concurrency - count(*) + count(u.expires_at), r.rate - count(u.expires_at)) AS free
  FROM rules r, LATERAL (
    SELECT workspace_id, limit_key, NULL AS expires_at FROM work_items w
    WHERE {RUNNING_WORK} AND w.kind = r.kind
    UNION ALL
    SELECT workspace_id, limit_key, expires_at FROM work_starts s
    WHERE s.kind = r.kind AND s.expires_at > statement_timestamp()
  ) AS u
  GROUP BY 1, 2, 3, r.concurrency, r.rate
)
"""

HAS_CAPACITY: Final = """
(w.workspace_id, w.kind, coalesce(w.limit_key, 0))
  NOT IN (SELECT workspace_id, kind, limit_key FROM used WHERE free <= 0)
"""

# The claim's candidates, without those that exceed their group's capacity.
ADMITTED: Final = """(
  SELECT c.* FROM (
    SELECT *,
      row_number() OVER (PARTITION BY workspace_id, kind, coalesce(limit_key, 0) ORDER BY place) AS nth
    FROM ranked
  ) AS c LEFT JOIN rules r USING (kind)
  WHERE r.kind IS NULL OR c.nth <= least(r.concurrency, r.rate, (
    SELECT free FROM used u
    WHERE (u.workspace_id, u.kind, u.limit_key) = (c.workspace_id, c.kind, coalesce(c.limit_key, 0))))
)"""

RECORD_STARTS: Final = """
started AS (
  INSERT INTO work_starts (workspace_id, token, kind, limit_key, expires_at)
  SELECT c.workspace_id, c.lease_token, kind, c.limit_key, clock_timestamp() + r.period
  FROM claimed c JOIN rules r USING (kind) WHERE r.rate IS NOT NULL
), forgotten AS (
  DELETE FROM work_starts
  WHERE kind = ANY(ARRAY(SELECT kind FROM rules)) AND expires_at <= statement_timestamp()
)
"""

# The end of an item wakes only its own worker, so the others check a full group every second.
NEXT_CHECK: Final = """
(SELECT min(least(expires_at, statement_timestamp() + interval '1 s')) FROM used WHERE free <= 0)
"""

_TRY_LOCKS: Final = "SELECT kind FROM unnest($1::text[]) AS kind WHERE NOT " + locks.try_lock_sql(
    "'work_limit/' || kind"
)


def build_rules(kinds: Iterable[AnyKind]) -> list[dict[str, object]]:
    """Return the rows of `rules` for the kinds that have a limit."""
    rules: list[dict[str, object]] = []
    for kind in kinds:
        if kind.concurrency or kind.rate:
            rules.append({"kind": kind.name, "concurrency": kind.concurrency})
        if kind.rate:
            count, unit = kind.rate.split("/")
            rules[-1] |= {"rate": int(count), "period": f"1 {unit}"}
    return rules


async def lock_limited_kinds(conn: Connection, request: WorkClaimRequest) -> WorkClaimRequest:
    """Lock the limited kinds, and return the request without those that another worker is claiming.

    This is a separate statement, so that the claim's snapshot includes the previous holder's items.
    """
    busy = await query.fetch_values(conn, _TRY_LOCKS, [rule["kind"] for rule in request.limits])
    leases = {kind: lease for kind, lease in request.leases.items() if kind not in busy}
    return replace(request, leases=leases, limits=[rule for rule in request.limits if rule["kind"] in leases])


async def refund_rate(conn: Connection, ref: ClaimRef) -> None:
    """Stop counting a claim toward its kind's rate, because the handler was never called."""
    statement = "DELETE FROM work_starts WHERE workspace_id = $1 AND token = $2"
    await conn.execute(statement, ref.workspace_id, ref.token)
