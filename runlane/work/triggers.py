# SQL interpolates only constants; values are bound parameters.
"""Enqueuing of the tasks that run on a schedule (`cron=`) or for events (`on=`).

While several versions of a task are deployed, each one's schedule and events apply, and a time or an event
that they share creates one item. A missed time is caught up, so a schedule ends with its version's last
worker. A missed event would be lost, so a subscription lasts until its version is removed.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

import structlog
from sqlalchemy import Text, select

from runlane.bridge.events import EVENT_CATALOG, BusEvent, Envelope
from runlane.bridge.events.catalog import LEAVES
from runlane.bridge.events.policy import starts_tasks
from runlane.core.errors import Invalid
from runlane.core.schedule_spec import Overlap, parse_timing, validate_spec
from runlane.db import query
from runlane.db.connection import Connection, encode_json
from runlane.db.tables import work_items, workspaces
from runlane.work.applications import REPLACES
from runlane.work.enqueue import enqueue
from runlane.work.kinds import AnyKind
from runlane.work.model import MAX_ITEMS, build_item
from runlane.work.registry import load_kinds, parse_version
from runlane_sdk.effects import EVENT_NAME
from runlane_sdk.kinds import EMITTED_PREFIX, KindSpec

log = structlog.get_logger(__name__)

_LOOK_BACK: Final = (timedelta(minutes=1), timedelta(hours=1), timedelta(days=1), timedelta(days=366))
"""Growing periods in which to search for a schedule's latest time."""

_EMITTED: Final = EVENT_CATALOG.work_item.emitted.name

# One row per version, in the order of `runlane.work.registry.CURRENT_FIRST`.
_TRIGGERS: Final = """
SELECT k.spec::text, min(k.triggered_since) AS since FROM work_kinds k WHERE {condition} GROUP BY k.spec
ORDER BY max(least(k.live_until, statement_timestamp())) DESC, max(k.registered_at) DESC
"""
_SUBSCRIPTIONS: Final = _TRIGGERS.format(condition="k.spec -> 'on' <> '[]'")
_SCHEDULES: Final = _TRIGGERS.format(
    condition=f"""k.spec ->> 'cron' IS NOT NULL AND NOT EXISTS (
      SELECT FROM work_kinds own
      WHERE least(own.live_until, statement_timestamp()) > k.live_until AND {REPLACES})"""
)


@dataclass(frozen=True, slots=True)
class _TriggerRow:
    spec: str
    since: datetime


@dataclass(frozen=True, slots=True)
class TaskEvent:
    """An event as tasks receive it. `names` are the values of `on` that select it."""

    envelope: Envelope
    time: datetime
    names: tuple[str, ...]


def validate_trigger(kind: AnyKind) -> None:
    """Raise `Invalid` (`kind.application`) if a kind's schedule or event types could never start it."""
    if kind.cron is not None:
        for error in validate_spec(_schedule(kind), datetime.now(UTC)).values():
            raise Invalid(f"Task {kind.name} has cron={kind.cron!r}. {error}", code="kind.application")
    known = sorted(filter(starts_tasks, LEAVES))
    for name in set(kind.on).difference(known):
        if not (name.startswith(EMITTED_PREFIX) and re.fullmatch(EVENT_NAME, name[len(EMITTED_PREFIX) :])):
            raise Invalid(
                f"Task {kind.name} has on={name!r}. For the events that a task emits as NAME, use "
                f"'{EMITTED_PREFIX}NAME'. Otherwise use one of: {', '.join(known)}.",
                code="kind.application",
            )


async def enqueue_scheduled(conn: Connection, now: datetime) -> int:
    """Enqueue an item for the latest scheduled time of each task, and return the number of new items.

    Idempotent. A task is left for a later call while its previous scheduled item is unfinished.
    """
    due: dict[tuple[str, UUID], datetime] = {}
    for trigger in await query.fetch_all(conn, _SCHEDULES, _TriggerRow):
        version = parse_version(trigger.spec)
        if due_at := _find_latest_time(version, trigger.since, now):
            for workspace_id in await _find_workspaces(conn, version, version.workspace):
                due[version.name, workspace_id] = max(due_at, due.get((version.name, workspace_id), due_at))
    count, item, kinds = 0, work_items.c, await load_kinds(conn, {name for name, _ in due})
    for (name, workspace_id), due_at in due.items():
        if name not in kinds:  # It has just been removed.
            continue
        source = f"cron/{name}"
        new = build_item(kinds[name], "{}", source=source, key=f"{source}/{due_at:%Y-%m-%dT%H:%MZ}")
        unfinished = select(item.ended_at.is_(None)).where(item.workspace_id == workspace_id)
        previous = unfinished.where(item.source == source).order_by(item.id.desc()).limit(1)
        is_enqueued = unfinished.where(item.key == new.key).exists()
        if not await query.fetch_value(conn, select(is_enqueued | previous.scalar_subquery())):
            count += (await enqueue(conn, workspace_id, [new]))[0].is_new
    return count


def from_bus(events: Sequence[BusEvent]) -> list[TaskEvent]:
    """Select the events that reach tasks through the bus. Emitted ones do not, because it redacts them."""
    return [
        TaskEvent(each.envelope, each.time, (each.envelope.type,))
        for each in events
        if each.envelope.type != _EMITTED
    ]


def from_handler(envelope: Envelope, time: datetime, original: Mapping[str, object]) -> TaskEvent:
    """Restore the `original` payload, from before redaction, of a `work_item.emitted` event."""
    names = (_EMITTED, f"{EMITTED_PREFIX}{original['name']}")
    return TaskEvent(envelope._replace(data=dict(original)), time, names)


async def match_events(conn: Connection, events: Sequence[TaskEvent]) -> list[tuple[TaskEvent, KindSpec]]:
    """Pair events with one version of each task that was subscribed to them when they occurred."""
    rows = await query.fetch_all(conn, _SUBSCRIPTIONS, _TriggerRow)
    triggers = [(parse_version(row.spec), row.since) for row in rows]
    # Otherwise a failing task that handles failures would start itself forever.
    loops = [("work_item.failed", kind.name) for kind, _ in triggers if "work_item.failed" in kind.on]
    matches: dict[tuple[UUID, str], tuple[TaskEvent, KindSpec]] = {}
    for kind, since in triggers:
        if found := [event for event in events if event.time >= since and is_subscribed(kind, event.names)]:
            allowed = set(await _find_workspaces(conn, kind, kind.workspace or "*"))
            for event in found:
                envelope = event.envelope
                if (
                    envelope.workspace_id in allowed
                    and (envelope.type, envelope.data.get("kind")) not in loops
                ):
                    matches.setdefault((envelope.id, kind.name), (event, kind))
    return list(matches.values())


def is_subscribed(kind: AnyKind, names: Sequence[object]) -> bool:
    return any(name in kind.on for name in names)


async def enqueue_for_events(conn: Connection, events: Sequence[TaskEvent]) -> None:
    """Enqueue an item per event and subscribed task. The caller's transaction must deduplicate the events."""
    if not (matches := await match_events(conn, events)):
        return
    kinds = await load_kinds(conn, {version.name for _, version in matches})
    by_workspace = defaultdict(list)
    for event, version in matches:
        envelope = event.envelope
        common = {
            "event_id": str(envelope.id),
            "event_type": envelope.type,
            "occurred_at": event.time.isoformat(),
        }
        payload = {version.payload_schema["required"][0]: envelope.data | common}
        kind, source = kinds.get(version.name, version), f"event/{envelope.id}"
        item = build_item(kind, encode_json(payload), source=source, provenance={"on": list(event.names)})
        by_workspace[envelope.workspace_id].append(item)
    for workspace_id, items in by_workspace.items():
        for start in range(0, len(items), MAX_ITEMS):
            await enqueue(conn, workspace_id, items[start : start + MAX_ITEMS])


def _schedule(kind: AnyKind) -> dict[str, object]:
    unused = {"jitter_s": 0, "overlap": Overlap.BUFFER_ONE, "catch_up_s": 0}
    return {"cron": kind.cron, "time_zone": kind.time_zone, **unused}


def _find_latest_time(kind: KindSpec, since: datetime, now: datetime) -> datetime | None:
    timing = parse_timing(_schedule(kind), UUID(int=0))
    latest: datetime | None = None
    for period in _LOOK_BACK:
        while (following := timing.next_firing(latest or max(since, now - period))) and following <= now:
            latest = following
    return latest


async def _find_workspaces(conn: Connection, kind: KindSpec, wanted: str | None) -> list[UUID]:
    """Return all workspaces for `*`. Otherwise return the oldest, among those with a given name or id."""
    row = workspaces.c
    statement = select(row.id).where(row.deleted_at.is_(None)).order_by(row.created_at)
    if wanted not in (None, "*"):
        statement = statement.where((row.name == wanted) | (row.id.cast(Text) == wanted))
    if not (found := await query.fetch_values(conn, statement if wanted == "*" else statement.limit(1))):
        log.warning("work_workspace_not_found", kind=kind.name, workspace=wanted)
    return found
