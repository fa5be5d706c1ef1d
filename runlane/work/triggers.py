# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Enqueuing of the tasks that run on a schedule (`cron=`) or for events (`on=`).

While several versions of a task are deployed, each one's schedule and events apply, and a time or an event
that they share creates one item. A missed time is caught up, so a schedule ends with its version's last
worker. A missed event would be lost, so a subscription lasts until its version is removed.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import batched
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import structlog
from pydantic import ValidationError
from sqlalchemy import Select, Text, select

from runlane.bridge.events import EVENT_CATALOG, BusEvent, Envelope
from runlane.bridge.events.catalog import LEAVES
from runlane.bridge.events.filters import EventFacts, check_filter, list_patterns, matches, matches_types
from runlane.bridge.events.policy import starts_tasks
from runlane.core.errors import Invalid
from runlane.core.schedule_spec import Overlap, parse_timing, validate_spec
from runlane.db import parking, query
from runlane.db.connection import Connection, encode_json
from runlane.db.tables import work_items, workspaces
from runlane.work.applications import replaces_sql
from runlane.work.chains import NEW_CHAIN, Chain, find_event_hops
from runlane.work.enqueue import enqueue
from runlane.work.kinds import AnyKind
from runlane.work.model import MAX_ITEMS, build_item
from runlane.work.registry import load_kinds, parse_version
from runlane.work.worker_scopes import OWN_SCOPE, WorkerScope, covers_sql, serves_sql
from runlane_sdk.event_filter import EventFilter
from runlane_sdk.kinds import KindSpec

log = structlog.get_logger(__name__)

_LOOK_BACK: Final = (timedelta(minutes=1), timedelta(hours=1), timedelta(days=1), timedelta(days=366))
"""Growing periods in which to search for a schedule's latest time."""

_LOOP: Final = parking.Loop("cron tasks")

_EMITTED: Final = EVENT_CATALOG.application.emitted.name


# One row for each version and workspace, in the order of `runlane.work.registry.load_kinds`.
# `default` says where a task without `workspace=` belongs: `'*'` is everywhere, and `NULL` in the oldest.
def _triggers_sql(condition: str, default: str, workspace_condition: str) -> str:
    wanted = f"coalesce(k.spec ->> 'workspace', {default})"
    return f"""
SELECT s.id AS workspace_id, min(k.name) AS name, k.spec::text, min(k.triggered_since) AS since
FROM work_kinds k, LATERAL (
  SELECT id FROM workspaces WHERE deleted_at IS NULL AND {serves_sql("k", "id")}
    AND coalesce({wanted}, '*') IN ('*', name, id::text)
  ORDER BY created_at LIMIT CASE WHEN {wanted} = '*' THEN NULL ELSE 1 END) s
WHERE k.triggered_since IS NOT NULL AND {condition} AND {workspace_condition} GROUP BY s.id, k.spec
ORDER BY max(least(k.live_until, statement_timestamp())) DESC, max(k.registered_at) DESC
"""


_SUBSCRIPTIONS: Final = _triggers_sql("k.spec -> 'on' <> '[]'", "'*'", "s.id = ANY ($workspace_ids::uuid[])")
# A worker that sees only some of a version's workspaces cannot tell which is the oldest.
_SCHEDULES: Final = _triggers_sql(
    f"k.spec ->> 'cron' IS NOT NULL AND {covers_sql(OWN_SCOPE, 'k.workspace_ids')}",
    "NULL",
    f"""NOT EXISTS (
      SELECT FROM work_kinds own
      WHERE least(own.live_until, statement_timestamp()) > k.live_until
        AND {replaces_sql("own", "k", "s.id")})""",
)

_UNFINISHED_SCHEDULED: Final = """
SELECT w.id, w.created_at, statement_timestamp() FROM (
  SELECT * FROM work_items WHERE workspace_id = $1 AND label = 'cron/' || $2 ORDER BY id DESC LIMIT 1) w
WHERE w.ended_at IS NULL
"""


@dataclass(frozen=True, slots=True)
class _Trigger:
    """A version of a task, and since when its schedule or its subscription applies in a workspace."""

    workspace_id: UUID
    version: KindSpec
    since: datetime


@dataclass(frozen=True, slots=True)
class TaskEvent:
    """An event as tasks and workflows receive it."""

    envelope: Envelope
    time: datetime
    facts: EventFacts

    @property
    def payload(self) -> dict[str, object]:
        """The JSON values of its class in `runlane_sdk.events`."""
        common = {
            "event_id": str(self.envelope.id),
            "event_type": self.envelope.type,
            "occurred_at": self.time.isoformat(),
        }
        return {**self.envelope.data, **common}


type Locator = Callable[[Connection, UUID, Sequence[EventFilter], Sequence[EventFacts]], Awaitable[None]]
"""Fills in the `scopes` of a workspace's events. The caller supplies it, since the queue knows no hosts."""


def list_filters(kind: AnyKind) -> list[EventFilter]:
    return [EventFilter.model_construct(types=(each,)) if isinstance(each, str) else each for each in kind.on]


def validate_trigger(kind: AnyKind) -> None:
    """Raise `Invalid` (`kind.application`) if a kind's schedule or event types could never start it."""
    if kind.cron is not None:
        for error in validate_spec(_schedule(kind), datetime.now(UTC)).values():
            raise Invalid(f"Task {kind.name} has cron={kind.cron!r}. {error}", code="kind.application")
    for event_filter in list_filters(kind):
        try:
            check_filter(event_filter, list(filter(starts_tasks, LEAVES)), "A task")
        except Invalid as error:
            detail = f"Task {kind.name} has on={str(event_filter)!r}. {error.detail}"
            raise Invalid(detail, code="kind.application") from None


@lru_cache(maxsize=1024)
def _parse_valid_version(spec: str) -> KindSpec | None:
    """Return None for a spec that no honest worker writes, so that it cannot stop other workspaces' tasks."""
    try:
        validate_trigger(version := parse_version(spec))
    except ValidationError, Invalid:
        log.warning("work_trigger_invalid", spec=spec[:200])
        return None
    return version


async def _load_triggers(conn: Connection, statement: str, **parameters: object) -> list[_Trigger]:
    return [
        _Trigger(row["workspace_id"], version, row["since"])
        for row in await query.fetch_records(conn, statement, **parameters)
        if (version := _parse_valid_version(row["spec"]))
    ]


async def enqueue_scheduled(conn: Connection, now: datetime) -> int:
    """Enqueue an item for the latest scheduled time of each task, and return the number of new items.

    Idempotent. A task is left for a later call while its previous scheduled item is unfinished.
    """
    versions = defaultdict(list)
    for trigger in await _load_triggers(conn, _SCHEDULES):
        versions[trigger.version.name, trigger.workspace_id].append(trigger)
    count = 0
    for (name, workspace_id), triggers in sorted(versions.items()):
        async with parking.isolate(conn, _LOOP, f"{name}/{workspace_id}"):
            times = [_find_latest_time(each.version, each.since, now) for each in triggers]
            if not (due_at := max(filter(None, times), default=None)):
                continue
            if kind := (await load_kinds(conn, workspace_id, [name])).get(name):  # It may just be removed.
                count += await _enqueue_time(conn, kind, workspace_id, due_at)
    return count


async def _enqueue_time(conn: Connection, kind: AnyKind, workspace_id: UUID, due_at: datetime) -> bool:
    item = work_items.c
    label = f"cron/{kind.name}"
    key = f"{label}/{due_at:%Y-%m-%dT%H:%MZ}"
    provenance = {"scheduled_at": due_at.astimezone(ZoneInfo(kind.time_zone)).isoformat()}
    new = build_item(kind, "{}", label=label, key=key, provenance=provenance)
    unfinished = select(item.ended_at.is_(None)).where(item.workspace_id == workspace_id)
    previous = unfinished.where(item.label == label).order_by(item.id.desc()).limit(1)
    is_enqueued = unfinished.where(item.key == new.key).exists()
    if await query.fetch_value(conn, select(is_enqueued | previous.scalar_subquery())):
        return False
    return (await enqueue(conn, workspace_id, [new]))[0].is_new


async def find_overrunning(conn: Connection) -> list[UUID]:
    """Return the unfinished scheduled items for which a later time of their task has been skipped."""
    found = []
    for trigger in await _load_triggers(conn, _SCHEDULES):
        task = (trigger.workspace_id, trigger.version.name)
        for item_id, created_at, now in await conn.fetch(_UNFINISHED_SCHEDULED, *task):
            timing = parse_timing(_schedule(trigger.version), UUID(int=0))
            delayed_at = timing.next_firing(created_at)
            skipped_at = delayed_at and timing.next_firing(delayed_at)
            if skipped_at and skipped_at <= now:
                found.append(item_id)
    return found


def from_bus(events: Sequence[BusEvent]) -> list[TaskEvent]:
    """Select the events that reach tasks through the bus. Emitted ones do not, because it redacts them."""
    return [
        TaskEvent(each.envelope, each.time, EventFacts.of(each.envelope))
        for each in events
        if each.envelope.type != _EMITTED and starts_tasks(each.envelope.type)
    ]


async def match_events(
    conn: Connection, events: Sequence[TaskEvent], locate: Locator | None = None
) -> list[tuple[TaskEvent, KindSpec]]:
    """Pair events with one version of each task that was subscribed to them when they occurred."""
    by_workspace = defaultdict(list)
    for event in events:
        by_workspace[event.facts.workspace_id].append(event)
    triggers = await _load_triggers(conn, _SUBSCRIPTIONS, workspace_ids=list(by_workspace))
    # Otherwise a failing task that handles failures would start itself forever.
    failed = list_patterns("work_item.failed")
    loops = [
        (each.workspace_id, "work_item.failed", each.version.name)
        for each in triggers
        if is_subscribed(each.version, failed)
    ]
    pairs: dict[tuple[UUID, str], tuple[TaskEvent, KindSpec]] = {}
    for trigger in triggers:
        filters = list_filters(trigger.version)
        found = [
            e
            for e in by_workspace[trigger.workspace_id]
            if e.time >= trigger.since and any(matches_types(f.types, e.facts.patterns) for f in filters)
        ]
        if found and locate:
            await locate(conn, trigger.workspace_id, filters, [event.facts for event in found])
        for event in found:
            is_loop = (trigger.workspace_id, event.facts.type, event.facts.data.get("kind")) in loops
            if not is_loop and any(matches(each, event.facts) for each in filters):
                pairs.setdefault((event.envelope.id, trigger.version.name), (event, trigger.version))
    return list(pairs.values())


def is_subscribed(kind: AnyKind, patterns: Sequence[str]) -> bool:
    """Return whether a kind takes the type of event that has these `EventFacts.patterns`."""
    return any(matches_types(each.types, patterns) for each in list_filters(kind))


async def enqueue_for_events(
    conn: Connection, events: Sequence[TaskEvent], locate: Locator | None = None, emitter: Chain = NEW_CHAIN
) -> None:
    """Enqueue an item per event and subscribed task. The caller's transaction must deduplicate the events.

    The items continue the chain `emitter`, with the hops of their events.
    """
    if not (pairs := await match_events(conn, events, locate)):
        return
    names = {version.name for _, version in pairs}
    workspace_ids = {event.facts.workspace_id for event, _ in pairs}
    kinds = {each: await load_kinds(conn, each, names) for each in workspace_ids}
    by_workspace = defaultdict(list)
    for event, version in pairs:
        envelope = event.envelope
        payload = {version.payload_schema["required"][0]: event.payload}
        item = build_item(
            kinds[envelope.workspace_id].get(version.name, version),
            encode_json(payload),
            label=f"event/{envelope.id}",
            provenance={"on": list(event.facts.patterns)},
            traceparent=envelope.attributes.get("traceparent"),
        )
        by_workspace[envelope.workspace_id].append((envelope, item))
    for workspace_id, own in by_workspace.items():
        hops = await find_event_hops(conn, workspace_id, [envelope for envelope, _ in own])
        items = [
            replace(emitter, hops=count).pass_to(item) for (_, item), count in zip(own, hops, strict=True)
        ]
        for batch in batched(items, MAX_ITEMS, strict=False):
            await enqueue(conn, workspace_id, batch)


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


def select_workspaces(wanted: str | None, scope: WorkerScope = None) -> Select[Any]:
    """Select all of a scope's workspaces for `*`, or else the oldest, among those with a given name or ID."""
    row = workspaces.c
    statement = select(row.id).where(row.deleted_at.is_(None)).order_by(row.created_at)
    if scope is not None:
        statement = statement.where(query.any_of(row.id, scope))
    if wanted not in (None, "*"):
        statement = statement.where((row.name == wanted) | (row.id.cast(Text) == wanted))
    return statement if wanted == "*" else statement.limit(1)
