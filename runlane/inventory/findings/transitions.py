# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The only writer of a finding's status. It stores each decision with its history and event."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Envelope
from runlane.bridge.events.payloads.inventory import VulnerabilityChanged, VulnerabilityStatusUpdated
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import lookup_sql
from runlane.inventory.events import (
    EventAttributes,
    finding_cleared,
    finding_columns_sql,
    finding_event,
    get_finding_fields,
)
from runlane.inventory.findings.lifecycle import (
    OPEN_STATUSES,
    Cause,
    Duplicate,
    FindingState,
    FindingStatus,
    FixReported,
    Location,
    NotSeen,
    Triaged,
    decide,
)
from runlane.inventory.findings.locations import choose_hosts, finding_sql, of_host_sql
from runlane.inventory.merging.observations import PublishEvents
from runlane.inventory.merging.upserts import to_json

_READ_ONLY: Final = ("id", "first_seen", "last_seen", "locations", "assignee_id", "address", "port", "site")
_FINDING_COLUMNS, _LOCATION_COLUMNS = (
    [each.name for each in fields(state) if each.name not in _READ_ONLY] for state in (FindingState, Location)
)

# In the order of merges, to avoid deadlocks.
_LOCK: Final = f"""
SELECT workspace_id, id, first_seen, last_seen, assignee_id, {", ".join(_FINDING_COLUMNS)}
FROM vulnerabilities WHERE id = ANY ($1::uuid[]) ORDER BY workspace_id, fingerprint FOR NO KEY UPDATE
"""

_LOCATIONS: Final = f"""
SELECT finding_id, id, last_seen, host(address) AS address, port, nullif(encode(site, 'hex'), '') AS site,
  {", ".join(_LOCATION_COLUMNS)}
FROM unnest($1::uuid[]) wanted, {lookup_sql("finding_locations", "finding_id = wanted")} l
"""

# `$1` has the new values by ID. With outdated statistics, a join would compare each row with each of them.
_VALUES: Final = "((SELECT $1::text::jsonb) -> t.id::text)"

_SAVE_LOCATIONS: Final = f"""
UPDATE finding_locations t SET ({", ".join(_LOCATION_COLUMNS)}) = (
  SELECT {", ".join(_LOCATION_COLUMNS)} FROM jsonb_populate_record(NULL::finding_locations, {_VALUES}))
WHERE id = ANY ($2::uuid[])
"""

# Of the exposures that one upgrade closes, only the one that has alerted causes events.
_SAVE_FINDINGS: Final = f"""
UPDATE vulnerabilities t SET (is_alerted, {", ".join(_FINDING_COLUMNS)}) = (
  SELECT t.is_alerted AND ended_at IS NULL, {", ".join(_FINDING_COLUMNS)}
  FROM jsonb_populate_record(NULL::vulnerabilities, {_VALUES}))
WHERE id = ANY ($2::uuid[])
RETURNING {finding_columns_sql("t")},
  upgrade IS NULL OR old.is_alerted AND (verdict <> 'possible' OR ended_at IS NOT NULL) AS is_announced
"""

# A duplicate gives its locations away. This one, which no scan matches, keeps it in its host's projects.
_KEEP_HOST: Final = """
INSERT INTO finding_locations (workspace_id, finding_id, asset_id, observed_id, key, url, status, first_seen,
                               last_seen, ended_at)
SELECT workspace_id, id, asset_id, id, sha256(fingerprint), url, 'resolved', first_seen, last_seen, ended_at
FROM vulnerabilities WHERE id = ANY ($1::uuid[])
ON CONFLICT DO NOTHING
"""

_CLEARED_HOSTS: Final = f"""
SELECT DISTINCT ON (v.id, a.id) v.workspace_id, v.id, v.check_id, v.effective_severity AS severity,
  l.asset_id, a.value AS host, l.port, l.status_reason AS reason, l.ended_at AS at
FROM unnest($1::uuid[]) wanted, {lookup_sql("finding_locations", "id = wanted")} l, {finding_sql("l")} v,
  {lookup_sql("assets", "id = l.asset_id")} a
WHERE (v.upgrade IS NULL OR v.is_alerted) AND NOT EXISTS (
  SELECT FROM {of_host_sql("a.workspace_id", "a.id")} o WHERE o.finding_id = v.id AND o.status = 'open')
"""
_ENTRY_COLUMNS: Final = """workspace_id, finding_id, actor, changes, comment, created_at, cause,
  previous_status, status, opened_at, due_on"""

_RECORD: Final = f"""
INSERT INTO finding_activity ({_ENTRY_COLUMNS})
SELECT {_ENTRY_COLUMNS} FROM json_populate_recordset(NULL::finding_activity, $1::text::json)
"""


@dataclass(frozen=True, slots=True)
class Remarks:
    """The rest of a person's request, which goes into the same timeline entries and events."""

    comment: str | None = None
    changes: Mapping[UUID, Mapping[str, object]] = field(default_factory=dict)
    """The other new values, by finding ID."""
    attributes: EventAttributes | None = None


@dataclass(frozen=True, slots=True)
class _Change:
    cause: Cause
    before: FindingState
    after: FindingState
    explanation: str | None


async def apply_causes(
    conn: Connection,
    causes: Sequence[Cause],
    publish: PublishEvents | None = None,
    remarks: Remarks | None = None,
) -> dict[UUID, FindingState]:
    """Lock findings, apply the causes to them in the order of time, and return their new states by ID.

    The caller owns the transaction, and has checked that the findings are its workspace's. Deleted findings
    are skipped. Events go to the outbox, unless `publish` takes them.
    """
    if not causes:
        return {}
    stored, remarks = await _load(conn, list({each.finding_id for each in causes})), remarks or Remarks()
    states, changes = dict(stored), []
    for cause in sorted(causes, key=lambda each: each.at):
        if before := states.get(cause.finding_id):
            decision = decide(before, cause)
            after = states[cause.finding_id] = decision.finding
            if decision.explanation or (isinstance(cause, Triaged | FixReported) and after != before):
                changes.append(_Change(cause, before, after, decision.explanation))
    events = await _save_locations(conn, stored, states)
    noted = {each.cause.finding_id for each in changes}
    changed = {
        key: state
        for key, state in states.items()
        if key in noted or replace(state, locations=stored[key].locations) != stored[key]
    }
    saved = await _save(conn, _SAVE_FINDINGS, changed, _FINDING_COLUMNS)
    if duplicates := [each.finding_id for each in causes if isinstance(each, Duplicate)]:
        await conn.execute(_KEEP_HOST, duplicates)
    if changes:
        rows = {row["id"]: row for row in saved}
        entries = [_entry(each, rows[each.cause.finding_id], remarks) for each in changes]
        await conn.execute(_RECORD, to_json(entries))
        events += await run_in_thread(
            saved[0]["workspace_id"], lambda: list(_build_events(changes, rows, remarks))
        )
    if events:
        await (publish(events) if publish else outbox.insert(conn, events))
    return states


async def _load(conn: Connection, ids: Sequence[UUID]) -> dict[UUID, FindingState]:
    rows = await conn.fetch(_LOCK, ids)
    locations: dict[UUID, list[Location]] = defaultdict(list)
    for row in await conn.fetch(_LOCATIONS, ids):
        locations[row["finding_id"]].append(query.to_row(row, Location))
    names = ("first_seen", "last_seen", "assignee_id", *_FINDING_COLUMNS)
    return {
        row["id"]: FindingState(locations=locations[row["id"]], **{name: row[name] for name in names})
        for row in rows
    }


async def _save_locations(
    conn: Connection, stored: Mapping[UUID, FindingState], states: Mapping[UUID, FindingState]
) -> list[Envelope]:
    """Store the changed locations, and return an event for each host that an open finding has left."""
    changed, ended, cleared = {}, set(), []
    for key, state in states.items():
        for before, after in zip(stored[key].locations, state.locations, strict=True):
            if after != before:
                changed[after.id] = after
            if after.status != before.status:
                ended.add(key)
                cleared += [after.id] if state.status in OPEN_STATUSES and not before.ended_at else []
    await _save(conn, _SAVE_LOCATIONS, changed, _LOCATION_COLUMNS)
    await choose_hosts(conn, ended)
    rows = await conn.fetch(_CLEARED_HOSTS, cleared) if cleared else ()
    return [finding_cleared(row) for row in rows]


async def _save(conn: Connection, sql: str, states: Mapping[UUID, object], names: list[str]) -> list[Record]:
    values = {str(key): {name: getattr(state, name) for name in names} for key, state in states.items()}
    return await conn.fetch(sql, to_json(values), list(states)) if states else []


def _entry(change: _Change, row: Record, remarks: Remarks) -> dict[str, object]:
    cause, before, after = change.cause, change.before, change.after
    entry: dict[str, object] = {"workspace_id": row["workspace_id"], "finding_id": row["id"]}
    entry |= {"cause": cause.kind, "comment": change.explanation, "created_at": cause.at, "changes": {}}
    if after.status != before.status:
        entry |= {
            "changes": {"status": after.status},
            "created_at": after.changed_at,
            "previous_status": before.status,
            "status": after.status,
            "opened_at": after.reopened_at or after.first_seen,
            "due_on": min(filter(None, (after.project_due_on, after.due_on)), default=None),
        }
    if isinstance(cause, Triaged | FixReported):
        own = {"status": after.status} if isinstance(cause, Triaged) else {"fix_reported": "true"}
        changes = {**remarks.changes.get(cause.finding_id, {}), **own}
        entry |= {"actor": cause.by, "comment": remarks.comment, "changes": changes}
    return entry


def _build_events(
    changes: Sequence[_Change], rows: Mapping[UUID, Record], remarks: Remarks
) -> Iterator[Envelope]:
    leaves = EVENT_CATALOG.vulnerability
    by_status = {FindingStatus.RESOLVED: leaves.resolved, FindingStatus.CLOSED: leaves.closed}
    for change in changes:
        cause = change.cause
        before = change.before.status
        after = FindingStatus(change.after.status)
        row = rows[cause.finding_id]
        finding = get_finding_fields(row)
        about = remarks.attributes or EventAttributes(ordinal=cause.at.isoformat())
        if isinstance(cause, Triaged):
            updated = VulnerabilityStatusUpdated(**finding, before=before, after=after, reason=cause.reason)
            yield finding_event(leaves.status.updated, updated, row, **about)
        elif isinstance(cause, NotSeen) and change.after.is_claimed and not change.before.is_claimed:
            claimed = VulnerabilityChanged(
                **finding, run_id=cause.run_id, cause=cause.kind, reason=change.explanation
            )
            yield finding_event(leaves.claimed, claimed, row, **about)
        elif after != before and row["is_announced"]:
            changed = VulnerabilityChanged(
                **finding, run_id=cause.run_id, cause=cause.kind, reason=change.explanation
            )
            yield finding_event(by_status.get(after, leaves.reopened), changed, row, **about)
