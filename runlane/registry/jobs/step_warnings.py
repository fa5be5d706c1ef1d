"""The warnings of slow steps, which say why a step cannot proceed.

A warning depends on workers, leases and pauses, and can arise without any change to the step. So the lanes
process reviews all slow steps from time to time.
"""

from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Any, Final, cast

from sqlalchemy import (
    Alias,
    ColumnElement,
    Interval,
    Text,
    Uuid,
    any_,
    bindparam,
    func,
    select,
    text,
    update,
)
from sqlalchemy.dialects.postgresql import ARRAY
from sqlalchemy.types import TypeEngine

from runlane.core import names
from runlane.db import commands, parking, query
from runlane.db.connection import Connection
from runlane.db.tables import jobs, parked_units, run_steps, work_items
from runlane.registry.jobs import slow_steps
from runlane.registry.jobs.task_jobs import (
    IS_RUNNING,
    LOOP,
    StepKey,
    lock_steps,
)
from runlane.work.queries import ITEM_WARNING

REVIEW_BATCH_STEPS: Final = 200
MIN_REVIEW_AGE: Final = timedelta(seconds=2)
"""Most steps end sooner, and so never cost a review."""

_REVIEW_LOOP: Final = parking.Loop("step reviews")

_STEP: Final = cast("Alias", run_steps.alias("s"))
_UNIT: Final = func.concat(_STEP.c.run_id, query.inline("/"), _STEP.c.step_id)
_IS_PARKED: Final = parked_units.c.loop.in_([query.inline(LOOP.name), query.inline(slow_steps.LOOP.name)]) & (
    parked_units.c.expires_at > func.now()
)
_OLDEST_ITEM: Final = (
    select(jobs.c.work_item_id)
    .filter_by(run_id=_STEP.c.run_id, step_id=_STEP.c.step_id, completed_at=None)
    .where(jobs.c.work_item_id.is_not(None))
    .order_by(jobs.c.id)
    .limit(1)
    .correlate(_STEP)
    .scalar_subquery()
)
_ITEM_WARNING: Final = (
    select(ITEM_WARNING)
    .where(work_items.c.workspace_id == _STEP.c.workspace_id, work_items.c.id == _OLDEST_ITEM)
    .correlate(_STEP)
    .scalar_subquery()
)
_PARKED_WARNING: Final = (
    select(query.inline("An internal error holds up this step. `runlane doctor` shows it."))
    .where(_IS_PARKED, parked_units.c.unit == _UNIT)
    .correlate(_STEP)
    .scalar_subquery()
)
_WARNING: Final = func.coalesce(_PARKED_WARNING, _ITEM_WARNING)

_NEEDS_REVIEW: Final = _STEP.c.warning.is_distinct_from(_WARNING)
_IS_SLOW: Final = text(f"{IS_RUNNING} AND s.is_slow")
_UNREVIEWED: Final = select(_STEP.c.run_id, _STEP.c.step_id).where(
    _IS_SLOW, _STEP.c.opened_at <= func.now() - bindparam("min_age", type_=Interval), _NEEDS_REVIEW
)
_COUNT: Final = select(func.count()).select_from(_STEP).where(_IS_SLOW)


def _to_array(name: str, element: TypeEngine[Any]) -> ColumnElement[Any]:
    """Build an array parameter whose length the planner cannot see, so that it keeps one plan."""
    return select(bindparam(name, type_=ARRAY(element))).scalar_subquery().cast(ARRAY(element))


_REVIEW: Final = (
    update(_STEP)
    .where(_STEP.c.run_id == any_(_to_array("run_ids", Uuid())), any_(_to_array("units", Text())) == _UNIT)
    .where(_NEEDS_REVIEW)
    .values(warning=_WARNING)
    .returning(_STEP.c.run_id)
)


async def review_all(conn: Connection) -> int:
    """Review every slow step that is not locked, and return how many slow steps there are."""
    rows = await query.fetch_records(conn, _UNREVIEWED, min_age=MIN_REVIEW_AGE)
    await review(conn, list(map(StepKey.of, rows)))
    return int(await query.fetch_value(conn, _COUNT))


async def review(conn: Connection, keys: Collection[StepKey]) -> set[StepKey]:
    """Review steps in transactions of their own, and return those that were locked."""
    ordered = sorted(keys)
    locked: set[StepKey] = set()
    for start in range(0, len(ordered), REVIEW_BATCH_STEPS):
        batch = ordered[start : start + REVIEW_BATCH_STEPS]
        outcome = await parking.isolate_batch(conn, _REVIEW_LOOP, batch, _review_batch)
        locked.update(*outcome.results)
    return locked


async def _review_batch(conn: Connection, keys: Sequence[StepKey]) -> set[StepKey]:
    # Locking comes first, so that the review sees what the previous holder of the lock has changed.
    steps = await lock_steps(conn, keys)
    run_ids = [key.run_id for key in steps]
    if warned := await query.fetch_values(conn, _REVIEW, run_ids=run_ids, units=list(map(str, steps))):
        await commands.nudge_nowait(conn, list(map(names.run_workflow_id, warned)))
    return set(keys).difference(steps)
