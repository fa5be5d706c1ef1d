"""The transaction that brings a batch of task steps up to date with their work items.

A run's workflow calls it for the steps that it starts, and the lanes process for those that have changed.
"""

from collections.abc import Sequence

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.db import commands, parking
from runlane.db.connection import Connection
from runlane.registry.jobs import task_jobs
from runlane.registry.jobs.task_jobs import StepKey
from runlane.registry.runs import cancel


async def advance_steps(conn: Connection, keys: Sequence[StepKey]) -> bool:
    """Copy the outcomes of the steps' items to their jobs, and enqueue their next items. Idempotent.

    A workflow is nudged when the last job of one of its steps has ended. A step that raises an error is
    rolled back and parked, and the others go on.

    Returns:
        False if a step was locked or has ended.
    """
    outcome = await parking.isolate_batch(conn, task_jobs.LOOP, keys, _advance)
    return all(outcome.results)


async def _advance(conn: Connection, keys: Sequence[StepKey]) -> bool:
    steps = await task_jobs.lock_steps(conn, keys)
    for each in await task_jobs.update_jobs(conn, steps):
        await cancel.cancel_jobs(conn, each.workspace_id, each.job_ids, AuditContext(reason=each.reason))
    if finished := await task_jobs.find_finished(conn, steps):
        await commands.nudge_nowait(conn, [names.run_workflow_id(key.run_id) for key in finished])
    for key, step in steps.items():
        if key not in finished and not step["is_watched"]:
            await task_jobs.watch(conn, key)
    return len(steps) == len(keys)
