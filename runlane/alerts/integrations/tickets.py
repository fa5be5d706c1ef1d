# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The stored tickets of findings, and the requests to create or link one.

Every change in a tracker is made by a delivery. `ticket_sync` reads the changes that others make.
A transaction that locks both an integration and its tickets locks the integration first.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from enum import StrEnum
from typing import Final
from uuid import UUID

from sqlalchemy import func, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.alerts.integrations.deliveries import insert_message
from runlane.alerts.integrations.model import TICKET_KINDS, UNIQUE_KEY, IntegrationKind, KnownTicket, Ticket
from runlane.alerts.integrations.secrets import IntegrationRef
from runlane.alerts.integrations.service import IntegrationRow, get_integration, list_all_integrations
from runlane.alerts.integrations.transports.jira import is_gateway
from runlane.alerts.messages.model import TICKET_REQUESTED
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import Severity
from runlane.bridge.events.filters import EventFacts
from runlane.core import names
from runlane.core.errors import Conflict, Invalid
from runlane.core.read_models import described, internal, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.project_limits import is_limited, whole_workspace
from runlane.db.tables import deliveries, integrations, tickets
from runlane.inventory.event_filters import locate_events
from runlane.inventory.findings.conditions import IS_OPEN
from runlane.inventory.findings.lifecycle import OPEN_STATUSES
from runlane.inventory.lists.queries import Finding, get_finding
from runlane.work import kinds, payloads
from runlane.work.enqueue import enqueue
from runlane.work.model import new_item
from runlane_sdk.event_filter import EventFilter

WITH_FINDINGS: Final = """tickets t JOIN vulnerabilities v
  ON v.workspace_id = t.workspace_id AND v.id = split_part(t.subject, '/', 2)::uuid"""
"""The SQL that joins tickets, as `t`, with their findings, as `v`."""


class TicketState(StrEnum):
    """A ticket's last known state. `requested`: not created yet. `missing`: deleted or moved."""

    REQUESTED = "requested"
    OPEN = "open"
    CLOSED = "closed"
    MISSING = "missing"


@read_model
class FindingTicket:
    """A finding's ticket in one issue tracker."""

    integration_id: UUID
    integration: str = described("The integration's name.")
    state: TicketState
    key: str | None = described("The ticket's number or key in the tracker.")
    url: str | None
    finding_id: UUID = internal()
    error: str | None = described("Why the ticket may not be up to date, or was not created.")


_LIST: Final = """
SELECT t.integration_id, i.name AS integration, t.state, t.key, coalesce(t.link, t.url) AS url,
  split_part(t.subject, '/', 2)::uuid AS finding_id,
  CASE i.status WHEN 'active' THEN coalesce(t.error, i.poll_error)
    ELSE 'The integration is disabled.' END AS error
FROM integrations i JOIN tickets t ON t.integration_id = i.id AND t.subject = ANY ($2)
WHERE i.workspace_id = $1 AND i.deleted_at IS NULL ORDER BY i.name
"""

_BEGIN_ATTEMPT: Final = f"""
UPDATE tickets own SET attempted_at = coalesce(attempted_at, clock_timestamp())
WHERE workspace_id = $1 AND integration_id = $2 AND subject = $3
RETURNING key, url, link, updated_at, old.attempted_at, (
  SELECT bool_or(v.{IS_OPEN}) FROM {WITH_FINDINGS}
  WHERE t.integration_id = $2 AND (t.subject = $3 OR t.key = own.key)) AS is_needed
"""

# Compare `KnownTicket.is_same`.
_IS_SAME: Final = f"""t.key = u.key
  AND (u.key ~ '^{UNIQUE_KEY}$' OR t.url = u.url OR coalesce(t.link, t.url) = coalesce(u.link, u.url))"""

_REPLACE: Final = f"""
UPDATE tickets t SET key = u.key, url = u.url, link = u.link, state = 'open', updated_at = '-infinity',
  handled_closure = NULL, retest = NULL
FROM (VALUES ($4::text, $5::text, $6::text)) AS u (key, url, link)
WHERE t.workspace_id = $1 AND t.integration_id = $2 AND t.subject = $3 AND ({_IS_SAME}) IS NOT TRUE
"""

# Some trackers count whole seconds. In a tie, a ticket that was reopened does not return to its old closure.
# A ticket whose reason changes to a fix reports that fix, even if it keeps the time of its closure.
_STORE_VERSIONS: Final = f"""
UPDATE tickets t SET updated_at = u.updated_at, closed_at = u.closed_at, checked_at = clock_timestamp(),
  state = CASE WHEN u.closed_at IS NULL THEN 'open' ELSE 'closed' END, unfixed_reason = u.unfixed_reason,
  url = u.url, link = u.link,
  handled_closure = CASE WHEN t.unfixed_reason IS NULL OR u.unfixed_reason IS NOT NULL OR u.closed_at IS NULL
                         THEN t.handled_closure END
FROM unnest($3::text[], $4::text[], $5::timestamptz[], $6::timestamptz[], $7::text[], $8::text[])
  AS u (key, url, updated_at, closed_at, unfixed_reason, link)
WHERE t.workspace_id = $1 AND t.integration_id = $2 AND {_IS_SAME}
  AND t.updated_at <= u.updated_at
  AND (t.state = 'open' AND t.updated_at = u.updated_at AND t.handled_closure = u.closed_at) IS NOT TRUE
"""


async def list_offered_trackers(
    conn: Connection, workspace_id: UUID, finding_id: UUID
) -> list[IntegrationRow]:
    """List the active trackers whose scope has one of the finding's hosts, and then those without a scope.

    Under a limit to projects, only the member's own host counts. Raises `finding.not_found`.
    """
    finding = await get_finding(conn, workspace_id, finding_id)
    offered = await _offer_trackers(conn, workspace_id, [finding])
    return [each for each in offered[finding_id] if each.status == "active"]


async def _offer_trackers(
    conn: Connection, workspace_id: UUID, findings: Sequence[Finding]
) -> dict[UUID, list[IntegrationRow]]:
    facts = {}
    for each in findings:
        data = {"asset_id": each.host_id} | ({} if is_limited(conn) else {"vulnerability_id": each.id})
        facts[each.id] = EventFacts(workspace_id, TICKET_REQUESTED, Severity.INFO, data=data)
    async with whole_workspace(conn):
        found = [e for e in await list_all_integrations(conn, workspace_id) if e.kind in TICKET_KINDS]
        filters = [EventFilter(scope=each.filter.scope) for each in found]
        await locate_events(conn, workspace_id, filters, list(facts.values()))
    unscoped = [each for each in found if not each.filter.scope]
    return {key: [e for e in found if e.filter.scope in own.scopes] + unscoped for key, own in facts.items()}


async def list_tickets(
    conn: Connection, workspace_id: UUID, findings: Sequence[Finding]
) -> list[FindingTicket]:
    """Return the findings' tickets, at most one each per tracker. A limited member sees only their team's."""
    async with whole_workspace(conn):
        subjects = [names.vulnerability_subject(each.id) for each in findings]
        found = await query.fetch_all(conn, _LIST, FindingTicket, workspace_id, subjects)
    if found and is_limited(conn):
        own = await _offer_trackers(conn, workspace_id, findings)
        return [each for each in found if any(e.id == each.integration_id for e in own[each.finding_id])]
    return found


async def request_ticket(
    conn: Connection,
    workspace_id: UUID,
    finding_id: UUID,
    audit: AuditContext,
    tracker: str | None = None,
    link: str | None = None,
) -> FindingTicket:
    """Queue the creation of a finding's ticket, unless it has one, or its replacement by the ticket `link`.

    `tracker` is an integration's name or ID, and `link` a ticket's URL, number or key.

    Raises:
        NotFound: `finding.not_found`, `tracker.not_found`.
        Invalid: `ticket.tracker` if there are several to choose from; `ticket.link`.
        Conflict: `ticket.no_tracker`; `ticket.not_needed` to create one for a finding that needs no fix.
    """
    finding = await get_finding(conn, workspace_id, finding_id)
    integration = _choose_tracker(await list_offered_trackers(conn, workspace_id, finding_id), tracker)
    if is_limited(conn):
        if link and not integration.filter.scope:  # Runlane would comment on the ticket, and close it.
            detail = f"{integration.name} has the tickets of all teams. Ask an administrator to link {link}."
            raise Invalid(detail, code="ticket.link", fields={"link": detail})
        async with whole_workspace(conn):
            return await request_ticket(conn, workspace_id, finding_id, audit, str(integration.id), link)
    if not link and finding.status not in OPEN_STATUSES:
        detail = f"The finding's status is {finding.status}, so it needs no ticket. Reopen it first."
        raise Conflict(detail, code="ticket.not_needed")
    details = _parse_link(integration, link.strip()) if link else {}
    ref, subject = IntegrationRef(workspace_id, integration.id), names.vulnerability_subject(finding_id)
    await get_integration(conn, ref, lock=True)
    statement = insert(tickets).values(**asdict(ref), subject=subject)
    await query.execute(
        conn,
        statement.on_conflict_do_update(index_elements=["integration_id", "subject"], set_={"error": None}),
    )
    await queue_message(conn, ref, TICKET_REQUESTED, finding, details)
    value = f"{integration.name} {details.get('key', '')}".rstrip()
    await record_audit(
        conn, audit, AuditEntry(AuditAction.FINDING_TICKET, workspace_id, subject, ordinal=None, value=value)
    )
    return next(
        e for e in await list_tickets(conn, workspace_id, [finding]) if e.integration_id == integration.id
    )


def _choose_tracker(trackers: Sequence[IntegrationRow], wanted: str | None) -> IntegrationRow:
    if not trackers:
        detail = (
            "No issue tracker is active for this finding's hosts. Add one with `runlane integration create`."
        )
        raise Conflict(detail, code="ticket.no_tracker")
    hint = f"Choose one of these trackers: {', '.join(each.name for each in trackers)}."
    if wanted is None and len(trackers) > 1:
        raise Invalid(hint, code="ticket.tracker", fields={"integration": hint})
    chosen = next((each for each in trackers if wanted in (None, each.name, str(each.id))), None)
    return require_found(chosen, "tracker", wanted, hint)


def _parse_link(integration: IntegrationRow, link: str) -> dict[str, str]:
    """Return the `key` of the ticket that a user named. It must be where the integration creates its own.

    If only the tracker knows where that is, the result has the link's `site` too.
    """
    config = {name: str(value).rstrip("/") for name, value in integration.config.items()}
    if integration.kind is IntegrationKind.JIRA:
        site = "https?://(?P<site>[^/]+)" if is_gateway(config["url"]) else re.escape(config["url"])
        example, before = f"{config['project']}-12", f"{site}/browse/"
        key = f"{re.escape(config['project'])}-"
    elif integration.kind is IntegrationKind.LINEAR:
        example, before, key = "ENG-12", "https?://(?P<site>[^/]+/[^/]+)/issue/", "[A-Z][A-Z0-9_]{0,20}-"
    else:
        example, before, key = "12", f"#|https?://.+/{re.escape(config['repository'])}/issues/", ""
    pattern = f"(?:{before})?(?P<key>{key}[1-9][0-9]{{0,8}})(?:[/?#].*)?"
    if found := re.fullmatch(pattern, link, re.ASCII | re.IGNORECASE):
        named_site = found.groupdict().get("site")
        return {"key": found["key"].upper()} | ({"site": f"{named_site.lower()}/"} if named_site else {})
    place = config.get("repository") or config.get("project") or integration.name
    detail = f"{link!r} is not a ticket of {place}. Give its URL, or a key such as {example}."
    raise Invalid(detail, code="ticket.link", fields={"link": detail})


async def queue_message(
    conn: Connection, ref: IntegrationRef, kind: str, finding: Finding, details: Mapping[str, object]
) -> None:
    """Queue a delivery about a finding for one tracker, after its pending ones. Lock the tracker first."""
    data = {"vulnerability_id": str(finding.id), "check_id": finding.check_id, "severity": finding.severity}
    data["asset_id"], subject = str(finding.host_id), names.vulnerability_subject(finding.id)
    last = select(func.max(deliveries.c.sequence)).filter_by(**asdict(ref), state=query.inline("pending"))
    sequence = await query.fetch_value(conn, last) or 1  # 0 stands for a test.
    await insert_message(
        conn, ref, kind, subject, {**data, **details}, sequence=sequence, severity=finding.severity
    )


async def begin_attempt(conn: Connection, ref: IntegrationRef, subject: str) -> KnownTicket:
    """Record that a delivery may be about to create a finding's ticket, and return what was known before."""
    key = (ref.workspace_id, ref.integration_id, subject)
    return await query.fetch_optional(conn, _BEGIN_ATTEMPT, KnownTicket, *key) or KnownTicket()


async def end_attempt(
    conn: Connection,
    ref: IntegrationRef,
    subject: str,
    ticket: Ticket | None,
    error: str | None,
    *,
    may_exist: bool,
) -> None:
    """Store a delivery's outcome. `may_exist` says whether the tracker may have a ticket that is unknown."""
    values = {"error": error} | ({} if may_exist else {"attempted_at": None})
    await query.execute(conn, update(tickets).filter_by(**asdict(ref), subject=subject).values(values))
    if ticket:
        identity = (ticket.key, ticket.url, ticket.link)
        await conn.execute(_REPLACE, ref.workspace_id, ref.integration_id, subject, *identity)
        await store_versions(conn, ref, [ticket])


async def store_versions(conn: Connection, ref: IntegrationRef, versions: Sequence[Ticket]) -> None:
    """Store the states of the findings' tickets. A version older than the stored one is ignored."""
    if rows := [(e.key, e.url, e.updated_at, e.closed_at, e.unfixed_reason, e.link) for e in versions]:
        await conn.execute(_STORE_VERSIONS, ref.workspace_id, ref.integration_id, *zip(*rows, strict=True))


async def find_trackers(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return a page of the IDs of all workspaces' active trackers that have tickets."""
    has_tickets = select(1).where(tickets.c.integration_id == integrations.c.id).exists()
    statement = (
        select(integrations.c.id)
        .where(integrations.c.id > after, has_tickets)
        .filter_by(status="active", deleted_at=None)
    )
    return await query.fetch_values(conn, statement.order_by(integrations.c.id).limit(limit))


async def queue_syncs(conn: Connection, integration_ids: Sequence[UUID]) -> list[UUID]:
    """Queue a sync for each tracker that has none waiting or running, and return those trackers' IDs."""
    chosen = select(integrations.c.workspace_id, integrations.c.id).where(
        query.any_of(integrations.c.id, integration_ids)
    )
    queued = []
    for workspace_id, integration_id in await query.fetch_records(conn, chosen.order_by(integrations.c.id)):
        payload = payloads.TicketSync(integration_id=str(integration_id))
        item = new_item(kinds.SYNC_TICKETS, payload, key=f"{kinds.SYNC_TICKETS.name}/{integration_id}")
        (result,) = await enqueue(conn, workspace_id, [replace(item, release_key="end")])
        queued += [integration_id] if result.is_new else []
    return queued
