# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The work items that a run's tasks have enqueued. They are no jobs, so a cancellation does not stop them."""

from typing import Final
from uuid import UUID

from sqlalchemy import Text, select

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql
from runlane.db.tables import jobs
from runlane.work.states import ENDED, WorkStatus

MAX_EXAMINED: Final = 20_000
"""The unfinished items that are searched, so that a long queue cannot hold up a cancellation."""

CONTINUES: Final = "Says which work items its tasks have enqueued and still run. Null if there are none."

_UNFINISHED: Final = ", ".join(f"'{status}'" for status in WorkStatus if status not in ENDED)

# Index: work_items_list.
_COUNT: Final = f"""
SELECT count(*), count(*) FILTER (WHERE is_own), string_agg(DISTINCT kind, ', ') FILTER (WHERE is_own)
FROM (
  SELECT w.kind, d.provenance ->> 'origin_job' IN (SELECT unnest($job_ids::text[])) AS is_own
  FROM work_items w, {lookup_sql("work_item_details", "workspace_id = $workspace_id AND item_id = w.id")} d
  WHERE w.workspace_id = $workspace_id AND w.status IN ({_UNFINISHED}) LIMIT $limit) examined
"""


async def describe_continuing(conn: Connection, workspace_id: UUID, **job_filter: UUID | str) -> str | None:
    """Describe the unfinished items that the tasks of some jobs have caused, if there are any.

    `job_filter` has values for columns of `jobs`: `id`, or `run_id` and perhaps `step_id`.
    """
    statement = select(jobs.c.id.cast(Text)).filter_by(workspace_id=workspace_id, **job_filter)
    if not (job_ids := await query.fetch_values(conn, statement.where(jobs.c.work_item_id.is_not(None)))):
        return None
    ((examined, count, kinds),) = await query.fetch_records(
        conn, _COUNT, workspace_id=workspace_id, job_ids=job_ids, limit=MAX_EXAMINED
    )
    remedy = "Stop them with `runlane work cancel`."
    if examined == MAX_EXAMINED:
        return f"Any work items that its tasks have enqueued continue. {remedy}"
    if count:
        return f"Work items that its tasks have enqueued continue: {count:,} of {kinds}. {remedy}"
    return None
