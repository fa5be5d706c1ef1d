"""The demo's proof that each outcome was recorded once, and that each lane has read every event."""

import asyncio
import time
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from redis.asyncio import Redis

from runlane.bridge.bus import checkpoints
from runlane.bridge.bus.queries import count_events
from runlane.cli.demo.polling import POLL_S
from runlane.cli.output import note
from runlane.db.connection import Connection
from runlane.maintenance import invariants

SETTLE_TIMEOUT_S: Final = 60.0
_OUTCOMES: Final = ("job.completed", "job.failed", "job.skipped", "job.cancelled")


@dataclass(frozen=True, slots=True)
class Records:
    events: dict[str, int]
    """The number of events by type."""
    lanes: dict[str, int]
    """The number of events that each lane has handled. It has skipped the others."""
    problems: list[str]


async def check_records(conn: Connection, redis: Redis, workspace_id: UUID, jobs: int) -> Records:
    """Wait until the installation is at rest, and check and print its records of `jobs` finished jobs."""
    deadline = time.monotonic() + SETTLE_TIMEOUT_S
    while True:
        is_late = time.monotonic() > deadline
        async with conn.transaction(isolation="repeatable_read", readonly=True):
            bus = await checkpoints.get_bus_status(conn)
            # A lane saves its counts only every few seconds.
            if is_late or all(each.acked + each.skipped >= bus.last_seq for each in bus.lanes):
                violations = await invariants.check(conn, redis, at_rest=True)
                events = await count_events(conn, workspace_id)
                if is_late or not violations:
                    break
        await asyncio.sleep(POLL_S)

    problems = [f"Violated {each.count} times: {each.description}" for each in violations]
    outcomes = sum(events.get(name, 0) for name in _OUTCOMES)
    if outcomes != jobs:
        problems.append(f"{jobs} jobs have {outcomes} outcomes.")
    lanes = {each.lane: each.acked for each in bus.lanes}
    ended = sum(events.get(f"work_item.{name}", 0) for name in ("done", "failed", "cancelled"))
    lost = events.get("work_item.released", 0)
    read = min((each.last_seq for each in bus.lanes), default=0)
    note(f"  Job registry  {jobs} jobs, {outcomes} recorded outcomes.")
    note(f"  Work queue    {ended} tasks finished. {lost} interrupted attempts were retried.")
    note(f"  Event bridge  {bus.last_seq} events published, {read} read by every consumer. Handled by each:")
    note(f"                {', '.join(f'{lane} {count}' for lane, count in lanes.items())}.")
    return Records(events, lanes, problems)
