"""Recovery of jobs and commands that a clock jump scheduled far in the future."""

from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.registry.policies.blackout_windows import OneOffPeriod
from runlane.registry.policies.blackouts import NewWindow, create_window, defer_dispatched_jobs
from tests.support.registry.dispatched_run import dispatched_run
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

POSTPONE = "UPDATE jobs SET dispatch_id = NULL, due_at = clock_timestamp() + $1::interval"
DUE = "SELECT due_at <= clock_timestamp() FROM jobs WHERE run_id = $1"
NUDGED = "SELECT nudged_at IS NOT NULL FROM job_histories WHERE id = $1"


async def create_run(pool: Pool, workspace_id: UUID) -> UUID:
    """Create a run with one dispatched job on its own target."""
    run = await dispatched_run(pool, workspace_id)
    await pool.execute("UPDATE targets SET value = id::text")
    return run.run_id


async def test_job_due_in_a_year_is_rescheduled_and_its_run_nudged(
    sweeps: SweepHarness, workspace_id: UUID
) -> None:
    """No other sweep finds this run, because it is open and has a pending job."""
    await enroll(sweeps.pool, workspace_id)
    run_id = await create_run(sweeps.pool, workspace_id)
    await sweeps.pool.execute(POSTPONE, timedelta(days=365))

    report, again = await sweeps.sweep(SweepPart.FAR_FUTURE), await sweeps.sweep(SweepPart.FAR_FUTURE)

    assert (report, again) == (SweepCounts(1, 1), SweepCounts())
    assert await sweeps.pool.fetchval(DUE, run_id)
    assert await sweeps.pool.fetchval(NUDGED, run_id)


async def test_job_delayed_by_backoff_or_blackout_is_not_rescheduled(
    sweeps: SweepHarness, workspace_id: UUID
) -> None:
    pool, now = sweeps.pool, datetime.now(UTC)
    await enroll(pool, workspace_id)
    backing_off = await create_run(pool, workspace_id)
    await pool.execute(POSTPONE, timedelta(seconds=144))
    held = await dispatched_run(pool, workspace_id)
    window = NewWindow(workspace_id, OneOffPeriod(now - timedelta(hours=1), now + timedelta(hours=9)))
    async with pool.acquire() as conn, conn.transaction():
        await create_window(conn, window, AuditContext())
        await defer_dispatched_jobs(conn, workspace_id, held.dispatches[0])
    await pool.execute("UPDATE job_histories SET nudged_at = NULL")

    report = await sweeps.sweep(SweepPart.FAR_FUTURE)
    for run_id in (backing_off, held.run_id):
        assert not await pool.fetchval(DUE, run_id)
        assert not await pool.fetchval(NUDGED, run_id)
    # After the clock is corrected, the window is no longer open.
    await pool.execute("UPDATE blackout_windows SET ends_at = clock_timestamp()")
    after = await sweeps.sweep(SweepPart.FAR_FUTURE)

    assert (report, after) == (SweepCounts(1, 0), SweepCounts(1, 1))
    assert await pool.fetchval(DUE, held.run_id)


async def test_far_future_commands_are_rescheduled_except_deliveries(
    sweeps: SweepHarness, workspace_id: UUID
) -> None:
    """The lost-workflow sweep skips a run while its start command is pending, however late it is due."""
    await sweeps.pool.execute(
        """INSERT INTO commands (workspace_id, kind, workflow_id, due_at)
           SELECT $1, kind, kind || '/1', clock_timestamp() + wait::interval
           FROM (VALUES ('start_run', '1 year'), ('nudge', '60 s'), ('deliver', '1 day')) c (kind, wait)""",
        workspace_id,
    )

    report = await sweeps.sweep(SweepPart.FAR_FUTURE)

    due = await sweeps.pool.fetch("SELECT kind FROM commands WHERE due_at <= clock_timestamp()")
    assert (report, [row["kind"] for row in due]) == (SweepCounts(1, 1), ["start_run"])
