"""The activity that decides whether to start a run when a schedule fires."""

from dataclasses import dataclass
from datetime import datetime
from uuid import UUID

from temporalio import activity

from activities.failures import translate_errors
from runlane.db.connection import Pool
from runlane.registry.automation import firings


@dataclass
class DecideFiringInput:
    """One occurrence of a scan schedule: when it was due, and the workflow that Temporal started for it."""

    schedule_id: str
    due_at: datetime
    workflow_id: str


@dataclass
class DecideFiringResult:
    """Whether a schedule started a run when it was due. `outcome` is empty if the schedule was deleted."""

    outcome: str = ""
    run_id: str = ""
    reason: str = ""


class ScheduleActivities:
    """The activities that decide whether a schedule starts a run."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    @activity.defn
    async def decide_firing(self, request: DecideFiringInput) -> DecideFiringResult:
        """Decide whether to start a run now that a schedule is due, and record the decision.

        Idempotent: a retry returns the recorded decision.
        """
        firing = firings.DueFiring(UUID(request.schedule_id), request.due_at, request.workflow_id)
        async with translate_errors(), self._pool.acquire() as conn, conn.transaction():
            result = await firings.process_firing(conn, firing)
        run_id = str(result.run_id) if result.run_id is not None else ""
        return DecideFiringResult(str(result.outcome or ""), run_id, result.reason or "")
