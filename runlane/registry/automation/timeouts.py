"""Failing a run that has exceeded its timeout."""

from collections.abc import Mapping
from typing import Any
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories
from runlane.registry.lifecycle.states import RUNS
from runlane.registry.runs.cancel import TIMED_OUT, cancel_run
from runlane.registry.runs.lookups import lock_run
from runlane_sdk._engine.run_state import StopRequest


async def fail_run(conn: Connection, payload: Mapping[str, Any]) -> None:
    """Stop a run's steps as a cancellation does, but so that the run fails after its clean-up. Idempotent.

    A run that it is too late to cancel stays as it is.
    """
    workspace_id, run_id = UUID(payload["workspace"]), UUID(payload["run"])
    if not await query.exists(conn, job_histories, job_histories.c.id == run_id):  # Purged.
        return
    if (await lock_run(conn, workspace_id, run_id)).status not in RUNS.terminal:
        await cancel_run(conn, workspace_id, run_id, TIMED_OUT, StopRequest.TIMEOUT)
