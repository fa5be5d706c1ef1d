"""Enqueuing of the tasks that run on a schedule (`cron=`) or for events (`on=`)."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

import structlog
from sqlalchemy import Text, func, select

from runlane.core.errors import Invalid
from runlane.db import query
from runlane.db.connection import Connection, encode_json
from runlane.db.tables import work_items, work_kinds, workspaces
from runlane.events import BusEvent
from runlane.events.catalog import LEAVES
from runlane.events.policy import starts_tasks
from runlane.registry.automation.schedule_spec import Overlap, parse_timing, validate_spec
from runlane.work.enqueue import enqueue
from runlane.work.kinds import AnyKind
from runlane.work.model import MAX_ITEMS, NewItem, get_limit_key
from runlane.work.registry import CURRENT_FIRST, parse_versions
from runlane_sdk.kinds import KindSpec

log = structlog.get_logger(__name__)

_LOOK_BACK: Final = (timedelta(minutes=1), timedelta(hours=1), timedelta(days=1), timedelta(days=366))
"""Growing periods in which to search for a schedule's latest time."""

_K: Final = work_kinds.c
_LAST_ALIVE: Final = func.least(_K.live_until, func.statement_timestamp())
_VERSIONS: Final = select(
    _K.spec,
    _K.triggered_since,
    func.row_number().over(partition_by=_K.name, order_by=CURRENT_FIRST).label("version_rank"),
    # Above 1 if the same modules have been loaded since then without this task.
    func.rank().over(partition_by=_K.origin, order_by=_LAST_ALIVE.desc()).label("origin_rank"),
).subquery()
_TRIGGERS: Final = select(
    _VERSIONS.c.spec.cast(Text).label("spec"), _VERSIONS.c.triggered_since.label("since")
).where(_VERSIONS.c.version_rank == 1, _VERSIONS.c.origin_rank == 1, _VERSIONS.c.triggered_since.is_not(None))


@dataclass(frozen=True, slots=True)
class _TriggerRow:
    spec: str
    since: datetime


def validate_trigger(kind: AnyKind) -> None:
    """Raise `Invalid` (`kind.application`) if a kind's schedule or event types could never start it."""
    if kind.cron is not None:
        for error in validate_spec(_schedule(kind), datetime.now(UTC)).values():
            raise Invalid(f"Task {kind.name} has cron={kind.cron!r}. {error}", code="kind.application")
    known = sorted(filter(starts_tasks, LEAVES))
    for name in set(kind.on).difference(known):
        detail = f"Task {kind.name} has on={name!r}. Use one of: {', '.join(known)}."
        raise Invalid(detail, code="kind.application")


async def enqueue_scheduled(conn: Connection, now: datetime) -> int:
    """Enqueue an item for the latest scheduled time of each task, and return the number of new items.

    Idempotent. A task is left for a later call while its previous scheduled item is unfinished.
    """
    count, item = 0, work_items.c
    for trigger in await query.fetch_all(conn, _TRIGGERS, _TriggerRow):
        kind = parse_versions(trigger.spec)
        if not kind.cron or not (due_at := _find_latest_time(kind, trigger.since, now)):
            continue
        source = f"cron/{kind.name}"
        new = replace(_build_item(kind, {}, source), key=f"{source}/{due_at:%Y-%m-%dT%H:%MZ}")
        for workspace_id in await _find_workspaces(conn, kind, kind.workspace):
            unfinished = select(item.ended_at.is_(None)).where(item.workspace_id == workspace_id)
            previous = unfinished.where(item.source == source).order_by(item.id.desc()).limit(1)
            is_enqueued = unfinished.where(item.key == new.key).exists()
            if not await query.fetch_value(conn, select(is_enqueued | previous.scalar_subquery())):
                count += (await enqueue(conn, workspace_id, [new]))[0].is_new
    return count


async def match_events(conn: Connection, events: Sequence[BusEvent]) -> list[tuple[BusEvent, KindSpec]]:
    """Pair events with the tasks that were subscribed to them when they occurred."""
    rows = await query.fetch_all(conn, _TRIGGERS, _TriggerRow)
    triggers = [(parse_versions(row.spec), row.since) for row in rows]
    # Otherwise a failing task that handles failures would start itself forever.
    loops = [("work_item.failed", kind.name) for kind, _ in triggers if "work_item.failed" in kind.on]
    matches: list[tuple[BusEvent, KindSpec]] = []
    for kind, since in triggers:
        if found := [event for event in events if event.envelope.type in kind.on and event.time >= since]:
            allowed = set(await _find_workspaces(conn, kind, kind.workspace or "*"))
            matches += [
                (event, kind)
                for event in found
                if event.envelope.workspace_id in allowed
                and (event.envelope.type, event.envelope.data.get("kind")) not in loops
            ]
    return matches


async def enqueue_for_events(conn: Connection, events: Sequence[BusEvent]) -> None:
    """Enqueue an item per event and subscribed task. The caller's transaction must deduplicate the events."""
    by_workspace = defaultdict(list)
    for event, kind in await match_events(conn, events):
        envelope = event.envelope
        common = {
            "event_id": str(envelope.id),
            "event_type": envelope.type,
            "occurred_at": event.time.isoformat(),
        }
        payload = {kind.payload_schema["required"][0]: envelope.data | common}
        by_workspace[envelope.workspace_id].append(_build_item(kind, payload, f"event/{envelope.id}"))
    for workspace_id, items in by_workspace.items():
        for start in range(0, len(items), MAX_ITEMS):
            await enqueue(conn, workspace_id, items[start : start + MAX_ITEMS])


def _build_item(kind: KindSpec, payload: object, source: str) -> NewItem:
    text = encode_json(payload)
    return NewItem(
        kind.name, kind.queue, kind.priority, text, source=source, limit_key=get_limit_key(kind, text)
    )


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
