"""Registration of the kinds that each queue worker has loaded from an application.

Workers with different versions of the code run side by side during a deploy. Each keeps its own rows in
`work_kinds` alive, and removes those of its predecessors.
"""

import json
from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Final

from sqlalchemy import func, select, update

from runlane.core.errors import Invalid
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.tables import work_kinds
from runlane.work.kinds import AnyKind
from runlane.work.registry import BUILT_IN
from runlane_sdk.kinds import KindSpec

HEARTBEAT_INTERVAL: Final = timedelta(seconds=10)
LIVE_FOR: Final = 3 * HEARTBEAT_INTERVAL
ACCEPTED_FOR: Final = timedelta(minutes=10)
"""How long the API accepts a replaced version, so that a restart of its only worker rejects nothing."""

_LOCK: Final = "work_kinds"

_FIND_CLASH: Final = """
SELECT k.name, k.spec ->> 'application' AS owner, s ->> 'application' AS other
FROM unnest($1::jsonb[]) AS s JOIN work_kinds k ON k.name = s ->> 'name'
WHERE CASE WHEN k.spec -> 'application' <> s -> 'application' THEN k.live_until > statement_timestamp()
  OR EXISTS (SELECT FROM work_items w WHERE w.kind = k.name AND w.ended_at IS NULL) END
LIMIT 1
"""

_REGISTER: Final = """
INSERT INTO work_kinds (name, spec, worker, origin, lanes, registered_at, live_until, triggered_since)
SELECT s ->> 'name', s, $2, $3, $4, statement_timestamp(), statement_timestamp() + $5::interval,
  CASE WHEN s ->> 'cron' IS NOT NULL OR s -> 'on' <> '[]' THEN (
    SELECT coalesce(min(k.triggered_since), statement_timestamp()) FROM work_kinds k
    WHERE k.name = s ->> 'name' AND k.spec -> 'cron' = s -> 'cron'
      AND k.spec -> 'time_zone' = s -> 'time_zone'
  ) END
FROM unnest($1::jsonb[]) AS s
ON CONFLICT (name, worker) DO UPDATE SET live_until = excluded.live_until
"""

_REMOVE_REPLACED: Final = """
DELETE FROM work_kinds k WHERE k.live_until < statement_timestamp() AND EXISTS (
  SELECT FROM work_kinds own WHERE own.worker = $1 AND (
    (own.name = k.name AND own.spec -> 'application' <> k.spec -> 'application')
    OR ((own.name = k.name OR own.origin = k.origin)
      AND k.live_until < statement_timestamp() - $2::interval)))
"""


async def register_kinds(
    conn: Connection, kinds: Iterable[AnyKind], worker: str = "", origin: str = "", queues: Sequence[str] = ()
) -> None:
    """Record that a worker runs these kinds for the next `LIVE_FOR`, in `queues` or else in all queues.

    Kinds with a built-in name are skipped. `origin` identifies the modules, so that kinds that they no
    longer define can be removed.

    Raises:
        Invalid: Another application has a live worker or unfinished items for a name (`kind.application`).
    """
    specs = [kind if isinstance(kind, KindSpec) else kind.spec for kind in kinds if kind.name not in BUILT_IN]
    values = [json.loads(spec.model_dump_json()) for spec in specs]
    for value in values:
        value["lane"] = value.pop("queue")  # The key that the SQL function for enqueueing reads.
    await locks.lock(conn, _LOCK)
    if clash := await conn.fetchrow(_FIND_CLASH, values):
        name, owner, other = clash
        raise Invalid(
            f"Task {name} belongs to the application {owner!r}, so {other!r} cannot define it. Give it "
            f"another name with @task(name=…), or set RUNLANE_WORK_APP_NAME={owner} if this is a version of "
            "that application.",
            code="kind.application",
        )
    await conn.execute(_REGISTER, values, worker, origin, queues, LIVE_FOR)
    await conn.execute(_REMOVE_REPLACED, worker, ACCEPTED_FOR)


async def mark_stopped(conn: Connection, worker: str) -> None:
    statement = update(work_kinds).where(work_kinds.c.worker == worker)
    await query.execute(conn, statement.values(live_until=func.statement_timestamp()))


async def find_other_origins(conn: Connection, worker: str) -> list[str]:
    """Return the other places from which live workers have loaded any of this worker's kinds."""
    own, other = work_kinds.c, work_kinds.alias().c
    statement = select(other.origin).where(own.worker == worker, other.name == own.name)
    statement = statement.where(other.origin != own.origin, other.live_until > query.clock_timestamp())
    return await query.fetch_values(conn, statement.distinct())
