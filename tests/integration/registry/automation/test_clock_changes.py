"""Schedules fire by the real clock, in time zones that are made to change their offset during the test."""

import asyncio
import struct
import zoneinfo
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.registry.schedule_harness import run_firing_worker
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

MINUTE = timedelta(minutes=1)


@pytest.fixture
def zones(stack):
    """A folder in which both Temporal and this process look for time zones."""
    folder = Path(stack.folder, "zones")
    (folder / "Test").mkdir(parents=True, exist_ok=True)
    zoneinfo.reset_tzpath([str(folder), *zoneinfo.TZPATH])
    yield folder
    zoneinfo.reset_tzpath()


def write_zone(folder, at, from_hour, to_hour):
    """Return a zone whose clocks jump at `at`, in the TZif format of RFC 8536."""
    before = (from_hour * 3600 - int(at.timestamp()) + 43_200) % 86_400 - 43_200
    after = before + (to_hour - from_hour) * 3600
    header = struct.pack(">4s16x6l", b"TZif", 0, 0, 0, 1, 2, 4)
    types = struct.pack(">lBBlBB", before, after < before, 0, after, after > before, 0)
    name = f"Test/Z{uuid4().hex}"
    (folder / name).write_bytes(header + struct.pack(">lB", int(at.timestamp()), 1) + types + b"TST\0")
    return name


async def test_schedules_follow_the_clocks_forward_and_back(schedule_harness, zones):
    harness = schedule_harness
    change = (datetime.now(UTC) + timedelta(seconds=135)).replace(second=0, microsecond=0)
    spring, autumn = write_zone(zones, change, 2, 3), write_zone(zones, change, 3, 2)
    expected = {
        (spring, "0,59 1,3 * * *"): [change - MINUTE, change],
        (autumn, "59 2 * * *"): [change - MINUTE],
        (autumn, "0 3 * * *"): [],  # It is due an hour later.
    }
    schedules = {
        (zone, cron): await harness.create(cron, cron=cron, time_zone=zone, overlap="allow")
        for zone, cron in expected
    }
    await harness.relay()

    async def list_run_times():
        runs = (await harness.caller.http.get("/v1/runs")).json()["items"]
        return {
            key: sorted(
                datetime.fromisoformat(run["scheduled_at"]) for run in runs if run["schedule_id"] == id_
            )
            for key, id_ in schedules.items()
        }

    async def have_fired():
        return await list_run_times() == expected

    async with run_firing_worker(harness):
        await asyncio.sleep((change - datetime.now(UTC)).total_seconds() + 5)
        await until(have_fired)

    listed = (await harness.caller.http.get(f"/v1/schedules/{schedules[autumn, '0 3 * * *']}")).json()
    assert datetime.fromisoformat(listed["next_firings"][0]) == change + 60 * MINUTE
