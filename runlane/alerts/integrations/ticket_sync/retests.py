# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The retest that follows the closing of a ticket, and the message that reports its result there.

Closing a ticket reports a fix, unless the tracker gives a reason that is not one. A closure is identified by
its time on the tracker's clock. Each is handled once, in the transaction that starts its retest or tells the
finding's assignee, however often the tracker reports it.
"""

from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import select, update

from runlane.alerts.integrations.model import UnfixedReason
from runlane.alerts.integrations.secrets import IntegrationRef
from runlane.alerts.integrations.service import IntegrationRow, get_integration
from runlane.alerts.integrations.tickets import WITH_FINDINGS, queue_message
from runlane.alerts.messages.model import TICKET_RETESTED
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG
from runlane.core.redaction.scrub import scrub_text
from runlane.db import query
from runlane.db.connection import Connection, Pool
from runlane.db.tables import integrations, tickets
from runlane.inventory.findings.conditions import IS_OPEN
from runlane.inventory.findings.lifecycle import CauseKind, FindingStatus, FixReported
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.findings.triage import update_findings
from runlane.inventory.lists.queries import get_finding
from runlane.registry.scans import rescans
from runlane.registry.scans.rescans import RetestResult

_UNVERIFIED: Final = "The finding stays open in Runlane until a scan no longer sees it."
_WORDING: Final = {
    RetestResult.FIXED: ("Retest passed, fixed", None),
    RetestResult.PRESENT: (
        "Retest failed, still present",
        "Fix it and close this ticket again, or accept the risk in Runlane.",
    ),
    RetestResult.NOT_SEEN: ("Retest no longer sees it", _UNVERIFIED),
    RetestResult.NOT_CHECKED: ("Retest could not check it", _UNVERIFIED),
}
_UNFIXED: Final = {
    UnfixedReason.NOT_PLANNED: "The ticket was closed as not planned, which is not a fix.",
    UnfixedReason.DUPLICATE: "The ticket was closed as a duplicate, which is not a fix.",
    UnfixedReason.INACTIVE: "The ticket was closed for inactivity, which is not a fix.",
}
_STAYS_OPEN: Final = "The finding stays open in Runlane. Fix it, link another ticket, or accept the risk."


@dataclass(frozen=True, slots=True)
class _DueTicket:
    subject: str
    finding_id: UUID
    closed_at: datetime | None
    handled_closure: datetime | None
    ended_at: datetime | None
    unfixed_reason: str | None
    is_new_closure: bool
    step: str


_IS_NEW_CLOSURE: Final = "t.state = 'closed' AND t.closed_at > coalesce(t.handled_closure, '-infinity')"

# Most exposures end and return without an event, because only the worst of a service alerts.
_DUE: Final = f"""
SELECT t.subject, v.id AS finding_id, t.closed_at, t.handled_closure, v.ended_at, t.unfixed_reason, step,
  {_IS_NEW_CLOSURE} AS is_new_closure
FROM {WITH_FINDINGS}, LATERAL (SELECT CASE
  WHEN t.retest = 'running' THEN 'report'
  WHEN v.upgrade IS NOT NULL AND v.ended_at > coalesce(t.handled_end, '-infinity') THEN 'close'
  WHEN NOT v.{IS_OPEN} THEN CASE WHEN {_IS_NEW_CLOSURE} THEN 'skip' END
  WHEN {_IS_NEW_CLOSURE} AND t.unfixed_reason IS NOT NULL THEN 'keep'
  WHEN {_IS_NEW_CLOSURE} OR t.state = 'closed' AND t.handled_end IS NOT NULL THEN 'start'
  WHEN t.state = 'closed' AND t.retest = 'inconclusive' AND v.tool_id IS NOT NULL
    AND v.last_seen > t.retested_at THEN 'seen_again' END) AS next (step)
WHERE t.workspace_id = $workspace_id AND t.integration_id = $integration_id AND step IS NOT NULL
"""

# The ticket of an exposure stands for all that the same upgrade closes on its service.
_COVERED: Final = f"""
SELECT $2::uuid UNION SELECT v.id FROM vulnerabilities own
JOIN vulnerabilities v USING (workspace_id, service_id, upgrade)
WHERE workspace_id = $1 AND own.id = $2 AND v.upgrade IS NOT NULL AND v.{IS_OPEN}
"""


async def advance_retests(pool: Pool, integration: IntegrationRow) -> None:
    """Report a tracker's finished retests, and start those that its closed tickets need. Idempotent."""
    ref = IntegrationRef(integration.workspace_id, integration.id)
    key, is_running = asdict(ref), tickets.c.retest == "running"
    # Nothing reports the retests of a tracker that is no longer active, so they must not hold up the others.
    active = select(integrations.c.id).filter_by(
        workspace_id=ref.workspace_id, status="active", deleted_at=None
    )
    own = tickets.c.integration_id.in_(active)
    for row in await pool.fetch(*query.to_sql(f"{_DUE} ORDER BY step = 'start', t.closed_at", **key)):
        async with pool.acquire() as conn, conn.transaction():
            running = await query.count(conn, tickets, own, is_running) if row["step"] == "start" else 0
            if running >= rescans.MAX_AUTOMATIC_RETESTS:
                return
            # This lock guards the tickets against another sync, and keeps the integration active.
            if (await get_integration(conn, ref, lock=True)).status != "active":
                return
            ticket = await query.fetch_optional(
                conn, f"{_DUE} AND t.subject = $subject", _DueTicket, **key, subject=row["subject"]
            )
            if ticket and (values := await _take_step(conn, integration, ticket)):
                statement = update(tickets).filter_by(**key, subject=ticket.subject)
                await query.execute(conn, statement.values(values))


async def _take_step(conn: Connection, integration: IntegrationRow, ticket: _DueTicket) -> dict[str, object]:
    """Do what is due for a ticket, and return the values that record it. Return none to try again later."""
    ref, closure = IntegrationRef(integration.workspace_id, integration.id), ticket.handled_closure
    finding = await get_finding(conn, ref.workspace_id, ticket.finding_id)

    async def report(result: RetestResult, detail: str, closure: datetime | None) -> dict[str, object]:
        outcome, next_step = _WORDING[result]
        if has_ended := (await get_finding(conn, ref.workspace_id, finding.id)).ended_at is not None:
            next_step = "The finding has ended. This ticket reopens if a scan sees it again."
        failed = closure.isoformat() if closure and result is RetestResult.PRESENT else None
        details = {"outcome": outcome, "reason": scrub_text(detail), "next_step": next_step}
        await queue_message(conn, ref, TICKET_RETESTED, finding, details | {"failed_closure": failed})
        is_conclusive = has_ended or result in {RetestResult.FIXED, RetestResult.PRESENT}
        return {"retest": None if is_conclusive else "inconclusive", "retested_at": query.clock_timestamp()}

    if ticket.step == "skip":
        return {"handled_closure": ticket.closed_at, "retest": None}
    if ticket.step == "keep":  # The ticket stays closed, because a bot would only close it again.
        reason = _UNFIXED[UnfixedReason(str(ticket.unfixed_reason))]
        details = {"outcome": "Not fixed", "reason": reason, "next_step": _STAYS_OPEN}
        await queue_message(conn, ref, TICKET_RETESTED, finding, details)
        author = AuditContext(name=integration.name)
        await update_findings(conn, ref.workspace_id, [finding.id], {}, author, f"{reason} {_STAYS_OPEN}")
        return {"handled_closure": ticket.closed_at, "retest": None}
    if ticket.step == "close":
        leaves = EVENT_CATALOG.vulnerability
        leaf = leaves.resolved if finding.status == FindingStatus.RESOLVED else leaves.closed
        await queue_message(conn, ref, leaf.name, finding, {"reason": finding.status_reason})
        return {"handled_end": ticket.ended_at}
    if ticket.step == "seen_again":
        return await report(RetestResult.PRESENT, "A later scan found it again.", closure)
    latest = await rescans.get_retest(conn, ref.workspace_id, finding.id)
    if latest and latest.result is RetestResult.RUNNING:
        return {}  # Also before a start, because a retest that began earlier may have missed the fix.
    if ticket.step == "report":
        if latest is None:
            return await report(RetestResult.NOT_CHECKED, "Its run was deleted.", closure)
        await rescans.conclude_reports(conn, [finding.id])
        return await report(latest.result, latest.detail, closure)
    handled: dict[str, object] = {"handled_closure": ticket.closed_at, "handled_end": None}
    if ticket.is_new_closure:
        now = await conn.fetchval("SELECT clock_timestamp()")
        ids = await query.fetch_values(conn, _COVERED, ref.workspace_id, finding.id)
        await apply_causes(conn, [FixReported(each, CauseKind.TICKET, now, integration.name) for each in ids])
    error = await rescans.try_retest(conn, ref.workspace_id, finding.id, AuditContext(name=integration.name))
    if error is None:
        return handled | {"retest": "running"}
    if error.code == "run.too_many_open":
        return {}
    return handled | await report(RetestResult.NOT_CHECKED, error.detail, ticket.closed_at)
