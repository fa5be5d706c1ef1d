"""When a worker has something to claim next: now, at the time of some item, or not that anybody knows."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from runlane.db.guards import RUNNABLE_WORK, RUNNING_WORK
from runlane.db.pool import Connection
from runlane.db.work.recovering import IS_SUSPECT
from runlane.work.kinds import lanes_into
from runlane.work.states import GRACE

_FITS: Final = f"""
{RUNNABLE_WORK} AND w.lane = ANY($1::text[]) AND w.kind = ANY($2::text[]) AND NOT (
  {IS_SUSPECT} AND EXISTS (SELECT FROM work_items w WHERE {RUNNING_WORK} AND {IS_SUSPECT} AND w.worker = $4))
"""

# Whoever claims takes back leases that ran out, of whatever lane.
_NEXT: Final = f"""
SELECT CASE
  WHEN EXISTS (SELECT 1 FROM work_items w WHERE {_FITS} AND w.run_after <= statement_timestamp())
  THEN interval '0'
  ELSE least(
    (SELECT min(w.run_after) FROM work_items w WHERE {_FITS}),
    (SELECT min(w.lease_expires_at) FROM work_items w WHERE {RUNNING_WORK}) + $3::interval
  ) - statement_timestamp()
END
"""


async def next_due(conn: Connection, worker: str, lane: str, kinds: Sequence[str]) -> timedelta | None:
    """How long until a worker can claim something into the room of a lane; None: nothing that is known of.

    Not positive when there is something. Items that others take meanwhile are counted too.
    """
    due: timedelta | None = await conn.fetchval(_NEXT, lanes_into(lane), list(kinds), GRACE, worker)
    return due
