# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The tasks that each release has served, and the rule that leaves their items to the current release.

Whether the current release's workers are online does not count, so that a restart is no rollback.

Source: `docs/guides/workflows/deploy.md`.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection
from runlane.work.task_versions import TaskVersion, parse_task_version
from runlane_sdk._transport.protocol import TaskTypes

# No queues stand for all of them.
_REGISTER: Final = """
INSERT INTO release_tasks AS t (workspace_id, release, name, types, modules, queues)
SELECT $1, $2, name, types::jsonb, $5, $6 FROM unnest($3::text[], $4::text[]) AS loaded (name, types)
ON CONFLICT (workspace_id, release, name) DO UPDATE SET types = excluded.types,
  modules = CASE WHEN excluded.modules <@ t.modules THEN excluded.modules ELSE t.modules END,
  queues = CASE WHEN '{}' IN (t.queues, excluded.queues) THEN '{}'
    ELSE ARRAY(SELECT DISTINCT unnest(t.queues || excluded.queues)) END
"""

# Of the releases with the same types, only the first and the last can decide anything about a call.
_VERSIONS: Final = """
SELECT workspace_id, name, types::text, release, created_at FROM (
  SELECT t.workspace_id, t.name, t.types, t.release, r.created_at,
    r.created_at IN (min(r.created_at) OVER same, max(r.created_at) OVER same) AS is_outer
  FROM release_tasks t JOIN workspace_releases r ON (r.workspace_id, r.name) = (t.workspace_id, t.release)
  WHERE t.workspace_id = ANY ($1::uuid[]) AND r.application = $2 AND t.name = ANY ($3::text[])
  WINDOW same AS (PARTITION BY t.workspace_id, t.name, t.types ->> 'signature')) versions
WHERE is_outer ORDER BY created_at
"""


def successors_sql(worker: str) -> str:
    """Build the query for the current `release` of each workspace in which it has replaced a worker's.

    `served` lists what that release has had workers for, as `TASK/QUEUE`, or as `TASK/` for all queues.
    """
    return f"""
SELECT current.workspace_id, current.name AS release, ARRAY(
  SELECT t.name || '/' || coalesce(queue, '') FROM release_tasks t LEFT JOIN unnest(t.queues) AS queue ON true
  WHERE (t.workspace_id, t.release) = (current.workspace_id, current.name)) AS served
FROM worker_releases own
JOIN workspace_releases replaced ON (replaced.workspace_id, replaced.name) = (own.workspace_id, own.release)
JOIN workspace_releases current ON current.current_since IS NOT NULL
  AND (current.workspace_id, current.application) = (replaced.workspace_id, replaced.application)
WHERE own.worker = {worker} AND replaced.current_since IS NULL
  AND (own.digests <> '{{}}' OR current.workflows <> '{{}}')"""


def is_reserved_sql(item: str, successors: str) -> str:
    """Build the condition that a replaced worker must leave an item to the current release.

    `successors` is a relation with the rows of `successors_sql`. The condition is null instead of false.
    """
    return f"""(
  SELECT true FROM {successors} successor WHERE successor.workspace_id = {item}.workspace_id
    AND successor.release <> ALL (coalesce({item}.refused_by, '{{}}'))
    AND ARRAY[{item}.kind || '/', {item}.kind || '/' || {item}.lane] && successor.served)"""


def is_left_alone_sql(worker: str, item: str) -> str:
    """Like `is_reserved_sql`, for reports, which ask it about many workers. It is never null."""
    return f"({is_reserved_sql(item, f'({successors_sql(worker)})')} IS TRUE)"


async def register_tasks(
    conn: Connection,
    workspace_id: UUID,
    release: str,
    tasks: Mapping[str, TaskTypes],
    modules: Sequence[str],
    queues: Sequence[str],
) -> None:
    """Record that a worker of a release serves these tasks, in `queues` or else in all queues."""
    types = [each.model_dump_json() for each in tasks.values()]
    await conn.execute(_REGISTER, workspace_id, release, list(tasks), types, modules, queues)


async def load_versions(
    conn: Connection, workspace_ids: Sequence[UUID], application: str, names: Collection[str]
) -> dict[tuple[UUID, str], list[TaskVersion]]:
    """Return the versions that an application's tasks have had, oldest first, by workspace and name."""
    versions: dict[tuple[UUID, str], list[TaskVersion]] = {}
    rows = await conn.fetch(_VERSIONS, workspace_ids, application, list(names))
    for workspace_id, name, types, release, created_at in rows:
        versions.setdefault((workspace_id, name), []).append(parse_task_version(types, release, created_at))
    return versions
