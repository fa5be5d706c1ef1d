"""What must be true of a bus at rest: every event came to everyone whom it concerns, once.

What lanes should have done is computed anew from the outbox by the same pure rules, and compared with what is
there. That the outbox is right is known from those who published.
"""

from collections import Counter
from collections.abc import AsyncIterator, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias
from uuid import UUID

from lanes.relays.backpressure import BRAKE_RATIO
from lanes.runner import SINKS
from runlane.bus import outbox
from runlane.bus.checkpoints import get_bus_status
from runlane.db.connection import Connection, Record
from runlane.events import BusEvent, Lane, is_subscribed
from runlane.events.digests import get_severity
from runlane.integrations.model import is_deliverable, matches_filter
from runlane.notifications.model import (
    Audience,
    EventFacts,
    is_own_dead_letter,
    may_notify,
    select_recipients,
)
from runlane.notifications.rules import load_audiences
from runlane.statistics.model import METRICS as STATISTICS
from runlane.statistics.model import StatisticKind, count_events
from tests.chaos.bus_publishers import Ledger
from tests.chaos.bus_tenants import Post, Tenant

PAGE: Final = 5_000
SHOWN: Final = 5
"""Offenders that a fault names."""

_STRANGERS: Final = """
SELECT event_id::text AS offender FROM audit_events a
WHERE NOT EXISTS (SELECT FROM outbox o WHERE o.event_id = a.event_id AND o.bus_seq = a.bus_seq)
"""

_LETTERS: Final = "SELECT lane || ' ' || coalesce(type, '') || ': ' || error AS offender FROM dead_letters"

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

_OUTSIDE: Final = """
SELECT a.id::text AS offender FROM assets a
WHERE NOT EXISTS (SELECT FROM project_assets m WHERE m.asset_id = a.id)
"""

_SCANNED: Final = """
SELECT t.value || ': ' || count(r.run_id) || ' runs' AS offender FROM targets t
LEFT JOIN run_targets r ON r.target_id = t.id
GROUP BY t.id HAVING count(r.run_id) <> 1
"""

_UNDELIVERED: Final = """
SELECT event_id || ' is ' || state || ' after ' || attempts || ': ' || coalesce(error, '') AS offender
FROM deliveries WHERE state <> 'delivered' AND ($1 OR digest IS NULL)
"""

_DOUBLED: Final = """
SELECT integration_id || ' ' || event_id AS offender FROM deliveries
GROUP BY integration_id, event_id HAVING count(*) > 1
"""

_Cell: TypeAlias = tuple[Hashable, ...]


@dataclass
class Tally:
    """What the events of the outbox should have come to."""

    ids: Counter[UUID] = field(default_factory=Counter)
    inbox: dict[Lane, set[UUID]] = field(default_factory=dict)
    statistics: Counter[_Cell] = field(default_factory=Counter)
    told: Counter[_Cell] = field(default_factory=Counter)
    delivered: Counter[_Cell] = field(default_factory=Counter)


@dataclass(frozen=True, slots=True)
class Books:
    """What a storm has to be compared with. `is_patient`: digests were waited for, and runs of projects."""

    ledger: Ledger
    tenants: Sequence[Tenant]
    post: Post
    most_repeats: int
    """How often a delivery may come more than once: its sender was struck so often."""
    is_patient: bool
    cap: int


async def bus_faults(conn: Connection, books: Books) -> list[str]:
    """Everything that is wrong, to be asked at rest."""
    tally = await _tally(conn, books.tenants)
    faults = _unaccounted(books.ledger, tally.ids)
    for sentence, statement in (
        ("in the trail, and not on the bus", _STRANGERS),
        ("dead letters that nobody caused", _LETTERS),
        ("events that nobody has any more", _LOST),
        ("summaries that are not right", _SUMMARIES),
        ("assets outside of their project", _OUTSIDE),
        ("more than one delivery of an event", _DOUBLED),
    ):
        faults += _named(sentence, [row["offender"] for row in await conn.fetch(statement)])
    faults += await _lane_faults(conn, tally, books.cap)
    faults += await _effect_faults(conn, tally)
    faults += await _delivery_faults(conn, books)
    if books.is_patient:
        rows = await conn.fetch(_SCANNED)
        faults += _named("targets that are not in one run", [row["offender"] for row in rows])
    return faults


async def _tally(conn: Connection, tenants: Sequence[Tenant]) -> Tally:
    tally, by_id = Tally(), {tenant.id: tenant for tenant in tenants}
    workspace_ids = [row["id"] for row in await conn.fetch("SELECT id FROM workspaces")]
    found = await load_audiences(conn, workspace_ids)
    rows = await conn.fetch("SELECT lane, start_seq FROM lane_checkpoints")
    begins = {row["lane"]: row["start_seq"] for row in rows}
    async for event in _events(conn):
        sent = event.envelope
        tally.ids[sent.id] += 1
        for sink in SINKS:
            is_its = is_subscribed(sink.lane, sent.type) and sink.accepts(sent.type)
            if is_its and event.sequence > begins[sink.lane]:
                tally.inbox.setdefault(sink.lane, set()).add(sent.id)
        tally.statistics.update(count_events([event]))
        if event.sequence > begins[Lane.NOTIFICATIONS]:
            tally.told.update(_told(event, found[sent.workspace_id]))
        tenant = by_id.get(sent.workspace_id)
        if (
            tenant
            and is_deliverable(sent.type)
            and any(matches_filter(each, sent.type) for each in tenant.listens_to)
        ):
            tally.delivered[tenant.integration_id, sent.type] += 1
    return tally


async def _events(conn: Connection) -> AsyncIterator[BusEvent]:
    after, newest = 0, await conn.fetchval("SELECT last_seq FROM bus_state")
    while page := await outbox.read(conn, after + 1, newest, PAGE):
        for event in page:
            yield event
        after = page[-1].sequence


def _told(event: BusEvent, audience: Audience) -> list[_Cell]:
    sent = event.envelope
    if not may_notify(sent.type) or is_own_dead_letter(event):
        return []
    about = EventFacts(sent.type, get_severity(sent.type, sent.data))
    return [(sent.workspace_id, name, sent.type) for name in select_recipients(about, audience)]


def _unaccounted(ledger: Ledger, ids: Mapping[UUID, int]) -> list[str]:
    faults = _named(
        "events that were committed, and are not there", [i for i in ledger.committed if i not in ids]
    )
    faults += _named("events that were rolled back, and are there", [i for i in ledger.undone if i in ids])
    faults += _named("events that are there twice", [i for i, times in ids.items() if times > 1])
    torn = [group[0] for group in ledger.unknown if 0 < sum(i in ids for i in group) < len(group)]
    return faults + _named("transactions of which a part is there", torn)


async def _lane_faults(conn: Connection, tally: Tally, cap: int) -> list[str]:
    bus = await get_bus_status(conn)
    faults = [f"lane {each.lane} is {each.lag_events} events behind" for each in bus.lanes if each.lag_events]
    slowest = min(each.last_seq for each in bus.lanes)
    if bus.published_seq - slowest >= BRAKE_RATIO * cap:
        faults.append(f"the brake is on: {bus.published_seq} is published, a lane is at {slowest}")
    for sink in SINKS:
        if sink.is_ordered:
            continue  # its own rows are what it keeps
        rows = await conn.fetch("SELECT event_id FROM lane_inbox WHERE lane = $1", sink.lane)
        have, wanted = {row["event_id"] for row in rows}, tally.inbox.get(sink.lane, set())
        faults += _named(f"events that {sink.lane} never handled", wanted - have)
        faults += _named(f"events that are not for {sink.lane}", have - wanted)
    return faults


async def _effect_faults(conn: Connection, tally: Tally) -> list[str]:
    counters = [metric for metric, kind in STATISTICS.items() if kind is StatisticKind.COUNTER]
    rows = await conn.fetch(
        "SELECT workspace_id, day, metric, value FROM daily_statistics WHERE metric = ANY($1::text[])",
        counters,
    )
    faults = _different("statistics", tally.statistics, rows)
    rows = await conn.fetch(
        "SELECT workspace_id, recipient, type, sum(events)::int AS events FROM notifications GROUP BY 1, 2, 3"
    )
    faults += _different("notifications", tally.told, rows)
    rows = await conn.fetch(
        "SELECT integration_id, type, sum(events)::int AS events FROM deliveries GROUP BY 1, 2"
    )
    return faults + _different("deliveries", tally.delivered, rows)


async def _delivery_faults(conn: Connection, books: Books) -> list[str]:
    rows = await conn.fetch(_UNDELIVERED, books.is_patient)
    faults = _named("deliveries that were not accepted", [row["offender"] for row in rows])
    rows = await conn.fetch("SELECT event_id FROM deliveries WHERE state = 'delivered'")
    sent, came = {str(row["event_id"]) for row in rows}, books.post.came
    faults += _named("deliveries that are said to have come, and have not", sent - came.keys())
    faults += _named("deliveries that came, and are not said to", came.keys() - sent)
    often = [each for each, times in came.items() if times > 1 + books.most_repeats]
    return faults + _named(f"deliveries that came more than {1 + books.most_repeats} times", often)


def _different(what: str, expected: Mapping[_Cell, int], rows: Sequence[Record]) -> list[str]:
    """Rows are cells with their value behind them."""
    have = {tuple(row)[:-1]: tuple(row)[-1] for row in rows}
    wrong = [
        f"{'/'.join(map(str, cell))}: {have.get(cell, 0)}, not {expected.get(cell, 0)}"
        for cell in expected.keys() | have.keys()
        if have.get(cell, 0) != expected.get(cell, 0)
    ]
    return _named(f"{what} that are wrong", wrong)


def _named(sentence: str, offenders: Iterable[object]) -> list[str]:
    found = sorted(str(each) for each in offenders)
    return [f"{len(found)} {sentence}: {', '.join(found[:SHOWN])}"] if found else []
