"""Checks that every event reached each of its consumers exactly once.

The expected effects are recomputed from the outbox, which is itself checked against the publishers' records.
"""

from collections import Counter
from collections.abc import AsyncIterator, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final
from uuid import UUID

from lanes.runner import SINKS
from runlane.alerts.notifications.model import (
    DEFAULT_MIN_SEVERITY,
    Audience,
    is_own_dead_letter,
    may_notify,
    select_recipients,
)
from runlane.alerts.notifications.rules import load_audiences
from runlane.bridge.bus import outbox
from runlane.bridge.bus.checkpoints import get_bus_status
from runlane.bridge.events import BusEvent, Lane, Severity, is_subscribed
from runlane.bridge.events.digests import get_severity, severities_from
from runlane.bridge.events.filters import EventFacts, matches_types
from runlane.db.connection import Connection, Record
from runlane.inventory.statistics.model import METRICS as STATISTICS
from runlane.inventory.statistics.model import StatisticKind, count_events
from tests.chaos.bus_publishers import Ledger
from tests.chaos.bus_tenants import Tenant, WebhookLog

PAGE: Final = 5_000
MAX_EXAMPLES: Final = 5
"""The number of examples per reported problem."""

_UNKNOWN_AUDIT_EVENTS: Final = """
SELECT event_id::text AS offender FROM audit_events a
WHERE NOT EXISTS (SELECT FROM outbox o WHERE o.event_id = a.event_id AND o.bus_seq = a.bus_seq)
"""

_DEAD_LETTERS: Final = (
    "SELECT lane || ' ' || coalesce(type, '') || ': ' || error AS offender FROM dead_letters"
)

_LOST: Final = "SELECT lane || ' lost ' || lost AS offender FROM lane_checkpoints WHERE lost <> 0"

_SUMMARIES: Final = """
SELECT t.id::text AS offender FROM targets t
LEFT JOIN target_summaries s ON s.workspace_id = t.workspace_id AND s.target_id = t.id
CROSS JOIN LATERAL (SELECT count(*) AS number FROM assets a WHERE a.target_id = t.id) AS known
CROSS JOIN LATERAL (SELECT count(*) AS number FROM assets a JOIN vulnerabilities v ON v.asset_id = a.id
                    WHERE a.target_id = t.id) AS found
WHERE s.target_id IS NULL OR s.stale_since IS NOT NULL OR s.assets <> known.number
   OR s.findings_info + s.findings_low + s.findings_medium + s.findings_high + s.findings_critical
      <> found.number
"""

_ASSETS_WITHOUT_PROJECT: Final = """
SELECT a.id::text AS offender FROM assets a
WHERE NOT EXISTS (SELECT FROM project_assets m WHERE m.asset_id = a.id)
"""

_WRONG_RUN_COUNTS: Final = """
SELECT t.value || ': ' || count(r.run_id) || ' runs' AS offender FROM targets t
LEFT JOIN run_targets r ON r.target_id = t.id
GROUP BY t.id HAVING count(r.run_id) <> 1
"""

_UNDELIVERED: Final = """
SELECT event_id || ' is ' || state || ' after ' || attempts || ': ' || coalesce(error, '') AS offender
FROM deliveries WHERE state <> 'delivered' AND ($1 OR digest IS NULL)
"""

_DUPLICATE_DELIVERIES: Final = """
SELECT integration_id || ' ' || event_id AS offender FROM deliveries
GROUP BY integration_id, event_id HAVING count(*) > 1
"""

type _Key = tuple[Hashable, ...]


@dataclass
class ExpectedEffects:
    """The effects that the outbox's events should have had."""

    ids: Counter[UUID] = field(default_factory=Counter)
    inbox: dict[Lane, set[UUID]] = field(default_factory=dict)
    statistics: Counter[_Key] = field(default_factory=Counter)
    notified: Counter[_Key] = field(default_factory=Counter)
    delivered: Counter[_Key] = field(default_factory=Counter)


@dataclass(frozen=True, slots=True)
class RunRecords:
    """The records to check against. `is_full` means that the run waited for digests and triggered runs."""

    ledger: Ledger
    tenants: Sequence[Tenant]
    webhooks: WebhookLog
    max_repeats: int
    """The allowed duplicates per delivery: one for each fault injected into a sender."""
    is_full: bool


async def check_bus(conn: Connection, records: RunRecords) -> list[str]:
    """Return all discrepancies. The bus must be idle."""
    effects = await _compute_effects(conn, records.tenants)
    problems = _check_outbox(records.ledger, effects.ids)
    for label, statement in (
        ("audit events missing from the outbox", _UNKNOWN_AUDIT_EVENTS),
        ("unexpected dead letters", _DEAD_LETTERS),
        ("lost events", _LOST),
        ("incorrect target summaries", _SUMMARIES),
        ("assets missing from their project", _ASSETS_WITHOUT_PROJECT),
        ("duplicate deliveries", _DUPLICATE_DELIVERIES),
    ):
        problems += _describe(label, [row["offender"] for row in await conn.fetch(statement)])
    problems += await _check_lanes(conn, effects)
    problems += await _check_effects(conn, effects)
    problems += await _check_deliveries(conn, records)
    if records.is_full:
        rows = await conn.fetch(_WRONG_RUN_COUNTS)
        problems += _describe("targets without exactly one run", [row["offender"] for row in rows])
    return problems


async def _compute_effects(conn: Connection, tenants: Sequence[Tenant]) -> ExpectedEffects:
    effects, by_id = ExpectedEffects(), {tenant.id: tenant for tenant in tenants}
    workspace_ids = [row["id"] for row in await conn.fetch("SELECT id FROM workspaces")]
    audiences = await load_audiences(conn, workspace_ids)
    rows = await conn.fetch("SELECT lane, start_seq FROM lane_checkpoints")
    start_seqs = {row["lane"]: row["start_seq"] for row in rows}
    rows = await conn.fetch("SELECT workspace_id, min(created_at) FROM integrations GROUP BY 1")
    subscribed_at = {row[0]: row[1] for row in rows}
    rows = await conn.fetch("SELECT workspace_id, min(created_at) FROM notification_rules GROUP BY 1")
    first_rule_at = {row[0]: row[1] for row in rows}
    async for event in _events(conn):
        envelope = event.envelope
        is_major = get_severity(envelope.type, envelope.data) in severities_from(
            Severity(DEFAULT_MIN_SEVERITY)
        )
        is_relevant = {
            Lane.INTEGRATIONS: _is_since(event, subscribed_at),
            Lane.NOTIFICATIONS: is_major or _is_since(event, first_rule_at),
        }
        effects.ids[envelope.id] += 1
        for sink in SINKS:
            is_consumed = is_subscribed(sink.lane, envelope.type) and sink.accepts(envelope.type)
            if is_consumed and is_relevant.get(sink.lane, True) and event.sequence > start_seqs[sink.lane]:
                effects.inbox.setdefault(sink.lane, set()).add(envelope.id)
        effects.statistics.update(count_events([event]))
        if is_relevant[Lane.NOTIFICATIONS] and event.sequence > start_seqs[Lane.NOTIFICATIONS]:
            effects.notified.update(_expected_notifications(event, audiences[envelope.workspace_id]))
        tenant = by_id.get(envelope.workspace_id)
        if tenant and matches_types(tenant.listens_to, EventFacts.of(envelope).patterns):
            effects.delivered[tenant.integration_id, envelope.type] += 1
    return effects


def _is_since(event: BusEvent, starts: Mapping[UUID, datetime]) -> bool:
    start = starts.get(event.envelope.workspace_id)
    return start is not None and event.time >= start


async def _events(conn: Connection) -> AsyncIterator[BusEvent]:
    after, newest = 0, await conn.fetchval("SELECT last_seq FROM bus_state")
    while page := await outbox.read(conn, after + 1, newest, PAGE):
        for event in page:
            yield event
        after = page[-1].sequence


def _expected_notifications(event: BusEvent, audience: Audience) -> list[_Key]:
    envelope = event.envelope
    if not may_notify(envelope.type) or is_own_dead_letter(event):
        return []
    facts = EventFacts.of(envelope)
    return [(envelope.workspace_id, name, envelope.type) for name in select_recipients(facts, audience)]


def _check_outbox(ledger: Ledger, ids: Mapping[UUID, int]) -> list[str]:
    problems = _describe(
        "committed events missing from the outbox", [i for i in ledger.committed if i not in ids]
    )
    problems += _describe("rolled-back events in the outbox", [i for i in ledger.rolled_back if i in ids])
    problems += _describe("duplicate events", [i for i, times in ids.items() if times > 1])
    torn = [group[0] for group in ledger.unknown if 0 < sum(i in ids for i in group) < len(group)]
    return problems + _describe("partially stored transactions", torn)


async def _check_lanes(conn: Connection, effects: ExpectedEffects) -> list[str]:
    bus = await get_bus_status(conn)
    problems = [
        f"lane {status.lane} is {status.lag_events} events behind"
        for status in bus.lanes
        if status.lag_events
    ]
    for sink in SINKS:
        if sink.is_ordered:
            continue  # Ordered lanes do not use the inbox.
        rows = await conn.fetch("SELECT event_id FROM lane_inbox WHERE lane = $1", sink.lane)
        actual, expected = {row["event_id"] for row in rows}, effects.inbox.get(sink.lane, set())
        problems += _describe(f"events that {sink.lane} never handled", expected - actual)
        problems += _describe(f"unexpected events in {sink.lane}", actual - expected)
    return problems


async def _check_effects(conn: Connection, effects: ExpectedEffects) -> list[str]:
    counters = [metric for metric, kind in STATISTICS.items() if kind is StatisticKind.COUNTER]
    rows = await conn.fetch(
        "SELECT workspace_id, day, metric, value FROM daily_statistics WHERE metric = ANY($1::text[])",
        counters,
    )
    problems = _compare_counts("statistics", effects.statistics, rows)
    rows = await conn.fetch(
        "SELECT workspace_id, recipient, type, sum(events)::int AS events FROM notifications GROUP BY 1, 2, 3"
    )
    problems += _compare_counts("notifications", effects.notified, rows)
    rows = await conn.fetch(
        "SELECT integration_id, type, sum(events)::int AS events FROM deliveries GROUP BY 1, 2"
    )
    return problems + _compare_counts("deliveries", effects.delivered, rows)


async def _check_deliveries(conn: Connection, records: RunRecords) -> list[str]:
    rows = await conn.fetch(_UNDELIVERED, records.is_full)
    problems = _describe("deliveries that were not accepted", [row["offender"] for row in rows])
    rows = await conn.fetch("SELECT event_id FROM deliveries WHERE state = 'delivered'")
    sent, arrived = {str(row["event_id"]) for row in rows}, records.webhooks.arrived
    problems += _describe("deliveries recorded but not received", sent - arrived.keys())
    problems += _describe("deliveries received but not recorded", arrived.keys() - sent)
    repeated = [event_id for event_id, times in arrived.items() if times > 1 + records.max_repeats]
    return problems + _describe(
        f"deliveries that arrived more than {1 + records.max_repeats} times", repeated
    )


def _compare_counts(label: str, expected: Mapping[_Key, int], rows: Sequence[Record]) -> list[str]:
    """Compare counts with rows whose last column is the count and whose other columns are the key."""
    actual = {tuple(row)[:-1]: tuple(row)[-1] for row in rows}
    wrong = [
        f"{'/'.join(map(str, key))}: {actual.get(key, 0)}, not {expected.get(key, 0)}"
        for key in expected.keys() | actual.keys()
        if actual.get(key, 0) != expected.get(key, 0)
    ]
    return _describe(f"incorrect {label}", wrong)


def _describe(label: str, offenders: Iterable[object]) -> list[str]:
    examples = sorted(str(offender) for offender in offenders)
    return [f"{len(examples)} {label}: {', '.join(examples[:MAX_EXAMPLES])}"] if examples else []
