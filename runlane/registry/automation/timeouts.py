"""Failing a run that has exceeded its timeout."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.lookups import load_steps, lock_run
from runlane.registry.runs.service import set_failure
from runlane_sdk.step_graph import plan_cancellation


async def fail_run(conn: Connection, payload: Mapping[str, Any]) -> None:
    """Stop a run's steps as a cancellation does, but so that the run fails after its clean-up. Idempotent.

    A run that has ended, or that has only clean-up steps left, stays as it is.
    """
    workspace_id, run_id = UUID(payload["workspace"]), UUID(payload["run"])
    if not await query.exists(conn, job_histories, job_histories.c.id == run_id):  # Purged.
        return
    run = await lock_run(conn, workspace_id, run_id)
    if stopped := plan_cancellation(await load_steps(conn, run_id)).cancelled:
        timeout, steps = timedelta(seconds=run.timeout_s or 0), ", ".join(stopped)
        await set_failure(conn, run_id, f"The run timed out after {timeout}, before the end of {steps}.")
        await cancel_run(conn, workspace_id, run_id, AuditContext(reason="The run timed out."))
