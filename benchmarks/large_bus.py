"""The effect of a large run on lane lag, notifications and another workspace's event latency.

Latencies use the database clock and start when the event is written.
"""

import asyncio
import re
import statistics
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final
from uuid import UUID, uuid4

from benchmarks.report import Bound
from runlane.alerts.notifications import rules
from runlane.alerts.notifications.model import RoutingRule
from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.bus.checkpoints import get_bus_status
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.scanning import JobCancelled
from runlane.cli.platform import Platform
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.workspaces import api_keys
from runlane.workspaces import service as workspace_service
from runlane_sdk import EventFilter

RECIPIENTS: Final = ("ann", "ben")
PUBLISH_INTERVAL_S: Final = 0.5
POLL_S: Final = 0.1
TIMEOUT_S: Final = 600.0

MAX_WAIT_S: Final = 5.0
"""The p95 limit for auditing and notifying the other workspace's events."""

MAX_LAG_S: Final = 30.0
"""The time allowed for lanes to catch up after the last job."""

_ALL_AUDITED: Final = """
SELECT count(*) = $2 FROM audit_events WHERE workspace_id = $1 AND type = 'job.cancelled'
"""

_WAITS: Final = """
SELECT extract(epoch FROM a.recorded_at - o.created_at)::float8 AS audited_s,
       extract(epoch FROM n.created_at - o.created_at)::float8 AS notified_s
FROM outbox o
LEFT JOIN audit_events a ON a.event_id = o.event_id
LEFT JOIN notifications n ON n.workspace_id = o.workspace_id AND n.event_ids[1] = o.event_id
WHERE o.workspace_id = $1 AND o.type = 'job.cancelled'
"""

_PER_TYPE: Final = """
SELECT recipient, type, count(*)::int AS rows, sum(events)::int AS events FROM notifications
WHERE run_id = $1 AND type LIKE 'job.%' GROUP BY recipient, type
"""

_LOST: Final = "SELECT lane, lost FROM lane_checkpoints ORDER BY lane"

_BACKFILLS: Final = re.compile(rb"lane_backfilling.*")
_WORD: Final = re.compile(rb"(lane|first|last)\W+(\w+)")


@dataclass(frozen=True, slots=True)
class Lag:
    """A lane's backlog when the last job finished, and the time to clear it."""

    lane: str
    events: int
    seconds: float


@dataclass(frozen=True, slots=True)
class NotificationCount:
    """One recipient's notifications of one type, and the number of events that they cover."""

    recipient: str
    type: str
    rows: int
    events: int


@dataclass(frozen=True, slots=True)
class LargeBus:
    lags: list[Lag]
    lost: dict[str, int]
    backfilled: int
    """Events that lanes had to read from the outbox."""
    audited_s: list[float]
    notified_s: list[float]
    unnotified: int
    """Missing notifications in the other workspace."""
    notified: list[NotificationCount]
    cancelled: int

    def bounds(self) -> list[Bound]:
        max_rows = max((count.rows for count in self.notified), default=0)
        counted = [count.events for count in self.notified if count.type == "job.cancelled"]
        missing = sum(abs(self.cancelled - events) for events in counted)
        missing += (len(RECIPIENTS) - len(counted)) * self.cancelled
        return [
            *(Bound(f"events that {lane} lost", lost, 0, False, "") for lane, lost in self.lost.items()),
            Bound("catch-up time of the slowest lane", self._slowest_s, MAX_LAG_S, False, "s"),
            Bound("neighbor's event audited, p95", _p95(self.audited_s), MAX_WAIT_S, False, "s"),
            Bound("neighbor's event notified, p95", _p95(self.notified_s), MAX_WAIT_S, False, "s"),
            Bound("neighbor's missing notifications", self.unnotified, 0, False, ""),
            Bound("cancel notifications per recipient and type", max_rows, 1, False, ""),
            Bound("cancelled jobs missing from digests", missing, 0, False, ""),
        ]

    def lines(self) -> list[str]:
        lags = ", ".join(f"{row.lane} {row.events:,} ({row.seconds:.1f} s)" for row in self.lags)
        notified = ", ".join(
            f"{row.recipient} {row.rows} × {row.type} of {row.events:,}" for row in self.notified
        )
        waits = f"{len(self.notified_s)} events, audited after {_p95(self.audited_s):.2f} s"
        return [
            f"lane lag when the last job ended: {lags}; {self.backfilled:,} events backfilled",
            f"neighbor workspace: {waits}, notified after {_p95(self.notified_s):.2f} s (p95)",
            f"cancel notifications: {notified}",
        ]

    @property
    def _slowest_s(self) -> float:
        return max(lag.seconds for lag in self.lags)


class Neighbor:
    """A second workspace that publishes events during the run."""

    def __init__(self, pool: Pool, workspace_id: UUID) -> None:
        self._pool = pool
        self._workspace_id = workspace_id
        self._sent = 0

    @classmethod
    async def make(cls, platform: Platform, pool: Pool) -> Neighbor:
        """Create the workspace, and recipients in both workspaces."""
        async with pool.acquire() as conn, conn.transaction():
            workspace_id = await workspace_service.create_workspace(conn, "neighbor")
            for tenant_id in (workspace_id, platform.workspace_id):
                await _add_recipients(conn, platform, tenant_id)
        return cls(pool, workspace_id)

    @asynccontextmanager
    async def publishing(self) -> AsyncIterator[None]:
        """Publish in the background. On exit, wait until all events are audited."""
        task = asyncio.create_task(self._publish())
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        async with asyncio.timeout(TIMEOUT_S):
            while not await self._pool.fetchval(_ALL_AUDITED, self._workspace_id, self._sent):  # noqa: ASYNC110  # polling
                await asyncio.sleep(POLL_S)

    async def _publish(self) -> None:
        leaf = EVENT_CATALOG.job.cancelled
        while True:
            job_id = uuid4()
            payload = JobCancelled(
                job_id=job_id, run_id=uuid4(), step_id="only", tool_id="noop", attempt=0, reason=None
            )
            subject = names.job_subject(job_id)
            event = envelope(leaf, payload, workspace_id=self._workspace_id, subject=subject)
            await asyncio.shield(self._insert([event]))
            await asyncio.sleep(PUBLISH_INTERVAL_S)

    async def _insert(self, events: Sequence[Envelope]) -> None:
        async with self._pool.acquire() as conn, conn.transaction():
            await outbox.insert(conn, events)
        self._sent += len(events)

    async def latencies(self) -> tuple[list[float], list[float], int]:
        """Return audit latencies, notification latencies and the number of missing notifications."""
        rows = await self._pool.fetch(_WAITS, self._workspace_id)
        notified = [row["notified_s"] for row in rows if row["notified_s"] is not None]
        return [row["audited_s"] for row in rows], notified, len(RECIPIENTS) * self._sent - len(notified)


async def catch_up(pool: Pool) -> list[Lag]:
    """Wait for every lane to reach the current end of the bus, and return their lags."""
    began = time.monotonic()
    async with asyncio.timeout(TIMEOUT_S), pool.acquire() as conn:
        unnumbered: int = await conn.fetchval("SELECT count(*) FROM outbox WHERE batch_last_seq IS NULL")
        bus = await get_bus_status(conn)
        end = bus.last_seq + unnumbered
        behind = {status.lane: end - status.last_seq for status in bus.lanes}
        caught_up_s: dict[str, float] = {}
        while len(caught_up_s) < len(behind):
            for status in (await get_bus_status(conn)).lanes:
                if status.last_seq >= end:
                    caught_up_s.setdefault(status.lane, time.monotonic() - began)
            await asyncio.sleep(POLL_S)
    return [Lag(lane, events, caught_up_s[lane]) for lane, events in behind.items()]


async def count_lost_events(pool: Pool) -> dict[str, int]:
    """Events that each lane has counted as lost."""
    return {row["lane"]: row["lost"] for row in await pool.fetch(_LOST)}


def backfilled(platform: Platform) -> int:
    """Count the events that lanes backfilled from the outbox, according to their log."""
    spans: dict[bytes, set[int]] = {}
    for line in _BACKFILLS.findall(platform.stack.log_path("lanes").read_bytes()):
        reported = dict(_WORD.findall(line))
        if reported.keys() >= {b"lane", b"first", b"last"}:
            spans.setdefault(reported[b"lane"], set()).update(
                range(int(reported[b"first"]), int(reported[b"last"]) + 1)
            )
    return sum(len(span) for span in spans.values())


async def count_notifications(pool: Pool, run_id: UUID) -> list[NotificationCount]:
    return [NotificationCount(*row.values()) for row in await pool.fetch(_PER_TYPE, run_id)]


async def _add_recipients(conn: Connection, platform: Platform, workspace_id: UUID) -> None:
    pepper = api_keys.check_pepper(platform.settings.key_pepper.get_secret_value())
    for name in RECIPIENTS:
        request = api_keys.NewKey(name, workspace_id, [api_keys.Permission.NOTIFICATIONS_READ])
        await api_keys.create_key(conn, request, pepper)
    rule = RoutingRule("all", EventFilter(), recipients=RECIPIENTS)
    await rules.save_rule(conn, workspace_id, rule, AuditContext())


def _p95(values: Sequence[float]) -> float:
    return statistics.quantiles(values, n=20, method="inclusive")[18]
