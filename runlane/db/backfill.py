"""Events from before an endpoint was connected, delivered to it afterwards: from the outbox, then the trail.

The lane tells an endpoint only of what comes once it is there. What a person wants told of the time before
becomes rows like any other; an event that has one has had its turn.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from runlane import names
from runlane.db import outbox
from runlane.db.acts import Act, Action, Deed, acted
from runlane.db.calling import call
from runlane.db.delivery_log import MOST_REPLAYED, Replayed, hold
from runlane.db.integration_secrets import Place
from runlane.db.pool import Connection, Record, encode_json
from runlane.errors import Invalid
from runlane.events import EVENT_POLICY, BusEvent, Envelope
from runlane.events.outbound import outbound_body
from runlane.integrations import Kind, filter_faults, fits, is_for, may_leave, severities_from, severity_of


@dataclass(frozen=True, slots=True)
class Past:
    """Events of a time. `types`: as an endpoint asks for them; none: all that it gets.

    `until` None: until it was connected.
    """

    since: datetime
    until: datetime | None = None
    types: Sequence[str] = ()
    limit: int = MOST_REPLAYED


# Of findings the severity stands in the event; of all others their policy was judged before.
_EVENTS: Final = """
SELECT * FROM (
  (SELECT o.bus_seq, o.event_id, o.workspace_id, o.type, o.subject, o.data, o.attributes, o.occurred_at
   FROM outbox o JOIN unnest($3::text[], $4::text[]) AS p (type, severity) ON p.type = o.type
   WHERE o.workspace_id = $1 AND o.bus_seq > (SELECT pruned_seq FROM bus_state)
     AND o.created_at >= $6 AND o.created_at < $7
     AND {is_loud} AND {is_new}
   ORDER BY o.bus_seq LIMIT $8)
  UNION ALL
  (SELECT o.bus_seq, o.event_id, o.workspace_id, o.type, o.subject, o.data,
     jsonb_strip_nulls(
       jsonb_build_object('actorid', o.actor_id, 'actortype', o.actor_type, 'outcome', o.outcome)),
     o.occurred_at
   FROM audit_events o JOIN unnest($3::text[], $4::text[]) AS p (type, severity) ON p.type = o.type
   WHERE o.workspace_id = $1 AND o.bus_seq <= (SELECT pruned_seq FROM bus_state)
     AND o.occurred_at >= $6 AND o.occurred_at < $7
     AND {is_loud} AND {is_new}
   ORDER BY o.bus_seq LIMIT $8)
) AS event
ORDER BY bus_seq LIMIT $8
""".format(
    is_loud="""coalesce(
       CASE WHEN starts_with(o.type, 'vulnerability.') THEN o.data->>'severity' END, p.severity)
       = ANY($5::text[])""",
    is_new="NOT EXISTS (SELECT FROM deliveries d WHERE d.integration_id = $2 AND d.event_id = o.event_id)",
)
"""Indexes: outbox_by_workspace, audit_events_bus, and the unique one of deliveries."""

_WRITE: Final = """
INSERT INTO deliveries (workspace_id, integration_id, event_id, type, severity, subject, sequence, body)
SELECT $1, $2, r.event_id, r.type, r.severity, r.subject, r.sequence, r.body::jsonb
FROM unnest($3::uuid[], $4::text[], $5::text[], $6::text[], $7::bigint[], $8::text[])
  AS r (event_id, type, severity, subject, sequence, body)
ON CONFLICT (integration_id, event_id, replay) DO NOTHING
"""


async def backfill(conn: Connection, of: Place, past: Past, act: Act) -> Replayed:
    """Has events of a time before an endpoint was connected delivered to it, the oldest first, one by one.

    As far as it asks for them, and so many at most; a second call goes on behind the first.

    Raises:
        NotFound: `integration.not_found`.
        Conflict: `integration.disabled`.
        Invalid: `integration.events`, an entry means nothing; `integration.time`, the time is none.
    """
    endpoint = await hold(conn, of)
    until = min(past.until or endpoint["created_at"], endpoint["created_at"])
    if past.since >= until:
        detail = "a time before the integration was connected is needed, and an end behind its beginning"
        raise Invalid(detail, code="integration.time", fields={"since": detail})
    types = _types(endpoint, past.types)
    rows = await conn.fetch(
        _EVENTS, of.workspace_id, of.integration_id, list(types), list(types.values()),
        severities_from(endpoint["min_severity"]), past.since, until, past.limit + 1,
    )  # fmt: skip
    events = [_event(row) for row in rows[: past.limit]]
    if events:
        await conn.execute(_WRITE, of.workspace_id, of.integration_id, *_columns(events))
        await call(conn, [of.integration_id])
        deed = Deed(
            Action.DELIVERIES_REPLAY,
            of.workspace_id,
            names.integration_subject(of.integration_id),
            ordinal=f"past/{events[0].envelope.id}",
            value=f"{len(events)} of the past, since {past.since.isoformat()}",
        )
        await outbox.insert(conn, [acted(act, deed)])
    return Replayed(len(events), len(rows) > past.limit)


def _types(endpoint: Record, wanted: Sequence[str]) -> dict[str, str]:
    """Types that the endpoint gets and that are wanted, with the severity that each has by policy."""
    kind = Kind(endpoint["kind"])
    if faults := filter_faults(kind, wanted):
        raise Invalid("some of the events mean nothing here", code="integration.events", fields=faults)
    filters = [each for each in (endpoint["events"], wanted) if each]
    return {
        name: str(policy.severity)
        for name, policy in EVENT_POLICY.items()
        if may_leave(name)
        and is_for(kind, name)
        and all(any(fits(entry, name) for entry in entries) for entries in filters)
    }


def _event(row: Record) -> BusEvent:
    said = {name: str(value) for name, value in row["attributes"].items()}
    sent = Envelope(row["event_id"], row["type"], row["workspace_id"], row["subject"], row["data"], said)
    return BusEvent(sent, row["bus_seq"], row["occurred_at"])


def _columns(events: Sequence[BusEvent]) -> tuple[list[object], ...]:
    sent = [event.envelope for event in events]
    return (
        [each.id for each in sent],
        [each.type for each in sent],
        [severity_of(each.type, each.data) for each in sent],
        [each.subject for each in sent],
        [event.sequence for event in events],
        [encode_json(outbound_body(event)) for event in events],
    )
