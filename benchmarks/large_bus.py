"""What a large run means for the bus: lanes that fall behind, neighbours that wait, people who are told.

Somebody of another workspace publishes one event after another meanwhile, each a notification and a row of
the audit trail. Times are by the database's clock, from when the event was written.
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
from runlane.bus import outbox
from runlane.bus.audit import AuditContext
from runlane.bus.checkpoints import get_bus_status
from runlane.cli.platform import Platform
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.events import EVENT_CATALOG, Envelope, Severity, envelope
from runlane.events.payloads.scanning import JobCancelled
from runlane.notifications import rules
from runlane.notifications.rules import NewRule
from runlane.workspaces import api_keys
from runlane.workspaces import service as workspace_service

READERS: Final = ("ann", "ben")
EVERY_S: Final = 0.5
LOOK_S: Final = 0.1
LONGEST_S: Final = 600.0

MOST_WAIT_S: Final = 5.0
"""95 of 100 events of another workspace are in the trail, and told, within this time."""

MOST_LAG_S: Final = 30.0
"""Within this time after the last job every lane has handled what the run has told."""

_TOLD_ALL: Final = """
SELECT count(*) = $2 FROM audit_events WHERE workspace_id = $1 AND type = 'job.cancelled'
"""

_WAITS: Final = """
SELECT extract(epoch FROM a.recorded_at - o.created_at)::float8 AS audited_s,
       extract(epoch FROM n.created_at - o.created_at)::float8 AS told_s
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

_HEALS: Final = re.compile(rb"lane_backfilling.*")
_WORD: Final = re.compile(rb"(lane|first|last)\W+(\w+)")


@dataclass(frozen=True, slots=True)
class Lag:
    """How far a lane was behind when the last job had ended, and how long it took to come to that point."""

    lane: str
    events: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Told:
    """What one person was told of the jobs of a cancelled run: rows of one type, and the events in them."""

    recipient: str
    type: str
    rows: int
    events: int


@dataclass(frozen=True, slots=True)
class LargeBus:
    """Everything that a large run has meant for the bus."""

    lags: list[Lag]
    lost: dict[str, int]
    healed: int
    """Events that lanes had to read from the outbox."""
    audited_s: list[float]
    told_s: list[float]
    """Waits of the neighbour's events."""
    unheard: int
    """Events of the neighbour that were not told at all."""
    told: list[Told]
    cancelled: int

    def bounds(self) -> list[Bound]:
        """Each figure with its limit."""
        most = max((each.rows for each in self.told), default=0)
        counted = [each.events for each in self.told if each.type == "job.cancelled"]
        untold = sum(abs(self.cancelled - events) for events in counted)
        untold += (len(READERS) - len(counted)) * self.cancelled
        return [
            *(Bound(f"events that {lane} lost", lost, 0, False, "") for lane, lost in self.lost.items()),
            Bound("slowest lane at the end of the run after", self._slowest_s, MOST_LAG_S, False, "s"),
            Bound("neighbour's event in the trail, p95", _p95(self.audited_s), MOST_WAIT_S, False, "s"),
            Bound("neighbour's event told, p95", _p95(self.told_s), MOST_WAIT_S, False, "s"),
            Bound("neighbour's events that were not told", self.unheard, 0, False, ""),
            Bound("notifications of a cancel, per person and type", most, 1, False, ""),
            Bound("cancelled jobs that a digest lacks", untold, 0, False, ""),
        ]

    def lines(self) -> list[str]:
        """The figures for people."""
        lags = ", ".join(f"{each.lane} {each.events:,} ({each.seconds:.1f} s)" for each in self.lags)
        told = ", ".join(
            f"{each.recipient} {each.rows} × {each.type} of {each.events:,}" for each in self.told
        )
        waits = f"{len(self.told_s)} events, in the trail after {_p95(self.audited_s):.2f} s"
        return [
            f"lanes behind when the last job ended: {lags}; {self.healed:,} events healed from the outbox",
            f"another workspace meanwhile: {waits}, told after {_p95(self.told_s):.2f} s (p95)",
            f"told of the cancel: {told}",
        ]

    @property
    def _slowest_s(self) -> float:
        return max(each.seconds for each in self.lags)


class Neighbour:
    """Somebody else's workspace, beside the one of the runs; both tell their people everything."""

    def __init__(self, pool: Pool, workspace_id: UUID) -> None:
        self._pool = pool
        self._workspace_id = workspace_id
        self._sent = 0

    @classmethod
    async def make(cls, platform: Platform, pool: Pool) -> "Neighbour":
        """Makes the workspace, and people in both."""
        async with pool.acquire() as conn, conn.transaction():
            workspace_id = await workspace_service.create_workspace(conn, "neighbour")
            for each in (workspace_id, platform.workspace_id):
                await _add_people(conn, platform, each)
        return cls(pool, workspace_id)

    @asynccontextmanager
    async def publishing(self) -> AsyncIterator[None]:
        """Publishes for the length of the block, and waits until all of it has come."""
        task = asyncio.create_task(self._publish())
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        async with asyncio.timeout(LONGEST_S):
            while not await self._pool.fetchval(_TOLD_ALL, self._workspace_id, self._sent):  # noqa: ASYNC110  # lanes do it
                await asyncio.sleep(LOOK_S)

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
            await asyncio.sleep(EVERY_S)

    async def _insert(self, events: Sequence[Envelope]) -> None:
        async with self._pool.acquire() as conn, conn.transaction():
            await outbox.insert(conn, events)
        self._sent += len(events)

    async def waits(self) -> tuple[list[float], list[float], int]:
        """How long each event took to the trail and to its people, and how many were not told."""
        rows = await self._pool.fetch(_WAITS, self._workspace_id)
        told = [row["told_s"] for row in rows if row["told_s"] is not None]
        return [row["audited_s"] for row in rows], told, len(READERS) * self._sent - len(told)


async def catch_up(pool: Pool) -> list[Lag]:
    """Waits until every lane has come to where the bus ends now; answers how far that was, and how long."""
    began = time.monotonic()
    async with asyncio.timeout(LONGEST_S), pool.acquire() as conn:
        unnumbered: int = await conn.fetchval("SELECT count(*) FROM outbox WHERE bus_seq IS NULL")
        bus = await get_bus_status(conn)
        end = bus.last_seq + unnumbered
        behind = {each.lane: end - each.last_seq for each in bus.lanes}
        came: dict[str, float] = {}
        while len(came) < len(behind):
            for each in (await get_bus_status(conn)).lanes:
                if each.last_seq >= end:
                    came.setdefault(each.lane, time.monotonic() - began)
            await asyncio.sleep(LOOK_S)
    return [Lag(lane, events, came[lane]) for lane, events in behind.items()]


async def lost_of_lanes(pool: Pool) -> dict[str, int]:
    """Events that each lane has counted as lost."""
    return {row["lane"]: row["lost"] for row in await pool.fetch(_LOST)}


def healed(platform: Platform) -> int:
    """Events that lanes have read from the outbox as the stream had them no more, as their process says."""
    spans: dict[bytes, set[int]] = {}
    for line in _HEALS.findall(platform.stack.log_path("lanes").read_bytes()):
        said = dict(_WORD.findall(line))
        if said.keys() >= {b"lane", b"first", b"last"}:
            spans.setdefault(said[b"lane"], set()).update(range(int(said[b"first"]), int(said[b"last"]) + 1))
    return sum(len(span) for span in spans.values())


async def told_of_jobs(pool: Pool, run_id: UUID) -> list[Told]:
    """What people were told of the jobs of a run."""
    return [Told(*row.values()) for row in await pool.fetch(_PER_TYPE, run_id)]


async def _add_people(conn: Connection, platform: Platform, workspace_id: UUID) -> None:
    pepper = api_keys.check_pepper(platform.settings.key_pepper.get_secret_value())
    for name in READERS:
        wanted = api_keys.NewKey(name, workspace_id, [api_keys.Scope.NOTIFICATIONS_READ])
        await api_keys.create_key(conn, wanted, pepper)
    rule = NewRule(workspace_id, "all", [], Severity.INFO, recipients=READERS)
    await rules.save_rule(conn, rule, AuditContext())


def _p95(values: Sequence[float]) -> float:
    return statistics.quantiles(values, n=20, method="inclusive")[18]
