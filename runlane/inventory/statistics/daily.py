# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Storage of daily statistics.

Counters, such as failed jobs, are incremented as events arrive. Gauges, such as inventory counts, are
measured once a day.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.payloads.automation import StatisticSnapshotCreated
from runlane.bridge.events.wire import format_time
from runlane.core import names
from runlane.core.read_models import described, read_model
from runlane.db import parking, query
from runlane.db.connection import Connection
from runlane.db.containment import OUTERMOST_TARGETS
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory.statistics.model import METRICS, CounterKey, Granularity, StatisticKind


@dataclass(frozen=True, slots=True)
class SeriesQuery:
    """A request for `days` days of metrics, up to and including `until` (None: today in UTC)."""

    metrics: Sequence[str]
    days: int
    until: date | None
    by: Granularity


@read_model
class StatisticPoint:
    """A metric's value for one day, week or month. Periods without data are left out."""

    metric: str
    kind: StatisticKind = described("A counter is summed; a gauge is the period's last snapshot.")
    since: date = described("The first day of the period, in UTC.")
    value: int


# The join drops the counts of workspaces that no longer exist.
_INCREMENT: Final = """
INSERT INTO daily_statistics AS s (workspace_id, metric, day, value)
SELECT e.workspace_id, e.metric, e.day, e.value
FROM unnest($1::uuid[], $2::text[], $3::date[], $4::bigint[]) AS e (workspace_id, metric, day, value)
JOIN workspaces w ON w.id = e.workspace_id
ORDER BY e.workspace_id, e.metric, e.day
ON CONFLICT (workspace_id, metric, day) DO UPDATE SET value = s.value + excluded.value
"""

_READ_SERIES: Final = """
WITH asked AS (SELECT coalesce($3::date, (clock_timestamp() AT TIME ZONE 'UTC')::date) AS until)
SELECT s.metric, date_trunc($5, s.day)::date AS since, sum(s.value)::bigint AS total,
       (array_agg(s.value ORDER BY s.day DESC))[1] AS newest
FROM asked
JOIN daily_statistics s ON s.day BETWEEN asked.until - $4::int + 1 AND asked.until
WHERE s.workspace_id = $1 AND s.metric = ANY ($2::text[])
GROUP BY s.metric, since
ORDER BY s.metric, since
"""

_LOOP: Final = parking.Loop("daily statistics")
_TODAY: Final = "(SELECT (clock_timestamp() AT TIME ZONE 'UTC')::date AS day) AS today"

_DUE_WORKSPACES: Final = f"""
SELECT w.id FROM workspaces w, {_TODAY}
WHERE w.deleted_at IS NULL AND w.created_at < today.day AT TIME ZONE 'UTC'
  AND NOT EXISTS (SELECT FROM daily_statistics s
                  WHERE s.workspace_id = w.id AND s.metric = 'live.targets' AND s.day = today.day)
  AND {parking.is_due_sql(_LOOP, "w.id")}
LIMIT $1
"""

_SNAPSHOT: Final = f"""
WITH due AS (
  SELECT w.id, today.day FROM unnest($1::uuid[]) AS w (id), {_TODAY}
), counted AS (
  SELECT due.id, due.day, count(t.id) AS targets, sum(s.assets) AS assets, sum(s.own_ports) AS ports,
         sum(s.own_services) AS services
  FROM due
  LEFT JOIN LATERAL (SELECT * FROM {OUTERMOST_TARGETS} t WHERE t.workspace_id = due.id {AS_LOOKUP}) t ON true
  LEFT JOIN target_summaries s ON s.workspace_id = t.workspace_id AND s.target_id = t.id AND t.is_outermost
  GROUP BY due.id, due.day
), kept AS (
  INSERT INTO daily_statistics (workspace_id, metric, day, value)
  SELECT c.id, gauge.metric, c.day, coalesce(gauge.value, 0)
  FROM counted c CROSS JOIN LATERAL (VALUES
    ('live.targets', c.targets), ('live.hosts', c.assets), ('live.ports', c.ports),
    ('live.services', c.services)) AS gauge (metric, value)
  ORDER BY c.id, gauge.metric
  ON CONFLICT DO NOTHING
  RETURNING workspace_id, metric, day
)
SELECT workspace_id, day, clock_timestamp() AS taken_at FROM kept WHERE metric = 'live.targets'
"""


async def increment_counters(conn: Connection, counts: Counter[CounterKey]) -> None:
    """Add `counts` to the stored daily counters.

    Calling this twice counts twice, so the caller must filter out duplicate events in the same transaction.
    """
    if rows := [(key.workspace_id, key.metric, key.day, value) for key, value in counts.items()]:
        await conn.execute(_INCREMENT, *zip(*rows, strict=True))


async def read_series(conn: Connection, workspace_id: UUID, request: SeriesQuery) -> list[StatisticPoint]:
    """Return one point per metric and period that has data, sorted by metric and then time."""
    rows = await conn.fetch(
        _READ_SERIES, workspace_id, request.metrics, request.until, request.days, request.by.value
    )
    points = []
    for metric, since, total, newest in rows:
        kind = METRICS[metric]
        points.append(StatisticPoint(metric, kind, since, total if kind is StatisticKind.COUNTER else newest))
    return points


async def take_snapshots(conn: Connection, limit: int) -> int:
    """Save today's inventory counts for up to `limit` workspaces, and return the number of workspaces.

    A workspace is skipped if its counts for today (UTC) are already saved. It is also skipped if it was
    created today, because the counts represent the start of the day.
    """
    due = await query.fetch_values(conn, _DUE_WORKSPACES, limit)
    outcome = await parking.isolate_batch(conn, _LOOP, due, _save_snapshots)
    return sum(outcome.results)


async def _save_snapshots(conn: Connection, workspace_ids: Sequence[UUID]) -> int:
    events = [
        envelope(
            EVENT_CATALOG.statistic.snapshot.created,
            StatisticSnapshotCreated(day=day.isoformat(), taken_at=format_time(taken_at)),
            workspace_id=workspace_id,
            subject=names.workspace_subject(workspace_id),
            ordinal=day.isoformat(),
        )
        for workspace_id, day, taken_at in await conn.fetch(_SNAPSHOT, workspace_ids)
    ]
    await outbox.insert(conn, events)
    return len(events)
