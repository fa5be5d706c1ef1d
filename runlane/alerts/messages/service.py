# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Lookup of the names and details behind an event's ids.

Events stay small, and only those that someone will read cost a lookup.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from runlane.alerts.messages.model import (
    MAX_DIGEST_ENTRIES,
    TICKET_REQUESTED,
    DigestEntry,
    EventSummary,
    Message,
    describe,
)
from runlane.bridge.bus.audit import StepIdentity
from runlane.bridge.events import EVENT_CATALOG, Envelope
from runlane.bridge.events.digests import ANNOUNCEMENTS, SEVERITY_ORDER, get_severity, severity_rank_sql
from runlane.core.errors import Refused
from runlane.core.hosts import format_endpoint
from runlane.core.names import is_uuid
from runlane.core.redaction.scrub import scrub, scrub_excerpt
from runlane.db.connection import Connection
from runlane.inventory.findings.locations import affected_sql
from runlane.registry.inspection.approval_details import get_approval_detail
from runlane.scanning.tools.records import MAX_EVIDENCE_LENGTH
from runlane_sdk._values.large_values import describe_references

_PLACES: Final = affected_sql("r")
_LOOKUPS: Final = {
    "run": """SELECT concat(r.name, ' (' || replace(r.key, r.name || '/', '') || ')') AS run,
        r.created_by AS started_by, array(
        SELECT step_id FROM run_steps WHERE run_id = r.id AND status = 'failed' ORDER BY position
        ) AS failed_steps, array(
        SELECT t.value FROM run_targets rt JOIN targets t ON t.id = rt.target_id WHERE rt.run_id = r.id
        LIMIT 6) AS run_targets FROM job_histories r""",
    "target": "SELECT r.value AS target FROM targets r",
    "worker": "SELECT r.name AS worker FROM workers r",
    "asset": "SELECT r.value AS host FROM assets r",
    "service": """SELECT a.value AS host, r.port
        FROM asset_services r JOIN assets a ON a.id = r.asset_id""",
    "job": """SELECT coalesce(a.value, t.value) AS host, s.port FROM jobs r
        LEFT JOIN targets t ON t.id = r.target_id LEFT JOIN assets a ON a.id = r.asset_id
        LEFT JOIN asset_services s ON s.id = r.service_id""",
    "vulnerability": f"""SELECT coalesce(r.upgrade, r.name) AS finding, r.name AS advisory, r.port, r.url,
        split_part(r.evidence, E'\\n\\n', 1) AS evidence, r.remediation, r.description, r.cve,
        r.reproduction, r.due_on, r.is_exploited, {_PLACES["hosts"]} AS hosts,
        CASE r.verdict WHEN 'possible' THEN r.verdict END AS verdict,
        nullif({_PLACES["ports"]}, ARRAY[r.port]) AS ports,
        {_PLACES["addresses"]} AS addresses FROM vulnerabilities r""",
}
"""The fields that each kind of id stands for. `r` is the row with that id."""


# LIMIT keeps this one index lookup per id.
def _by_ids_sql(select: str) -> str:
    return f"""
SELECT u.workspace_id, u.id, found.* FROM unnest($1::uuid[], $2::uuid[]) AS u (workspace_id, id)
CROSS JOIN LATERAL ({select} WHERE r.workspace_id = u.workspace_id AND r.id = u.id LIMIT 1) AS found
"""


_HOST_NAME: Final = re.compile(r"(?:[\w-]+\.)+[a-z][\w-]*", re.IGNORECASE)
_MAY_NAME_HOSTS: Final = ("evidence", "reproduction", "reason")
_ADVICE: Final = ("evidence", "reproduction", "remediation", "description", "due_on")


async def describe_events(
    conn: Connection, events: Sequence[EventSummary], base_url: str = "", *, has_advice: bool = True
) -> list[Message]:
    """Describe each event, with one query per kind of id. Links start with `base_url`.

    A new or reopened finding comes with its evidence, fix and due date, unless `has_advice` is false.
    """
    details: list[dict[str, Any]] = [{} for _ in events]
    for kind, select in _LOOKUPS.items():
        keys = [
            (e.workspace_id, read_id(e.data, f"{kind}_id", e.subject.removeprefix(f"{kind}/")))
            for e in events
        ]
        if wanted := {key for key in keys if key[1]}:
            rows = await conn.fetch(_by_ids_sql(select), *zip(*wanted, strict=True))
            by_key = {(row["workspace_id"], row["id"]): dict(row) for row in rows}
            for key, found in zip(keys, details, strict=True):
                found.update(by_key.get(key, {}))
    messages = []
    for event, found in zip(events, details, strict=True):
        is_announcement = has_advice and event.type in (*ANNOUNCEMENTS, TICKET_REQUESTED)
        omitted = [] if is_announcement else [*_ADVICE]
        if event.type == EVENT_CATALOG.workflow.approval.requested.name and "run" in found:
            found.update(await _load_approval(conn, event))
        fields: dict[str, Any] = {"finding": event.data.get("check_id"), **event.data}
        # The payload was redacted when it was published, but these values were not.
        fields |= {name: _redact(value) for name, value in found.items() if value and name not in omitted}
        fields |= event.hidden
        for name in filter(fields.get, _MAY_NAME_HOSTS if "other_hosts" in fields else ()):
            fields[name] = _replace_names(fields[name], set(fields["other_hosts"]), fields["host"])
        if host := fields.get("host"):
            fields["endpoint"] = format_endpoint(host, fields.get("port"))
            fields.pop("run_targets", None)
            for name in ("hosts", "addresses"):
                if fields.get(name) == [host]:
                    del fields[name]
        messages.append(describe(event, fields, base_url))
    return messages


async def _load_approval(conn: Connection, event: EventSummary) -> dict[str, object]:
    ref = StepIdentity(event.workspace_id, UUID(str(event.data["run_id"])), str(event.data["step_id"]))
    try:
        approval = await get_approval_detail(conn, ref, with_findings=True)
    except Refused:  # Retention has deleted the run or its steps.
        return {}
    return {
        "named_findings": "; ".join(each.summary for each in approval.findings),
        "input": describe_references(approval.input),
        "overrides": approval.overrides,
        "supplied_by": ", ".join(approval.supplied_by),
        "step_results": {each.label: describe_references(each.result) for each in approval.results},
    }


async def load_titles(conn: Connection, events: Sequence[Envelope]) -> dict[UUID, str]:
    """Return the title of each event by its id. A repeated event is described once."""
    unique = {each.id: EventSummary.of(each) for each in events}
    messages = await describe_events(conn, list(unique.values()), has_advice=False)
    return {key: message.title for key, message in zip(unique, messages, strict=True)}


async def load_entries(conn: Connection, digests: Sequence[Sequence[Envelope]]) -> list[list[DigestEntry]]:
    """Given the events of each digest, return up to `MAX_DIGEST_ENTRIES` of its findings, worst first."""
    worst = [
        sorted(
            (event for event in events if "vulnerability_id" in event.data),
            key=lambda event: -SEVERITY_ORDER.index(get_severity(event.type, event.data)),
        )[:MAX_DIGEST_ENTRIES]
        for events in digests
    ]
    titles = await load_titles(conn, [event for events in worst for event in events])
    return [
        [
            DigestEntry(severity=get_severity(e.type, e.data), title=titles[e.id], subject=e.subject)
            for e in events
        ]
        for events in worst
    ]


def merge_entries_sql(stored: str, added: str) -> str:
    """Build a SQL expression that keeps the worst entries of two JSON arrays of `DigestEntry`."""
    return f"""to_jsonb(ARRAY(
  SELECT entry FROM jsonb_array_elements({stored} || {added}) WITH ORDINALITY AS each (entry, ordinal)
  ORDER BY {severity_rank_sql("entry ->> 'severity'")} DESC, ordinal
  LIMIT {MAX_DIGEST_ENTRIES}))"""


def read_id(data: Mapping[str, object], field: str, default: str = "") -> UUID | None:
    """Return the ID in a field of a payload, or None if it has something else."""
    text = str(data.get(field) or default)
    return UUID(text) if is_uuid(text) else None


def _replace_names(text: str, names: Collection[str], own: str) -> str:
    """Hosts share a finding only if they show the same, so evidence from one holds for another."""
    return _HOST_NAME.sub(lambda found: own if found[0].lower() in names else found[0], text)


def _redact(value: object) -> object:
    if isinstance(value, dict):
        return scrub(value)
    return scrub_excerpt(value, MAX_EVIDENCE_LENGTH) if isinstance(value, str) else value
