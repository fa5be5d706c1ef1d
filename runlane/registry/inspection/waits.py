# SQL interpolates only constants.
"""The filter for what open runs wait for. It selects in SQL what `lifecycle.status_text` puts into words."""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

from sqlalchemy import Boolean, literal_column

from runlane.db import query
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import job_histories
from runlane.registry.lifecycle.blocked_reasons import (
    OBSTACLES,
    BlockCode,
    has_reason_sql,
    is_only_paused_sql,
)
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB
from runlane.registry.lifecycle.states import StepStatus
from runlane.registry.policies.pauses import is_paused_sql
from runlane.work.states import WorkStatus, is_snoozed_sql
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET, WorkflowTool


class Wait(StrEnum):
    """What a step of an open run waits for. With parallel steps or a fan-out, a run can wait for several.

    `value`, or `signal`, is that of a `receive` step, `resume` ends a pause, and `repair` is
    that of a blocking problem.
    """

    APPROVAL = "approval"
    VALUE = "value"
    TIME = "time"
    RETRY = "retry"
    WORKER = "worker"
    RESUME = "resume"
    REPAIR = "repair"

    @classmethod
    def _missing_(cls, value: object) -> Wait | None:
        return cls.VALUE if value == "signal" else None


_TOOLSET: Final = "(SELECT toolset FROM tools WHERE id = s.tool_id)"


def _has_job(condition: str) -> str:
    return f"""EXISTS (
      SELECT FROM jobs j
      WHERE (j.run_id, j.step_id) = (s.run_id, s.step_id) AND j.{LIVE_JOB} AND {condition} {AS_LOOKUP})"""


def _has_unclaimed_task(condition: str) -> str:
    item = lookup_sql("work_items", "(workspace_id, id) = (j.workspace_id, j.work_item_id)")
    return f"""s.tool_id = '{WorkflowTool.TASK}' AND EXISTS (
      SELECT FROM jobs j, {item} w
      WHERE (j.run_id, j.step_id) = (s.run_id, s.step_id) AND j.{LIVE_JOB}
        AND w.status IN ('{WorkStatus.PENDING}', '{WorkStatus.RUNNABLE}') AND {condition}
      {AS_LOOKUP})"""


_IS_IDLE_SCAN: Final = f"{_TOOLSET} <> '{WORKFLOW_TOOLSET}' AND NOT {_has_job(f'j.status = {IN_PROGRESS}')}"
_HAS_DUE_JOB: Final = _has_job("j.due_at <= statement_timestamp()")
_IS_LATER: Final = "w.run_after > statement_timestamp()"
_HAS_FAILED: Final = f"(w.failures > 0 AND NOT {is_snoozed_sql('w')})"
_IS_PAUSED: Final = is_paused_sql("s.workspace_id", "s.run_id", _TOOLSET)
_HAS_PROBLEM: Final = has_reason_sql("job_histories", *(c for c in OBSTACLES if c is not BlockCode.PAUSED))

_STEP_CONDITIONS: Final = {
    Wait.APPROVAL: f"s.tool_id = '{WorkflowTool.APPROVAL}' AND {_has_job('true')}",
    Wait.VALUE: f"s.tool_id = '{WorkflowTool.RECEIVE}' AND s.received IS NULL",
    Wait.TIME: f"""s.tool_id = '{WorkflowTool.WAIT}'
      OR {_has_unclaimed_task(f"{_IS_LATER} AND NOT {_HAS_FAILED}")}
      OR {_IS_IDLE_SCAN} AND {_has_job("true")} AND NOT {_HAS_DUE_JOB}""",
    Wait.RETRY: _has_unclaimed_task(f"{_IS_LATER} AND {_HAS_FAILED}"),
    Wait.WORKER: f"{_has_unclaimed_task(f'NOT {_IS_LATER}')} OR {_IS_IDLE_SCAN} AND {_HAS_DUE_JOB}",
    Wait.RESUME: f"{_IS_PAUSED} OR {is_only_paused_sql('job_histories')}",
    Wait.REPAIR: f"(s.warning IS NOT NULL OR {_HAS_PROBLEM}) AND NOT {_IS_PAUSED}",
}


def waits_for(waits: Iterable[Wait]) -> query.Condition:
    """Build a condition on `job_histories` for the runs that wait for any of `waits`, which is not empty."""
    is_waiting = " OR ".join(_STEP_CONDITIONS[wait] for wait in sorted(set(waits)))
    has_step = f"""EXISTS (
      SELECT FROM run_steps s
      WHERE s.run_id = job_histories.id AND s.status = '{StepStatus.RUNNING}' AND ({is_waiting})
      {AS_LOOKUP})"""
    return job_histories.c.closed_at.is_(None) & literal_column(has_step, Boolean)
