# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Recording of failed work item attempts and dead letters.

A work item is retried after a transient error, until it has used all its attempts. After the last attempt or
a permanent error, the item fails and the items that depend on it stay blocked. The failure is stored as a
dead letter, which is kept even if an operator retries the item. An item that raised `Skip` is cancelled
instead, and gets no dead letter.

A `Snooze` is a retry that counts no failure and emits no event. Once its limit has passed, it is a permanent
error.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import exists
from sqlalchemy.sql import select

from runlane.bridge.bus import outbox
from runlane.bridge.events import Envelope
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import work_dead_letters, work_items
from runlane.work import events
from runlane.work.completion import explain_rejections, notify_runs
from runlane.work.leases import claim_arrays
from runlane.work.model import (
    AttemptFailure,
    AttemptOutcome,
    ClaimRef,
    RejectionReason,
    ReportOutcome,
    ReportResult,
    clean_error,
    clean_usage,
)
from runlane.work.skips import skip_dependents
from runlane.work.snoozes import prune_snoozes
from runlane.work.states import SKIPPED, WorkStatus, WorkVerb, row_allows_sql
from runlane.work.usage import sum_usage

ATTEMPTS_EXHAUSTED: Final = "budget"
"""Failure reason of an item that has used all its attempts."""

# A retry clears the lease token, so that the failed attempt cannot complete the item later.
_FAIL: Final = f"""
WITH held AS MATERIALIZED (
  SELECT w.workspace_id, w.id, f.token, f.error, f.usage, f.delay, f.is_transient, f.had_no_effect,
    s.is_snoozed, s.deadline,
    s.is_snoozed OR f.is_transient AND w.failures + 1 < f.max_attempts AS is_repeated,
    f.reason = '{SKIPPED}' AS is_skipped,
    CASE WHEN f.is_transient THEN '{ATTEMPTS_EXHAUSTED}' ELSE f.reason END AS reason
  FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[], $5::bool[], $6::int[], $7::interval[],
              $8::text[], $9::jsonb[], $10::bool[], $11::interval[])
    AS f (workspace_id, id, token, error, is_transient, max_attempts, delay, reason, usage, had_no_effect,
          snooze_limit)
  JOIN work_items w ON w.workspace_id = f.workspace_id AND w.id = f.id, LATERAL (
    SELECT deadline, (deadline > statement_timestamp()) IS TRUE AS is_snoozed
    FROM (SELECT coalesce(w.snoozed_since, statement_timestamp()) + f.snooze_limit AS deadline) d) s
  WHERE w.lease_token = f.token AND {row_allows_sql(WorkVerb.FAIL)}
  ORDER BY w.id FOR NO KEY UPDATE OF w
), moved AS (
  UPDATE work_items w
  SET status = CASE WHEN h.is_repeated THEN '{WorkStatus.RUNNABLE}'
                    WHEN h.is_skipped THEN '{WorkStatus.CANCELLED}' ELSE '{WorkStatus.FAILED}' END,
      failures = w.failures + h.is_transient::int, losses = 0, lease_expires_at = NULL,
      attempts_without_effect = w.attempts_without_effect + (h.had_no_effect OR h.is_skipped)::int,
      lease_token = CASE WHEN NOT h.is_repeated THEN w.lease_token END,
      run_after = CASE WHEN h.is_repeated THEN least(clock_timestamp() + h.delay, h.deadline)
                       ELSE w.run_after END,
      snoozes = w.snoozes + h.is_snoozed::int, is_unrepeatable = w.is_unrepeatable AND NOT h.is_snoozed,
      snoozed_attempt = CASE WHEN h.is_snoozed THEN w.attempt ELSE w.snoozed_attempt END,
      snoozed_since = coalesce(w.snoozed_since, CASE WHEN h.is_snoozed THEN statement_timestamp() END),
      reason = CASE WHEN NOT h.is_repeated THEN h.reason END,
      ended_at = CASE WHEN NOT h.is_repeated THEN clock_timestamp() END
  FROM held h WHERE w.workspace_id = h.workspace_id AND w.id = h.id
  RETURNING w.workspace_id, w.id, w.kind, w.attempt, w.failures, w.epoch, w.run_after, w.reason, w.label,
    h.token, h.error, h.usage, h.is_repeated, h.is_skipped, h.is_snoozed
), noted AS (
  UPDATE work_attempts a
  SET ended_at = clock_timestamp(), lease_until = clock_timestamp(), usage = m.usage,
      error = CASE WHEN NOT m.is_snoozed THEN m.error END,
      snoozed_until = CASE WHEN m.is_snoozed THEN m.run_after END,
      outcome = CASE WHEN m.is_snoozed THEN '{AttemptOutcome.RELEASED}'
                     WHEN m.is_repeated THEN '{AttemptOutcome.RETRIED}'
                     WHEN m.is_skipped THEN '{AttemptOutcome.CANCELLED}' ELSE '{AttemptOutcome.FAILED}' END
  FROM moved m WHERE a.workspace_id = m.workspace_id AND a.item_id = m.id AND a.attempt = m.attempt
), letters AS (
  INSERT INTO work_dead_letters (workspace_id, item_id, epoch, attempt, kind, reason, error)
  SELECT workspace_id, id, epoch, attempt, kind, reason, error FROM moved
  WHERE NOT (is_repeated OR is_skipped)
), errors AS (
  UPDATE work_item_details d SET last_error = m.error
  FROM moved m WHERE d.workspace_id = m.workspace_id AND d.item_id = m.id AND NOT m.is_snoozed
)
SELECT * FROM moved ORDER BY id
"""


async def fail_attempts(conn: Connection, failures: Sequence[AttemptFailure]) -> list[ReportResult]:
    """Record failed attempts, and either schedule a retry of each work item or fail it permanently.

    Returns one result per failure, in order. A report is rejected, with the reason in its result, if it is a
    duplicate or the worker no longer owns the item.
    """
    if not failures:
        return []
    refs = [report.ref for report in failures]
    rows = await conn.fetch(
        _FAIL,
        *claim_arrays(refs),
        [clean_error(report.error) for report in failures],
        [report.is_transient for report in failures],
        [report.max_attempts for report in failures],
        [report.delay for report in failures],
        [report.reason for report in failures],
        [clean_usage(report.usage) for report in failures],
        [report.had_no_effect for report in failures],
        [report.snooze_limit for report in failures],
    )
    await prune_snoozes(conn, [row for row in rows if row["is_snoozed"]])
    await sum_usage(conn, rows)
    await notify_runs(conn, rows)
    by_token = {report.ref.token: report for report in failures}
    failed = [row for row in rows if not row["is_snoozed"]]
    await outbox.insert(conn, [_failure_event(row, by_token[row["token"]]) for row in failed])
    results = {}
    for row in rows:
        outcome = ReportOutcome.RETRIED if row["is_repeated"] else ReportOutcome.FAILED
        if row["is_snoozed"]:
            outcome = ReportOutcome.SNOOZED
        if row["is_skipped"]:
            outcome = ReportOutcome.SKIPPED
            await skip_dependents(conn, row["workspace_id"], [row["id"]])
        results[ClaimRef(row["workspace_id"], row["id"], row["token"])] = ReportResult(row["id"], outcome)
    rejections = await explain_rejections(conn, [ref for ref in refs if ref not in results])
    for ref, reason in rejections.items():  # None: this claim has already completed its item.
        results[ref] = ReportResult(ref.id, ReportOutcome.REJECTED, reason or RejectionReason.DONE)
    return [results[ref] for ref in refs]


def _failure_event(row: Record, failure: AttemptFailure) -> Envelope:
    if row["is_skipped"]:
        return events.item_skipped(row)
    if row["is_repeated"]:
        return events.item_retried(row, failure.error_code, failure.error_type)
    return events.item_failed(row, row["reason"], failure.error_code, failure.error_type)


_COLUMNS: Final = work_dead_letters.c
_ORDERS: Final[Orders] = {"created_at": (_COLUMNS.created_at, _COLUMNS.item_id, _COLUMNS.epoch)}

_IS_OPEN: Final = exists().where(
    work_items.c.workspace_id == _COLUMNS.workspace_id,
    work_items.c.id == _COLUMNS.item_id,
    work_items.c.epoch == _COLUMNS.epoch,
    work_items.c.status == WorkStatus.FAILED,
)


@read_model
class WorkDeadLetterSummary:
    """The record of a work item's permanent failure, after which it is not retried automatically."""

    epoch: int
    attempt: int
    kind: str
    reason: str
    error: str
    created_at: datetime


@read_model
class WorkDeadLetter(WorkDeadLetterSummary):
    """The record of a work item's permanent failure, together with that item."""

    item_id: UUID
    is_open: bool = described("True until the item is retried.")


_SELECT: Final = select(*query.columns(work_dead_letters, WorkDeadLetter, is_open=_IS_OPEN))


async def list_dead_letters(
    conn: Connection,
    workspace_id: UUID,
    request: PageRequest,
    *,
    kind: str | None = None,
    reason: str | None = None,
    is_open: bool | None = None,
) -> Page[WorkDeadLetter]:
    """Return a page of the workspace's permanent work item failures."""
    # Uses the index work_dead_letters_list.
    statement = _SELECT.where(_COLUMNS.workspace_id == workspace_id)
    for column, value in ((_COLUMNS.kind, kind), (_COLUMNS.reason, reason)):
        if value is not None:
            statement = statement.where(column == value)
    if is_open is not None:
        statement = statement.where(_IS_OPEN if is_open else ~_IS_OPEN)
    return await fetch_page(conn, statement, _ORDERS, request, WorkDeadLetter)


async def list_item_dead_letters(
    conn: Connection, workspace_id: UUID, item_id: UUID, limit: int
) -> list[WorkDeadLetter]:
    """Return the latest `limit` permanent failures of a work item, oldest first."""
    statement = _SELECT.where(_COLUMNS.workspace_id == workspace_id, _COLUMNS.item_id == item_id)
    latest = statement.order_by(_COLUMNS.epoch.desc(), _COLUMNS.attempt.desc()).limit(limit)
    return (await query.fetch_all(conn, latest, WorkDeadLetter))[::-1]
