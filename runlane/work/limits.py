# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Concurrency limits, rate limits and the order within a key, as parts of the claim statement.

A rule is a kind's own limit or a shared `Limit`. It applies to a group: its kinds' items with the same
workspace and, if the rule is keyed, the same `limit_key`. Concurrency is counted from the leases, so there is
no counter to repair after a crash. Rates are sliding windows over `work_starts`.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any, Final
from uuid import UUID

from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.work.kinds import AnyKind
from runlane.work.model import ClaimRef, WorkClaimRequest
from runlane.work.registry import merge_limits, parse_rate
from runlane.work.states import running_sql
from runlane_sdk.kinds import Limit

# `free` is the number of items that a group may still start. A worker finds the running items of kinds that
# it has not loaded by their `held_limits`. A cancelled attempt may still be running, so it keeps its
# place until `stopping_until`. Indexes: work_items_leases, work_items_stopping, work_starts_expiry.
USAGE: Final = f"""
rules AS MATERIALIZED (
  SELECT * FROM jsonb_to_recordset($rules::jsonb)
    AS r (name text, kinds text[], concurrency int, rate int, period interval, is_keyed bool, is_ordered bool)
), members AS MATERIALIZED (
  SELECT r.*, kind FROM rules r, unnest(r.kinds) AS kind
), used AS MATERIALIZED (
  SELECT u.workspace_id, r.name, CASE WHEN r.is_keyed THEN coalesce(u.limit_key, 0) ELSE 0 END AS limit_key,
    CASE WHEN count(u.expires_at) >= r.rate THEN min(u.expires_at) END AS rate_frees_at,
    least(r.concurrency - count(*) + count(u.expires_at), r.rate - count(u.expires_at)) AS free
  FROM rules r, LATERAL (
    SELECT workspace_id, limit_key, NULL::timestamptz AS expires_at FROM work_items w
    WHERE {running_sql("w")} AND (w.kind = ANY(r.kinds) OR r.name = ANY(w.held_limits))
    UNION ALL
    SELECT workspace_id, limit_key, NULL FROM work_items w
    WHERE w.stopping_until > statement_timestamp() AND (w.kind = ANY(r.kinds) OR r.name = ANY(w.held_limits))
    UNION ALL
    SELECT workspace_id, limit_key, expires_at FROM work_starts s
    WHERE s.limit_name = r.name AND s.expires_at > statement_timestamp()
  ) AS u
  GROUP BY 1, 2, 3, r.concurrency, r.rate
), exhausted AS MATERIALIZED (
  SELECT u.workspace_id, m.kind, m.is_keyed, u.limit_key, u.rate_frees_at
  FROM used u JOIN members m USING (name) WHERE u.free <= 0
)
"""

IS_KIND_FULL: Final = (
    "(w.workspace_id, w.kind) IN (SELECT workspace_id, kind FROM exhausted WHERE NOT is_keyed)"
)
IS_KEY_FULL: Final = """(w.workspace_id, w.kind, coalesce(w.limit_key, 0))
  IN (SELECT workspace_id, kind, limit_key FROM exhausted WHERE is_keyed)"""
IS_ORDERED: Final = "(w.limit_key IS NOT NULL AND w.kind IN (SELECT kind FROM members WHERE is_ordered))"
MAX_OF_KEY: Final = "(SELECT min(least(m.concurrency, m.rate)) FROM members m WHERE m.kind = w.kind)"

# In an ordered group, only the first item of a key may start. Ids ascend in the order of enqueuing.
# The first unfinished item at or after `w`'s key has that key, because `w` does. With `=`, the planner could
# read the primary key instead. Index: work_items_order.
FIRST_OF_KEY: Final = """(
  SELECT e.id FROM work_items e
  WHERE e.limit_key IS NOT NULL AND e.ended_at IS NULL
    AND (e.limit_key, e.workspace_id, e.kind) >= (w.limit_key, w.workspace_id, w.kind)
  ORDER BY e.limit_key, e.workspace_id, e.kind, e.id LIMIT 1)"""

# The claim's candidates, without those that exceed the capacity of any of their groups. A candidate that one
# rule rejects still counts toward the others, so the next claim may find more.
ADMITTED: Final = """(
  SELECT * FROM ranked WHERE id NOT IN (
    SELECT c.id FROM (
      SELECT c.id, c.workspace_id, m.name, m.concurrency, m.rate, g.limit_key,
        row_number() OVER (PARTITION BY c.workspace_id, m.name, g.limit_key ORDER BY c.place) AS nth
      FROM ranked c JOIN members m USING (kind),
        LATERAL (SELECT CASE WHEN m.is_keyed THEN coalesce(c.limit_key, 0) ELSE 0 END) AS g (limit_key)
    ) AS c
    WHERE c.nth > least(c.concurrency, c.rate, (
      SELECT free FROM used u
      WHERE (u.workspace_id, u.name, u.limit_key) = (c.workspace_id, c.name, c.limit_key))))
)"""

HELD_LIMITS: Final = "(SELECT array_agg(m.name) FROM members m WHERE m.kind = w.kind)"

RECORD_STARTS: Final = """
started AS (
  INSERT INTO work_starts (workspace_id, token, limit_name, limit_key, expires_at)
  SELECT c.workspace_id, c.lease_token, m.name, c.limit_key, clock_timestamp() + m.period
  FROM claimed c JOIN members m USING (kind) WHERE m.rate IS NOT NULL
), forgotten AS (
  DELETE FROM work_starts
  WHERE limit_name = ANY(ARRAY(SELECT name FROM rules)) AND expires_at <= statement_timestamp()
)
"""

# The end of an item wakes only its own worker, so the others check every second while all places are taken.
NEXT_CHECK: Final = """
(SELECT min(coalesce(e.rate_frees_at, statement_timestamp() + interval '1 s')) FROM exhausted e
 WHERE k.has_backlog AND e.kind = k.kind)
"""

_FIND_LIMITED: Final = f"""
WITH {USAGE}
SELECT w.id FROM work_items w
WHERE w.workspace_id = $workspace_id AND w.id = ANY($item_ids::uuid[])
  AND ({IS_KIND_FULL} OR {IS_KEY_FULL} OR {IS_ORDERED} AND w.id <> {FIRST_OF_KEY})
"""

_TRY_LOCKS: Final = "SELECT name FROM unnest($1::text[]) AS name WHERE NOT " + locks.try_lock_sql(
    "'work_limit/' || name"
)


def build_rules(kinds: Collection[AnyKind]) -> list[dict[str, Any]]:
    """Return the rows of `rules` for the kinds' own and shared limits."""
    rules = [
        _build_rule(kind, name=kind.name, kinds=[kind.name], is_keyed=bool(kind.per), is_ordered=kind.ordered)
        for kind in kinds
        if kind.concurrency or kind.rate
    ]
    for limit in merge_limits(limit for kind in kinds for limit in kind.limits):
        members = [kind.name for kind in kinds if any(each.name == limit.name for each in kind.limits)]
        rules.append(_build_rule(limit, name=f"shared/{limit.name}", kinds=members, is_keyed=limit.per_key))
    return rules


def _build_rule(limit: AnyKind | Limit, **fields: object) -> dict[str, Any]:
    if limit.rate:
        count, period_s = parse_rate(limit.rate)
        fields |= {"rate": count, "period": f"{period_s} s"}
    return fields | {"concurrency": limit.concurrency}


async def lock_limited_kinds(conn: Connection, request: WorkClaimRequest) -> WorkClaimRequest:
    """Lock the rules, and return the request without the kinds under a rule that another worker has locked.

    This is a separate statement, so that the claim's snapshot includes the previous holder's items.
    """
    busy = await query.fetch_values(conn, _TRY_LOCKS, [rule["name"] for rule in request.limits])
    skipped = {kind for rule in request.limits if rule["name"] in busy for kind in rule["kinds"]}
    return replace(
        request,
        due_kinds=[kind for kind in request.list_due_kinds() if kind not in skipped],
        limits=[rule for rule in request.limits if rule["name"] not in busy],
    )


async def find_limited_items(
    conn: Connection, workspace_id: UUID, item_ids: Sequence[UUID], kinds: Collection[AnyKind]
) -> set[UUID]:
    """Return those of the items that a concurrency limit, a rate limit or an order holds back right now."""
    if not (rules := build_rules(kinds)):
        return set()
    return set(
        await query.fetch_values(
            conn, _FIND_LIMITED, workspace_id=workspace_id, item_ids=item_ids, rules=rules
        )
    )


async def refund_rate(conn: Connection, ref: ClaimRef) -> None:
    """Stop counting a claim toward its kind's rates, because the handler was never called."""
    statement = "DELETE FROM work_starts WHERE workspace_id = $1 AND token = $2"
    await conn.execute(statement, ref.workspace_id, ref.token)
