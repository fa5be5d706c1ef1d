# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Manual triage of findings: their status, assignee, due date, severity, comments and timeline.

Later scans change only the status. `lifecycle` decides about that, also for a person's choice.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from typing import Any, Final, Literal, TypedDict
from uuid import UUID

from pydantic import computed_field
from sqlalchemy import literal_column, select, update

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.inventory import (
    VulnerabilitiesUpdated,
    VulnerabilityAssignment,
    VulnerabilityDetected,
    VulnerabilityMention,
    VulnerabilityUpdated,
)
from runlane.bridge.events.policy import CAUSE_BULK
from runlane.core import names
from runlane.core.errors import Invalid, NotFound
from runlane.core.offload import run_in_thread
from runlane.core.read_models import described, read_model
from runlane.core.redaction.scrub import scrub_text
from runlane.core.severities import RecordSeverity
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.containment import containing_sql
from runlane.db.lookups import lookup_sql
from runlane.db.pagination import Page, PageRequest, fetch_page
from runlane.db.project_limits import is_limited, whole_workspace
from runlane.db.tables import finding_activity, members, vulnerabilities
from runlane.inventory.events import EventAttributes, finding_columns_sql, finding_event, get_finding_fields
from runlane.inventory.findings.conditions import (
    IS_OPEN,
    TODAY,
    projects_of_sql,
)
from runlane.inventory.findings.lifecycle import (
    OPEN_STATUSES,
    Cause,
    CauseKind,
    DayPassed,
    FindingStatus,
    FixReported,
    NotSeen,
    Triaged,
)
from runlane.inventory.findings.locations import finding_sql
from runlane.inventory.findings.transitions import Remarks, apply_causes

MAX_FINDINGS: Final = 1_000
"""Maximum number of IDs in one triage request."""

MAX_MENTIONS: Final = 10
"""Maximum number of members that one comment can mention."""

_MENTION: Final = re.compile(r"(?<![\w.@/])@(\w(?:[\w.'+@-]*\w)?)")
_DECIDED: Final = ("status", "fix_reported")
"""The changes that the life cycle stores. `_compare` gives a new `accepted_until` the status too."""
_SET_BY: Final = {"assignee": "assigned_by", "due_on": "dated_by"}


ManualStatus = Literal[
    FindingStatus.OPEN, FindingStatus.CONFIRMED, FindingStatus.RESOLVED, FindingStatus.ACCEPTED,
    FindingStatus.FALSE_POSITIVE,
]  # fmt: skip
"""What a person can choose. `resolved` only reports a fix, and a retest decides."""


UNCHECKABLE: Final = "A person reported the fix, and no scan can check it."


_LAST_OPEN_SEVERITY: Final = (
    f"coalesce(CASE WHEN NOT {IS_OPEN} THEN last_open_severity END, effective_severity)"
)
"""A closed finding does not alert when its severity rises, so it has to when a user reopens it."""


class FindingChanges(TypedDict, total=False):
    """The values to set. None clears a value. Dates are in UTC and include the whole day."""

    status: FindingStatus
    accepted_until: date | None
    """Requires the status `accepted`. Setting a status without it clears it."""
    assignee: str | None
    """A member's email address or user name."""
    due_on: date | None
    severity_override: str | None


_WORDING: Final = {
    "status": ("Marked as {}.", ""),
    "fix_reported": ("Reported as fixed.", ""),
    "accepted_until": ("Accepted until {}.", "Expiry removed."),
    "assignee": ("Assigned to {}.", "Unassigned."),
    "due_on": ("Due on {}.", "Due date removed."),
    "severity_override": ("Severity set to {}.", "Severity reset."),
}


@read_model
class FindingActivity:
    """A change to a finding or a comment on it."""

    id: UUID
    actor: str | None = described("The member or API key. Null for an automatic change.")
    changes: dict[str, str | None] = described("The new values, by field name.")
    comment: str | None
    cause: str | None = described("`scan`, `person`, `ticket`, `advisory`, `move` or `time`.")
    created_at: datetime

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        return " ".join(_describe(self.changes)) or "Commented."


_RECORD_ACTIVITY: Final = """
INSERT INTO finding_activity (workspace_id, actor, comment, finding_id, changes, cause)
SELECT $1, $2, $3, key::uuid, value, 'person' FROM jsonb_each($4)
"""

_ASSIGNEE_ACCESS: Final = f"""
SELECT m.id, (SELECT count(*) FROM unnest($2::uuid[]) AS wanted (finding_id), {finding_sql("wanted")} v
              WHERE m.project_ids IS NOT NULL AND NOT m.project_ids && ARRAY({projects_of_sql("v")}))
FROM members m WHERE m.workspace_id = $1 AND m.subject = $3 AND m.removed_at IS NULL
"""
# In the order of merges, to avoid deadlocks.
_IS_SILENT: Final = f"""(
  SELECT bool_and(EXISTS (
    SELECT FROM {lookup_sql("assets", "id = l.asset_id")} a, {containing_sql("a")} t,
      {lookup_sql("silent_targets", "(workspace_id, target_id, is_current) = ($1, t.id, true)")} s
    WHERE l.address = ANY (s.addresses)))
  FROM finding_locations l WHERE l.finding_id = v.id AND l.status = 'open'
    AND EXISTS (SELECT FROM silent_targets WHERE workspace_id = $1 AND is_current))"""
"""Whether finding `v` is open only on the addresses of silent targets, so that a retest is futile."""

_LOCK: Final = f"""
SELECT {finding_columns_sql("v")}, severity AS reported_severity, severity_override,
  {_LAST_OPEN_SEVERITY} AS previous_severity, status, triage, accepted_until, assignee_id, due_on,
  project_due_on, tool_id, upgrade, coalesce(fix_reported_at, ended_at) AS fix_reported,
  {_IS_SILENT} AS is_silent,
  (SELECT subject FROM members WHERE id = v.assignee_id) AS assignee
FROM vulnerabilities v WHERE workspace_id = $1 AND id = ANY ($2::uuid[])
ORDER BY workspace_id, fingerprint FOR NO KEY UPDATE
"""


async def update_findings(
    conn: Connection,
    workspace_id: UUID,
    finding_ids: Collection[UUID],
    changes: FindingChanges,
    audit: AuditContext,
    comment: str | None = None,
) -> int:
    """Change or comment on findings, and return how many got a timeline entry. Idempotent without a comment.

    The status `resolved` reports a fix. Call `rescans.retest_reported` afterwards to start its retest.

    Raises:
        NotFound: `finding.not_found`.
        Invalid: `finding.assignee`, the assignee is not a member or cannot see one of the findings;
            `finding.mentions`, a mention is ambiguous or there are too many; `finding.reason`, a due date
            would move without one.
    """
    ids, v, comment = set(finding_ids), vulnerabilities.c, comment and scrub_text(comment)
    if is_limited(conn):
        chosen = v.workspace_id == workspace_id, query.any_of(v.id, ids)
        _require_all(await query.count(conn, vulnerabilities, *chosen), ids)
    mentioned = await _find_mentioned(conn, workspace_id, comment or "")
    async with whole_workspace(conn):
        return await _apply_changes(conn, workspace_id, ids, changes, audit, comment, mentioned)


async def _apply_changes(
    conn: Connection,
    workspace_id: UUID,
    ids: Collection[UUID],
    changes: FindingChanges,
    audit: AuditContext,
    comment: str | None,
    mentioned: Mapping[UUID, str],
) -> int:
    v, reason, rows = vulnerabilities.c, audit.clean_reason, await conn.fetch(_LOCK, workspace_id, ids)
    _require_all(len(rows), ids)
    dated = (row["due_on"] for row in rows if row["due_on"] or row["project_due_on"])
    if not reason and (moved := sum(changes.get("due_on", each) != each for each in dated)):
        detail = f"Give a reason for moving or removing the due date of {moved} of these findings."
        raise Invalid(detail, code="finding.reason", fields={"reason": detail})
    values = {name: value for name, value in changes.items() if name in ("due_on", "severity_override")}
    assignee = changes.get("assignee")
    assignee_id = await _find_assignee(conn, workspace_id, ids, assignee) if assignee else None
    if "assignee" in changes:
        values["assignee_id"] = assignee_id
    now: datetime = await query.fetch_value(conn, select(query.clock_timestamp()))
    wanted: dict[str, Any] = dict(changes)
    if changes.get("status") == FindingStatus.RESOLVED:
        del wanted["status"]
        wanted["fix_reported"] = "true"
    elif "status" in changes:
        wanted.setdefault("accepted_until", None)

    async def store(chosen: Collection[UUID], **columns: object) -> None:
        if chosen and columns:
            statement = update(vulnerabilities).where(
                v.workspace_id == workspace_id, query.any_of(v.id, chosen)
            )
            await query.execute(conn, statement.values(columns))

    # A user who chooses the value that a project gave also takes it over.
    await store(ids, **{column: "user" for name, column in _SET_BY.items() if name in changes})
    differences = {row["id"]: _compare(row, wanted, reason) for row in rows}
    changed = [key for key, difference in differences.items() if difference]
    await store(changed, **values, last_open_severity=literal_column(_LAST_OPEN_SEVERITY))
    entries = [(row, differences[row["id"]]) for row in rows if comment or differences[row["id"]]]
    # Only exposures that alerted report their end.
    await store(
        [row["id"] for row, each in entries if row["upgrade"] and _is_raised(row, each)], is_alerted=True
    )
    text = "\n".join(filter(None, (reason, comment))) or None
    decided = [row for row, difference in entries if difference.keys() & _DECIDED]
    shared = EventAttributes(ordinal=now.isoformat(), actor=audit.actor)
    about = shared.copy()
    if len(ids) > 1:
        about["cause"] = CAUSE_BULK
    causes = [cause for row in decided for cause in _list_causes(row, wanted, audit, now)]
    await apply_causes(conn, causes, remarks=Remarks(text, differences, about))
    others = {str(row["id"]): each for row, each in entries if not each.keys() & _DECIDED}
    await conn.execute(_RECORD_ACTIVITY, workspace_id, audit.name, text, others)
    request = _Request(audit.name or "Someone", comment, mentioned, assignee_id, about)
    pending = (event for row, difference in entries for event in _build_events(row, difference, request))
    events = await run_in_thread(workspace_id, lambda: list(pending))
    subject = names.workspace_subject(workspace_id)
    if len(ids) > 1 and (count := sum("status" in each for _, each in entries)):
        total = VulnerabilitiesUpdated(vulnerabilities=count, after=wanted["status"], reason=reason)
        leaf = EVENT_CATALOG.vulnerability.bulk_updated
        events.append(envelope(leaf, total, workspace_id=workspace_id, subject=subject, **shared))
    await outbox.insert(conn, events)
    audited = wanted if "fix_reported" in wanted else changes
    if changed and audited.keys() - {"status"}:  # Status events are audited themselves.
        subject = subject if changed[1:] else names.vulnerability_subject(changed[0])
        summary = f"{' '.join(_describe(audited))} Findings: {len(changed)}."
        entry = AuditEntry(AuditAction.FINDING_UPDATE, workspace_id, subject, None, value=summary)
        await record_audit(conn, audit, entry)
    return len(entries)


async def _find_assignee(conn: Connection, workspace_id: UUID, ids: Collection[UUID], name: str) -> UUID:
    detail = f"{name!r} is not a member of this workspace. See `runlane admin member list`."
    for member_id, hidden in await conn.fetch(_ASSIGNEE_ACCESS, workspace_id, ids, name):
        if not hidden:
            return UUID(str(member_id))
        detail = f"{name!r} is limited to other projects, and cannot see {hidden} of the findings. "
        detail += "Choose another assignee."
    raise Invalid(detail, code="finding.assignee", fields={"assignee": detail})


def _list_causes(row: Record, wanted: Mapping[str, Any], audit: AuditContext, now: datetime) -> list[Cause]:
    cause = (row["id"], CauseKind.PERSON, now)
    if "status" in wanted:
        return [Triaged(*cause, wanted["status"], audit.name, audit.clean_reason, wanted["accepted_until"])]
    is_uncheckable = row["tool_id"] == names.MANUAL_TOOL or row["is_silent"]
    return [FixReported(*cause, audit.name), *([NotSeen(*cause, UNCHECKABLE)] if is_uncheckable else [])]


def _require_all(found: int, ids: Collection[UUID]) -> None:
    if found != len(ids):
        detail = f"Only {found} of {len(ids)} findings were found. Check the IDs."
        raise NotFound(detail, code="finding.not_found")


async def list_activity(
    conn: Connection, workspace_id: UUID, finding_id: UUID, page: PageRequest
) -> Page[FindingActivity]:
    """List a finding's timeline, by default newest first."""
    statement = select(finding_activity).filter_by(workspace_id=workspace_id, finding_id=finding_id)
    return await fetch_page(conn, statement, {"created_at": (finding_activity.c.id,)}, page, FindingActivity)


_IS_EXPIRED: Final = (vulnerabilities.c.accepted_until < TODAY) & (
    vulnerabilities.c.status == FindingStatus.ACCEPTED
)


async def find_expired(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return one page of the accepted findings whose last day has passed, across all workspaces."""
    key = vulnerabilities.c.id
    return await query.fetch_values(
        conn, select(key).where(_IS_EXPIRED, key > after).order_by(key).limit(limit)
    )


async def reopen_expired(conn: Connection, finding_ids: Sequence[UUID]) -> list[UUID]:
    """End the acceptances that `find_expired` found, and return their IDs. Idempotent.

    A finding reopens, unless scans no longer see it.
    """
    now = await query.fetch_value(conn, select(query.clock_timestamp()))
    expired = select(vulnerabilities.c.id).where(_IS_EXPIRED, query.any_of(vulnerabilities.c.id, finding_ids))
    causes = [DayPassed(each, CauseKind.TIME, now) for each in await query.fetch_values(conn, expired)]
    return list(await apply_causes(conn, causes))


async def _find_mentioned(conn: Connection, workspace_id: UUID, comment: str) -> dict[UUID, str]:
    """Return the members whom a comment names: in full, or by a part before the `@` that no other has.

    Under a limit to projects, that part is compared only with the members whom the author can see.
    """
    if not (wanted := set(_MENTION.findall(comment.lower()))):
        return {}
    statement = select(members.c.id, members.c.subject).filter_by(workspace_id=workspace_id, removed_at=None)
    visible, found = await query.fetch_records(conn, statement), {}
    async with whole_workspace(conn):
        everyone = await query.fetch_records(conn, statement)
    for name in wanted:
        exact = [row for row in everyone if row["subject"].lower() == name]
        rows = exact or [row for row in visible if row["subject"].lower().partition("@")[0] == name]
        if rows[1:]:
            detail = f"'@{name}' matches several members. Write the whole address after the @."
            raise Invalid(detail, code="finding.mentions", fields={"comment": detail})
        found.update({row["id"]: row["subject"] for row in rows})
    if len(found) > MAX_MENTIONS:
        detail = f"A comment can mention {MAX_MENTIONS} members, not {len(found)}. Remove some."
        raise Invalid(detail, code="finding.mentions", fields={"comment": detail})
    return found


def _compare(row: Record, wanted: Mapping[str, object], reason: str | None) -> dict[str, object]:
    """Return the wanted values that a finding lacks.

    The same status is a change if it has another reason or expiry, or withdraws the report of a fix.
    """
    lacking = {name: value for name, value in wanted.items() if row[name] != value}
    if row["fix_reported"]:
        lacking.pop("fix_reported", None)
    has_new_reason = reason != (row["triage"] or {}).get("reason")
    if "status" in wanted and (has_new_reason or row["fix_reported"] or "accepted_until" in lacking):
        lacking["status"] = wanted["status"]
    return lacking


def _describe(changes: Mapping[str, object]) -> tuple[str, ...]:
    return tuple(
        if_set.format(str(changes[name]).replace("false_positive", "false positive"))
        if changes[name]
        else if_cleared
        for name, (if_set, if_cleared) in _WORDING.items()
        if name in changes
    )


def _is_raised(row: Record, changes: Mapping[str, object]) -> bool:
    """Return whether the changes leave a finding open, and more severe than it last was."""
    after: dict[str, Any] = dict(row) | dict(changes)
    rank = list(RecordSeverity).index
    severity = after["severity_override"] or after["reported_severity"]
    return after["status"] in OPEN_STATUSES and rank(severity) > rank(row["previous_severity"])


@dataclass(frozen=True, slots=True)
class _Request:
    """The parts of a person's request that the events of all its findings share."""

    author: str
    comment: str | None
    mentioned: Mapping[UUID, str]
    assignee_id: UUID | None
    attributes: EventAttributes


def _build_events(row: Record, changes: Mapping[str, Any], request: _Request) -> Iterator[Envelope]:
    """Yield a finding's events, but for its status."""
    leaves = EVENT_CATALOG.vulnerability
    finding = get_finding_fields(row)
    override = changes.get("severity_override", row["severity_override"])
    finding["severity"] = override or row["reported_severity"]
    others = {name: value for name, value in changes.items() if name != "status"}
    if _is_raised(row, changes):
        others.pop("severity_override", None)
        detected = VulnerabilityDetected(
            **finding, url=row["url"], previous_severity=row["previous_severity"]
        )
        yield finding_event(leaves.detected, detected, row, **request.attributes)
    if changes.get("assignee"):
        due_on = changes.get("due_on", row["due_on"])
        assigned = VulnerabilityAssignment(
            **finding,
            member_id=request.assignee_id,
            assignee=changes["assignee"],
            due_on=str(due_on) if due_on else None,
            comment=request.comment,
        )
        yield finding_event(leaves.assigned, assigned, row, **request.attributes)
    for member_id, name in request.mentioned.items():
        mention = VulnerabilityMention(
            **finding,
            member_id=member_id,
            member=name,
            mentioned_by=request.author,
            comment=request.comment or "",
        )
        attributes = request.attributes.copy()
        attributes["ordinal"] += f"/{member_id}"
        yield finding_event(leaves.mentioned, mention, row, **attributes)
    if others or request.comment:
        is_notified = "assignee" in changes or row["assignee_id"] in request.mentioned
        updated = VulnerabilityUpdated(
            **finding,
            changes=_describe(others),
            comment=request.comment,
            member_id=None if is_notified else row["assignee_id"],
        )
        yield finding_event(leaves.updated, updated, row, **request.attributes)
