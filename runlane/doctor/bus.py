

from runlane.bus.checkpoints import LAGGING_AFTER_S, BusStatus, read_bus
from runlane.db.errors import DRIVER_ERRORS
from runlane.doctor.results import Check, Level
from runlane.doctor.servers import connect
from runlane.settings import Settings


async def check_bus(settings: Settings) -> list[Check]:
    """Check for unpublished events and lagging lanes. Skipped if PostgreSQL is unreachable."""
    if not settings.database_system_url:
        return []
    try:
        async with connect(settings.database_system_url) as connection:
            bus = await read_bus(connection)
    except (*DRIVER_ERRORS, ValueError):
        return []  # Reported by check_postgres.
    return [judge(bus)]


def judge(bus: BusStatus) -> Check:
    faults = []
    if bus.oldest_unpublished_s > LAGGING_AFTER_S:
        waits = f"{bus.unpublished} events are unpublished, the oldest for"
        faults.append(f"{waits} {bus.oldest_unpublished_s:.0f} s")
    faults += [
        f"lane {lane.lane} is {lane.health}, {lane.lag_events} events behind"
        for lane in bus.lanes
        if lane.health != "ok"
    ]
    if faults:
        return Check("event bus", Level.WARN, f"{'; '.join(faults)}. See `runlane lane status`.")
    return Check("event bus", Level.OK, f"{len(bus.lanes)} lanes, {bus.last_seq} events")
