# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The tasks that each release has served, and the rule that leaves their items to the current release.

Source: `docs/adr/0065-run-a-step-if-its-data-fits.md`.
"""

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Final

from runlane.db.connection import Connection
from runlane.work.task_versions import TaskVersion, parse_task_version
from runlane_sdk._transport.protocol import TaskTypes

# No queues stand for all of them.
_REGISTER: Final = """
INSERT INTO release_tasks AS t (release, name, types, modules, queues)
SELECT $1, name, types::jsonb, $4, $5 FROM unnest($2::text[], $3::text[]) AS loaded (name, types)
ON CONFLICT (release, name) DO UPDATE SET types = excluded.types,
  modules = CASE WHEN excluded.modules <@ t.modules THEN excluded.modules ELSE t.modules END,
  queues = CASE WHEN '{}' IN (t.queues, excluded.queues) THEN '{}'
    ELSE ARRAY(SELECT DISTINCT unnest(t.queues || excluded.queues)) END
"""

# Of the releases with the same types, only the first and the last can decide anything about a call.
_VERSIONS: Final = """
SELECT name, types::text, release, created_at FROM (
  SELECT t.name, t.types, t.release, r.created_at,
    r.created_at IN (min(r.created_at) OVER same, max(r.created_at) OVER same) AS is_outer
  FROM release_tasks t JOIN releases r ON r.name = t.release
  WHERE r.application = $1 AND t.name = ANY ($2::text[])
  WINDOW same AS (PARTITION BY t.name, t.types ->> 'signature')) versions
WHERE is_outer ORDER BY created_at
"""
_RELEASE: Final = """
SELECT r.name, r.created_at FROM release_workers w JOIN releases r ON r.name = w.release WHERE w.worker = $1
"""


def successor_sql(worker: str) -> str:
    """Build the query for the current `release`, if it has replaced the release of a worker.

    `served` lists what that release has had workers for, as `TASK/QUEUE`, or as `TASK/` for all queues.
    """
    return f"""
SELECT current.name AS release, ARRAY(
  SELECT t.name || '/' || coalesce(queue, '') FROM release_tasks t LEFT JOIN unnest(t.queues) AS queue ON true
  WHERE t.release = current.name) AS served
FROM release_workers own JOIN releases replaced ON replaced.name = own.release
JOIN releases current ON current.application = replaced.application AND current.current_since IS NOT NULL
WHERE own.worker = {worker} AND replaced.current_since IS NULL
  AND (own.digests <> '{{}}' OR current.workflows <> '{{}}')"""


def is_reserved_sql(item: str, successor: str) -> str:
    """Build the condition that a replaced worker must leave an item to the current release.

    `successor` is a relation with the rows of `successor_sql`. Without a row, the condition is null.
    """
    return f"""(
  (SELECT release FROM {successor}) <> ALL (coalesce({item}.refused_by, '{{}}'))
  AND ARRAY[{item}.kind || '/', {item}.kind || '/' || {item}.lane] && (SELECT served FROM {successor}))"""


def is_left_alone_sql(worker: str, item: str) -> str:
    """Like `is_reserved_sql`, for reports, which ask it about many workers. It is never null."""
    is_reserved = is_reserved_sql(item, "successor")
    return f"EXISTS (WITH successor AS ({successor_sql(worker)}) SELECT WHERE {is_reserved})"


async def register_tasks(
    conn: Connection,
    release: str,
    tasks: Mapping[str, TaskTypes],
    modules: Sequence[str],
    queues: Sequence[str],
) -> None:
    """Record that a worker of a release serves these tasks, in `queues` or else in all queues."""
    types = [each.model_dump_json() for each in tasks.values()]
    await conn.execute(_REGISTER, release, list(tasks), types, modules, queues)


async def load_versions(
    conn: Connection, application: str, names: Collection[str]
) -> dict[str, list[TaskVersion]]:
    """Return the versions that these tasks of an application have had, oldest first."""
    versions: dict[str, list[TaskVersion]] = {}
    for name, types, release, created_at in await conn.fetch(_VERSIONS, application, list(names)):
        versions.setdefault(name, []).append(parse_task_version(types, release, created_at))
    return versions


async def find_release(conn: Connection, worker: str) -> tuple[str, datetime] | None:
    """Return the name of a worker's release, and when that was first deployed."""
    row = await conn.fetchrow(_RELEASE, worker)
    return (row["name"], row["created_at"]) if row else None
