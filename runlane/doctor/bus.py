"""Examines the bus: events that do not get on the stream, and lanes that lag without any other sign."""

from typing import Final

import asyncpg

from runlane.bus.checkpoints import LAGGING_AFTER_S, BusStatus, read_bus
from runlane.db.errors import DRIVER_ERRORS
from runlane.doctor.results import ANSWER_TIMEOUT_S, Check, Level
from runlane.settings import Settings

_NAME: Final = "event bus"


async def check_bus(settings: Settings) -> list[Check]:
    """Whether events get on the stream and lanes handle them; nothing while PostgreSQL is away."""
    if not settings.database_system_url:
        return []
    try:
        connection = await asyncpg.connect(
            settings.database_system_url, timeout=ANSWER_TIMEOUT_S, command_timeout=ANSWER_TIMEOUT_S
        )
        try:
            bus = await read_bus(connection)
        finally:
            await connection.close()
    except (*DRIVER_ERRORS, ValueError):
        return []  # the check of PostgreSQL itself says so
    return [judge(bus)]


def judge(bus: BusStatus) -> Check:
    """What is to be said of the bus."""
    faults = []
    if bus.oldest_unpublished_s > LAGGING_AFTER_S:
        waits = f"{bus.unpublished} events are not on the stream yet, the oldest for"
        faults.append(f"{waits} {bus.oldest_unpublished_s:.0f} s")
    faults += [
        f"lane {lane.lane} is {lane.health}, {lane.lag_events} events behind"
        for lane in bus.lanes
        if lane.health != "ok"
    ]
    if faults:
        return Check(_NAME, Level.WARN, f"{'; '.join(faults)}; see `runlane lane status`")
    return Check(_NAME, Level.OK, f"{len(bus.lanes)} lanes, {bus.last_seq} events")
