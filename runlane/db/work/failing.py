"""Fail: an attempt went wrong. A transient failure is charged and repeated later, until the budget is spent.

What fails for good keeps its error, has a dead letter that outlives a retry by hand, and holds back all that
waits for it.
"""

from collections.abc import Sequence
from typing import Final

from runlane.db import outbox
from runlane.db.guards import found_work_may
from runlane.db.pool import Connection, Record
from runlane.db.work import events
from runlane.db.work.bodies import clean_error, clean_usage
from runlane.db.work.leases import columns
from runlane.db.work.refusals import find_refusals
from runlane.db.work.rows import AttemptOutcome, Failed, Held, Refusal, Settled, Settlement
from runlane.db.work.usage import add_usage
from runlane.events import Envelope
from runlane.work.states import WorkStatus, WorkVerb

BUDGET: Final = "budget"
"""Reason of an item whose transient failures are as many as it may have."""

# The claim of what is repeated is void: its worker has said how it ended.
_FAIL: Final = f"""
WITH held AS MATERIALIZED (
  SELECT w.workspace_id, w.id, f.token, f.error, f.usage, f.delay, f.is_transient,
    f.is_transient AND w.failures + 1 < f.max_attempts AS is_repeated,
    CASE WHEN f.is_transient THEN '{BUDGET}' ELSE f.reason END AS reason
  FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[], $5::bool[], $6::int[], $7::interval[],
              $8::text[], $9::jsonb[])
    AS f (workspace_id, id, token, error, is_transient, max_attempts, delay, reason, usage)
  JOIN work_items w ON w.workspace_id = f.workspace_id AND w.id = f.id
  WHERE w.lease_token = f.token AND {found_work_may(WorkVerb.FAIL)}
  ORDER BY w.id FOR NO KEY UPDATE OF w
), moved AS (
  UPDATE work_items w
  SET status = CASE WHEN h.is_repeated THEN '{WorkStatus.RUNNABLE}' ELSE '{WorkStatus.FAILED}' END,
      failures = w.failures + h.is_transient::int, losses = 0, lease_expires_at = NULL,
      lease_token = CASE WHEN NOT h.is_repeated THEN w.lease_token END,
      run_after = CASE WHEN h.is_repeated THEN clock_timestamp() + h.delay ELSE w.run_after END,
      reason = CASE WHEN NOT h.is_repeated THEN h.reason END,
      ended_at = CASE WHEN NOT h.is_repeated THEN clock_timestamp() END
  FROM held h WHERE w.workspace_id = h.workspace_id AND w.id = h.id
  RETURNING w.workspace_id, w.id, w.kind, w.attempt, w.failures, w.epoch, w.run_after, w.reason,
    h.token, h.error, h.usage, h.is_repeated
), noted AS (
  UPDATE work_attempts a
  SET ended_at = clock_timestamp(), lease_until = clock_timestamp(), error = m.error, usage = m.usage,
      outcome = CASE WHEN m.is_repeated THEN '{AttemptOutcome.RETRIED}' ELSE '{AttemptOutcome.FAILED}' END
  FROM moved m WHERE a.workspace_id = m.workspace_id AND a.item_id = m.id AND a.attempt = m.attempt
), letters AS (
  INSERT INTO work_dead_letters (workspace_id, item_id, epoch, attempt, kind, reason, error)
  SELECT workspace_id, id, epoch, attempt, kind, reason, error FROM moved WHERE NOT is_repeated
), said AS (
  UPDATE work_item_details d SET last_error = m.error
  FROM moved m WHERE d.workspace_id = m.workspace_id AND d.item_id = m.id
)
SELECT * FROM moved ORDER BY id
"""


async def fail(conn: Connection, failures: Sequence[Failed]) -> list[Settlement]:
    """Notes failed attempts, and what becomes of their items; answers in their order.

    A word that counts for nothing says why; so does the second of two calls.
    """
    if not failures:
        return []
    held = [each.held for each in failures]
    rows = await conn.fetch(
        _FAIL,
        *columns(held),
        [clean_error(each.error) for each in failures],
        [each.is_transient for each in failures],
        [each.max_attempts for each in failures],
        [each.delay for each in failures],
        [each.reason for each in failures],
        [clean_usage(each.usage) for each in failures],
    )
    await add_usage(conn, rows)
    await outbox.insert(conn, [_event(row) for row in rows])
    moved = {Held(row["workspace_id"], row["id"], row["token"]): row["is_repeated"] for row in rows}
    refused = await find_refusals(conn, [each for each in held if each not in moved])
    return [_settlement(each, moved.get(each), refused.get(each)) for each in held]


def _event(row: Record) -> Envelope:
    if row["is_repeated"]:
        return events.retried(row, row["error"])
    return events.failed(row, row["reason"], row["error"])


def _settlement(held: Held, is_repeated: bool | None, refusal: Refusal | None) -> Settlement:
    if is_repeated is None:  # done under this very claim is over as well
        return Settlement(held.id, Settled.REFUSED, refusal or Refusal.DONE)
    return Settlement(held.id, Settled.RETRIED if is_repeated else Settled.FAILED)
