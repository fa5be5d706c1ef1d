# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Registration of the kinds that each queue worker has loaded from an application.

Workers with different versions of the code run side by side during a deploy. Each keeps its own rows in
`work_kinds` alive, and removes those of its predecessors.
"""

import json
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final
from uuid import uuid4

from sqlalchemy import func, select, update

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
from runlane_sdk.kinds import KindSpec

HEARTBEAT_INTERVAL: Final = timedelta(seconds=10)
LIVE_FOR: Final = 3 * HEARTBEAT_INTERVAL
ACCEPTED_FOR: Final = timedelta(minutes=10)
"""How long a replaced version keeps its payloads and events, so that restarting its worker loses nothing."""

_LOCK: Final = "work_kinds"

_FIND_CLASH: Final = """
SELECT k.name, k.spec ->> 'application' AS owner, s ->> 'application' AS other
FROM unnest($1::jsonb[]) AS s JOIN work_kinds k ON k.name = s ->> 'name'
WHERE CASE WHEN k.spec -> 'application' <> s -> 'application' THEN k.live_until > statement_timestamp()
  OR EXISTS (SELECT FROM work_items w WHERE w.kind = k.name AND w.ended_at IS NULL) END
LIMIT 1
"""

# A worker that loads all of another's modules would itself have found two functions with one name.
_FIND_OTHER_FUNCTIONS: Final = """
SELECT k.name, k.spec ->> 'function' AS owner, s ->> 'function' AS other,
  k.live_until > statement_timestamp() AS is_live
FROM unnest($1::jsonb[]) AS s JOIN work_kinds k ON k.name = s ->> 'name'
WHERE k.spec -> 'application' = s -> 'application'
  AND NOT (k.modules <@ $2::text[] OR k.modules @> $2::text[])
  AND (SELECT count(DISTINCT path) = 3 AND every(path <> '') FROM unnest(ARRAY[
    k.name, split_part(k.spec ->> 'function', ':', -1), split_part(s ->> 'function', ':', -1)]) AS path)
"""

# A version keeps the time at which it first appeared, so that restarting an old worker does not make it new.
_REGISTER: Final = """
INSERT INTO work_kinds (name, spec, worker, modules, lanes, registered_at, live_until, triggered_since,
  signature, workflow)
SELECT s ->> 'name', s, $2, $3, $4,
  (SELECT coalesce(min(k.registered_at), statement_timestamp()) FROM work_kinds k
   WHERE k.name = s ->> 'name' AND k.spec = s),
  statement_timestamp() + $5::interval,
  CASE WHEN s ->> 'cron' IS NOT NULL OR s -> 'on' <> '[]' THEN (
    SELECT coalesce(min(k.triggered_since), statement_timestamp()) FROM work_kinds k
    WHERE k.name = s ->> 'name' AND k.spec -> 'cron' = s -> 'cron'
      AND k.spec -> 'time_zone' = s -> 'time_zone'
  ) END,
  signature, workflow
FROM unnest($1::jsonb[], $6::text[], $7::text[]) AS declared (s, signature, workflow)
ON CONFLICT (name, worker) DO UPDATE SET live_until = excluded.live_until
RETURNING old.live_until IS NULL OR old.live_until < statement_timestamp() AS has_started
"""

_CURRENT_WORKERS: Final = """
SELECT w.worker FROM release_workers w JOIN releases r ON r.name = w.release
WHERE r.current_since IS NOT NULL AND r.workflows <> '{}'"""


def replaces_sql(own: str, other: str) -> str:
    """Build the condition that the worker of the row `own` changed or deleted the task in the row `other`.

    In an application with workflows, an old worker does not replace the tasks of the current release.
    """
    return f"""{own}.spec -> 'application' = {other}.spec -> 'application'
  AND ({own}.name = {other}.name OR {own}.modules @> {other}.modules)
  AND ({own}.worker IN ({_CURRENT_WORKERS}) OR {other}.worker NOT IN ({_CURRENT_WORKERS}))"""


_REMOVE_REPLACED: Final = f"""
DELETE FROM work_kinds k WHERE k.live_until < statement_timestamp() AND EXISTS (
  SELECT FROM work_kinds own WHERE own.worker = $1 AND (
    (own.name = k.name AND own.spec -> 'application' <> k.spec -> 'application')
    OR ({replaces_sql("own", "k")} AND k.live_until < statement_timestamp() - $2::interval)))
RETURNING name, live_until, spec -> 'on' <> '[]' AS had_events
"""

# The items that were enqueued only in case a stopped version ($1, stopped at $2) would return.
_FIND_UNSUBSCRIBED: Final = f"""
SELECT w.workspace_id, array_agg(w.id) AS ids
FROM work_items w JOIN work_item_details d ON d.workspace_id = w.workspace_id AND d.item_id = w.id
WHERE {runnable_sql("w")} AND w.kind = $1 AND w.created_at >= $2 AND d.provenance ? 'on' AND NOT EXISTS (
  SELECT FROM work_kinds k WHERE k.name = $1
    AND k.spec -> 'on' ?| ARRAY(SELECT jsonb_array_elements_text(d.provenance -> 'on')))
GROUP BY w.workspace_id
"""

_NOTIFY: Final = select(func.pg_notify(names.WORK_KINDS_CHANNEL, ""))


async def register_kinds(
    conn: Connection,
    kinds: Iterable[AnyKind],
    worker: str = "",
    modules: Sequence[str] = (),
    queues: Sequence[str] = (),
    directory: Path | None = None,
) -> None:
    """Record that a worker runs these kinds for the next `LIVE_FOR`, in `queues` or else in all queues.

    Kinds with a built-in name are skipped. `modules` are those that the worker was told to load from
    `directory`, so that kinds that they no longer define can be removed.

    Raises:
        Invalid: Another application has a live worker or unfinished items for a name, or another function
            still has it (`kind.application`).
    """
    specs = [kind if isinstance(kind, KindSpec) else kind.spec for kind in kinds if kind.name not in BUILT_IN]
    values = [json.loads(spec.model_dump_json()) for spec in specs]
    signatures = [value.pop("signature") for value in values]
    workflows = [value.pop("workflow") for value in values]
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
    for name, owner, other, is_live in await conn.fetch(_FIND_OTHER_FUNCTIONS, values, modules):
        if is_live or (directory and _still_defines(directory, owner, name)):
            raise Invalid(
                f"The name {name} belongs to {owner}, so {other} needs another name. If the function has "
                "moved, keep the earlier --app modules, or stop their workers first.",
                code="kind.application",
            )
    arguments = (values, worker, modules, queues, LIVE_FOR, signatures, workflows)
    if any(await query.fetch_values(conn, _REGISTER, *arguments)):
        await query.execute(conn, _NOTIFY)
    for name, stopped_at, had_events in await conn.fetch(_REMOVE_REPLACED, worker, ACCEPTED_FOR):
        if had_events:
            await _cancel_unsubscribed(conn, name, stopped_at)


def _still_defines(directory: Path, function: str, name: str) -> bool:
    """Return whether a stopped worker's function is still in its file, rather than moved to another."""
    *module, defined = function.rpartition(":")[2].split(".")
    try:
        source = Path(directory, *module[:-1], f"{module[-1]}.py").read_text()
    except (OSError, IndexError, ValueError):
        return False
    return f"def {defined}(" in source and (f'"{name}"' in source or f"'{name}'" in source)


async def _cancel_unsubscribed(conn: Connection, name: str, stopped_at: datetime) -> None:
    audit = AuditContext(reason="No deployed version of the task subscribes to this event.")
    for workspace_id, ids in await conn.fetch(_FIND_UNSUBSCRIBED, name, stopped_at):
        for start in range(0, len(ids), CHUNK_SIZE):
            await cancel_items(
                conn, workspace_id, ItemSelector(tuple(ids[start : start + CHUNK_SIZE])), audit
            )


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
