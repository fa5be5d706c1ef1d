# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Registration of the kinds that each queue worker has loaded from an application.

Workers with different versions of the code run side by side during a deploy. Each keeps its own rows in
`work_kinds` alive, and removes those of its predecessors. Workers affect each other only in the workspaces
that both serve.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import batched
from pathlib import Path
from typing import Final
from uuid import UUID, uuid4

from sqlalchemy import delete, func, select, update

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.tables import work_kinds
from runlane.work.admin import CHUNK_SIZE, cancel_items
from runlane.work.kinds import AnyKind
from runlane.work.model import ItemSelector
from runlane.work.registry import BUILT_IN
from runlane.work.states import runnable_sql
from runlane.work.worker_scopes import WorkerScope, overlaps_sql, serves_sql
from runlane_sdk.kinds import KindSpec

HEARTBEAT_INTERVAL: Final = timedelta(seconds=10)
LIVE_FOR: Final = 3 * HEARTBEAT_INTERVAL
ACCEPTED_FOR: Final = timedelta(minutes=10)
"""How long a replaced version keeps its payloads and events, so that restarting its worker loses nothing."""

_LOCK: Final = "work_kinds"

# A worker keeps the names that it has, so that a newcomer in one workspace cannot stop its heartbeats.
_IS_UNREGISTERED: Final = """NOT EXISTS (
  SELECT FROM work_kinds own WHERE (own.name, own.worker, own.spec) = (s ->> 'name', $worker, s))"""

_FIND_CLASH: Final = f"""
SELECT k.name, k.spec ->> 'application' AS owner, s ->> 'application' AS other
FROM unnest($specs::jsonb[]) AS s JOIN work_kinds k ON k.name = s ->> 'name'
WHERE {overlaps_sql("k.workspace_ids", "$scope::uuid[]")} AND {_IS_UNREGISTERED}
  AND CASE WHEN k.spec -> 'application' <> s -> 'application' THEN k.live_until > statement_timestamp()
    OR EXISTS (SELECT FROM work_items w WHERE w.kind = k.name AND w.ended_at IS NULL
                 AND {serves_sql("k", "w.workspace_id")} AND (w.workspace_id = ANY ($scope)) IS NOT FALSE) END
LIMIT 1
"""

# A worker that loads all of another's modules would itself have found two functions with one name.
_FIND_OTHER_FUNCTIONS: Final = f"""
SELECT k.name, k.spec ->> 'function' AS owner, s ->> 'function' AS other,
  k.live_until > statement_timestamp() AS is_live
FROM unnest($specs::jsonb[]) AS s JOIN work_kinds k ON k.name = s ->> 'name'
WHERE k.spec -> 'application' = s -> 'application' AND {overlaps_sql("k.workspace_ids", "$scope::uuid[]")}
  AND {_IS_UNREGISTERED}
  AND NOT (k.modules <@ $modules::text[] OR k.modules @> $modules::text[])
  AND (SELECT count(DISTINCT path) = 3 AND every(path <> '') FROM unnest(ARRAY[
    k.name, split_part(k.spec ->> 'function', ':', -1), split_part(s ->> 'function', ':', -1)]) AS path)
"""

# A version keeps the time at which it first appeared, so that restarting an old worker does not make it new.
_REGISTER: Final = f"""
INSERT INTO work_kinds (name, spec, worker, modules, lanes, registered_at, live_until, triggered_since,
  signature, workflow, workspace_ids)
SELECT s ->> 'name', s, $worker, $modules, $queues,
  (SELECT coalesce(min(k.registered_at), statement_timestamp()) FROM work_kinds k
   WHERE k.name = s ->> 'name' AND k.spec = s AND {overlaps_sql("k.workspace_ids", "$scope::uuid[]")}),
  statement_timestamp() + $live_for::interval,
  CASE WHEN s ->> 'cron' IS NOT NULL OR s -> 'on' <> '[]' THEN (
    SELECT coalesce(min(k.triggered_since), statement_timestamp()) FROM work_kinds k
    WHERE k.name = s ->> 'name' AND k.spec -> 'cron' = s -> 'cron'
      AND k.spec -> 'time_zone' = s -> 'time_zone'
      AND {overlaps_sql("k.workspace_ids", "$scope::uuid[]")}
  ) END,
  signature, workflow, $scope
FROM unnest($specs::jsonb[], $signatures::text[], $workflows::text[])
  AS declared (s, signature, workflow)
ON CONFLICT (name, worker) DO UPDATE SET live_until = excluded.live_until,
  workspace_ids = excluded.workspace_ids
RETURNING old.live_until IS NULL OR old.live_until < statement_timestamp() AS has_started
"""

_RECORD_FULL_SLOTS: Final = """
UPDATE work_kinds SET full_slots = $claim_lanes::jsonb ->> name
WHERE worker = $worker AND full_slots IS DISTINCT FROM $claim_lanes::jsonb ->> name
"""


def _is_current_sql(row: str, workspace: str) -> str:
    return f"""EXISTS (
  SELECT FROM worker_releases w
  JOIN workspace_releases r ON (r.workspace_id, r.name) = (w.workspace_id, w.release)
  WHERE (w.worker, w.workspace_id) = ({row}.worker, {workspace})
    AND r.current_since IS NOT NULL AND r.workflows <> '{{}}')"""


def _succeeds_sql(own: str, other: str) -> str:
    return f"""{own}.spec -> 'application' = {other}.spec -> 'application'
  AND ({own}.name = {other}.name OR {own}.modules @> {other}.modules)"""


def replaces_sql(own: str, other: str, workspace: str) -> str:
    """Build the condition that the worker of the row `own` changed or deleted the task in the row `other`.

    In an application with workflows, an old worker does not replace the tasks of the current release.
    """
    return f"""{_succeeds_sql(own, other)} AND {serves_sql(own, workspace)}
  AND ({_is_current_sql(own, workspace)} OR NOT {_is_current_sql(other, workspace)})"""


_TAKES_NAME: Final = "own.name = k.name AND own.spec -> 'application' <> k.spec -> 'application'"
_IS_LONG_STOPPED: Final = "k.live_until < statement_timestamp() - $2::interval"

# A stopped version stays in those of its workspaces in which nothing has replaced it.
_REMOVE_REPLACED: Final = f"""
WITH candidates AS MATERIALIZED (
  SELECT * FROM work_kinds k WHERE k.live_until < statement_timestamp() AND EXISTS (
    SELECT FROM work_kinds own WHERE own.worker = $1
      AND {overlaps_sql("own.workspace_ids", "k.workspace_ids")}
      AND ({_TAKES_NAME} OR {_IS_LONG_STOPPED} AND {_succeeds_sql("own", "k")}))
), judged AS (
  SELECT k.name, k.worker, array_agg(s.id) FILTER (WHERE is_replaced) AS lost,
    array_agg(s.id) FILTER (WHERE NOT is_replaced) AS kept
  FROM candidates k LEFT JOIN workspaces s ON s.deleted_at IS NULL AND {serves_sql("k", "s.id")}, LATERAL (
    SELECT EXISTS (
      SELECT FROM work_kinds own WHERE own.worker = $1 AND (
        {_TAKES_NAME} AND {serves_sql("own", "s.id")}
        OR {_IS_LONG_STOPPED} AND {replaces_sql("own", "k", "s.id")})
    ) AS is_replaced) AS verdict
  GROUP BY k.name, k.worker HAVING bool_or(is_replaced)
), removed AS (
  DELETE FROM work_kinds k USING judged j
  WHERE (k.name, k.worker) = (j.name, j.worker) AND j.kept IS NULL AND k.live_until < statement_timestamp()
  RETURNING k.name, k.live_until, k.spec, j.lost
), narrowed AS (
  UPDATE work_kinds k SET workspace_ids = j.kept FROM judged j
  WHERE (k.name, k.worker) = (j.name, j.worker) AND j.kept IS NOT NULL
    AND k.live_until < statement_timestamp()
  RETURNING k.name, k.live_until, k.spec, j.lost
)
SELECT name, live_until, spec -> 'on' <> '[]' AS had_events, lost
FROM (TABLE removed UNION ALL TABLE narrowed) k
"""

# The items that were enqueued only in case a stopped version would return.
_FIND_UNSUBSCRIBED: Final = f"""
SELECT w.id FROM work_items w JOIN work_item_details d ON d.workspace_id = w.workspace_id AND d.item_id = w.id
WHERE w.workspace_id = $workspace_id AND {runnable_sql("w")} AND w.kind = $name
  AND w.created_at >= $stopped_at AND d.provenance ? 'on' AND NOT EXISTS (
    SELECT FROM work_kinds k WHERE k.name = $name AND {serves_sql("k", "$workspace_id")}
      AND k.spec -> 'on' ?| ARRAY(SELECT jsonb_array_elements_text(d.provenance -> 'on')))
"""

# An override outlasts a restart of its worker.
_OVERRIDDEN: Final = """
SELECT DISTINCT concat(k.name, '/', workspace_id)
FROM work_kinds k LEFT JOIN unnest(k.workspace_ids) AS workspace_id ON true
WHERE k.name = ANY ($1::text[]) AND k.live_until > statement_timestamp() - $2::interval
"""

_NOTIFY: Final = select(func.pg_notify(names.WORK_KINDS_CHANNEL, ""))


async def register_kinds(
    conn: Connection,
    kinds: Iterable[AnyKind],
    worker: str = "",
    modules: Sequence[str] = (),
    queues: Sequence[str] = (),
    directory: Path | None = None,
    scope: WorkerScope = None,
) -> None:
    """Record that a worker runs these kinds for the next `LIVE_FOR`, in `queues` or else in all queues.

    `modules` are those that the worker was told to load from `directory`, so that kinds that they no longer
    define can be removed. A kind with a built-in name overrides Runlane's own handler.

    Raises:
        Invalid: Another application has a live worker or unfinished items for a name, or another function
            still has it (`kind.application`).
    """
    specs = [kind if isinstance(kind, KindSpec) else kind.spec for kind in kinds]
    values = [json.loads(spec.model_dump_json()) for spec in specs]
    signatures = [value.pop("signature") for value in values]
    workflows = [value.pop("workflow") for value in values]
    for value in values:
        value["lane"] = value.pop("queue")  # The key that the SQL function for enqueueing reads.
    parameters = {
        "specs": values,
        "worker": worker,
        "modules": modules,
        "queues": queues,
        "live_for": LIVE_FOR,
        "signatures": signatures,
        "workflows": workflows,
        "scope": scope,
    }
    await locks.lock(conn, _LOCK)
    if clash := await conn.fetchrow(*query.to_sql(_FIND_CLASH, **parameters)):
        name, owner, other = clash
        raise Invalid(
            f"Task {name} belongs to the application {owner!r}, so {other!r} cannot define it. Give it "
            f"another name with @task(name=…), or set RUNLANE_WORK_APP_NAME={owner} if this is a version of "
            "that application.",
            code="kind.application",
        )
    for name, owner, other, is_live in await query.fetch_records(conn, _FIND_OTHER_FUNCTIONS, **parameters):
        if is_live or (directory and _still_defines(directory, owner, name)):
            raise Invalid(
                f"The name {name} belongs to {owner}, so {other} needs another name. If the function has "
                "moved, keep the earlier --app modules, or stop their workers first.",
                code="kind.application",
            )
    if any(await query.fetch_values(conn, _REGISTER, **parameters)):
        await query.execute(conn, _NOTIFY)
    await remove_replaced(conn, worker)


async def record_full_slots(conn: Connection, worker: str, claim_lanes: Mapping[str, str]) -> None:
    """Publish the kinds for which a worker has no free slot, each with the claim lane of its slots."""
    await locks.lock(conn, _LOCK)  # The worker's heartbeat updates the same rows in another order.
    await query.execute(conn, _RECORD_FULL_SLOTS, worker=worker, claim_lanes=dict(claim_lanes))


async def remove_replaced(conn: Connection, worker: str) -> None:
    """Remove the stopped versions that a worker has replaced, from the workspaces that it serves."""
    for name, stopped_at, had_events, lost in await conn.fetch(_REMOVE_REPLACED, worker, ACCEPTED_FOR):
        for workspace_id in lost if had_events else ():
            await _cancel_unsubscribed(conn, workspace_id, name, stopped_at)


async def list_overridden(conn: Connection) -> list[str]:
    """Return the built-in kinds that applications handle, as `KIND/WORKSPACE_ID`, or as `KIND/` for all."""
    return await query.fetch_values(conn, _OVERRIDDEN, list(BUILT_IN), ACCEPTED_FOR)


def _still_defines(directory: Path, function: str, name: str) -> bool:
    """Return whether a stopped worker's function is still in its file, rather than moved to another."""
    *module, defined = function.rpartition(":")[2].split(".")
    try:
        source = Path(directory, *module[:-1], f"{module[-1]}.py").read_text()
    except OSError, IndexError, ValueError:
        return False
    return f"def {defined}(" in source and (f'"{name}"' in source or f"'{name}'" in source)


async def _cancel_unsubscribed(conn: Connection, workspace_id: UUID, name: str, stopped_at: datetime) -> None:
    audit = AuditContext(reason="No deployed version of the task subscribes to this event.")
    ids = await query.fetch_values(
        conn, _FIND_UNSUBSCRIBED, workspace_id=workspace_id, name=name, stopped_at=stopped_at
    )
    for chunk in batched(ids, CHUNK_SIZE, strict=False):
        await cancel_items(conn, workspace_id, ItemSelector(chunk), audit)


async def unregister_kinds(conn: Connection, worker: str) -> None:
    """Forget the kinds of a worker that has never served, so that they get no events and no items."""
    await query.execute(conn, delete(work_kinds).filter_by(worker=worker))
    await query.execute(conn, _NOTIFY)


async def mark_replaced(conn: Connection, worker: str) -> None:
    """End the schedules and limits of a worker that only finishes its running items, as if it had stopped.

    Its rows lose its name, because the running items of a worker that has stopped are reported as stalled.
    """
    statement = update(work_kinds).where(work_kinds.c.worker == worker)
    await query.execute(conn, statement.values(worker=uuid4().hex, live_until=func.statement_timestamp()))
    await query.execute(conn, _NOTIFY)


async def mark_stopped(conn: Connection, worker: str) -> None:
    statement = update(work_kinds).where(work_kinds.c.worker == worker)
    await query.execute(conn, statement.values(live_until=func.statement_timestamp()))
    await query.execute(conn, _NOTIFY)
