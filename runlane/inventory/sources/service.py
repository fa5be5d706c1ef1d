"""Saving, listing and deleting sources, and queueing their syncs.

A source's `item_id` is its latest sync, until that has succeeded or its failure has been reported.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal
from uuid import UUID

from sqlalchemy import case, delete, func, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import EVENT_CATALOG, Leaf, envelope
from runlane.clients.egress_policy import EgressPolicy, ForbiddenEndpoint
from runlane.core import names
from runlane.core.errors import Conflict, Invalid
from runlane.core.hosts import MalformedHost, normalize_name
from runlane.core.read_models import described, internal, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, require_found
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import secrets, sources, work_dead_letters, work_items, workspaces
from runlane.inventory.merging.origins import Listing, record_listing
from runlane.inventory.sources import marks
from runlane.inventory.sources.model import FILE_KINDS, KINDS, SourceKind
from runlane.inventory.targets.networks import get_address_space
from runlane.work import kinds, payloads
from runlane.work.enqueue import enqueue
from runlane.work.model import new_item
from runlane.work.queries import error_message
from runlane.work.states import WorkStatus
from runlane.workspaces.secret_bindings import SecretUse, require_bound

QUOTA: Final = Quota("source", sources, 100)
ORDERS: Final[Orders] = {"created_at": (sources.c.id,), "name": (sources.c.name, sources.c.id)}


@dataclass(frozen=True, slots=True)
class NewSource:
    """A source's settings. `secret` names a workspace secret, and `network` is a name or an ID."""

    name: str
    kind: SourceKind
    url: str | None = None
    secret: str | None = None
    zones: Sequence[str] = ()
    regions: Sequence[str] = ()
    network: str | None = None
    create_targets: bool = False
    interval_hours: int = 6
    file: bytes | None = field(default=None, repr=False)


@read_model
class Source:
    """A system that lists the workspace's hosts. The counts and `warning` include a partial sync."""

    id: UUID
    workspace_id: UUID = internal()
    name: str
    kind: SourceKind
    url: str | None = described("Without `targets:write`, its path and query are masked.")
    secret: str | None
    zones: list[str]
    regions: list[str]
    network_id: UUID | None
    create_targets: bool
    interval_hours: int
    created_at: datetime
    item_id: UUID | None = internal()
    status: Literal["syncing", "synced", "failed"]
    error: str | None = described("Why the last finished sync failed.")
    warning: str | None
    synced_at: datetime | None = described("The end of the last complete sync.")
    hosts: int = described("The number of hosts that it listed.")
    outside: int = described("How many of these no target contained. They are not scanned.")


_IS_ITEM: Final = (work_items.c.workspace_id == sources.c.workspace_id) & (
    work_items.c.id == sources.c.item_id
)
_IS_SYNCING: Final = (
    select(1).where(_IS_ITEM, work_items.c.status.in_([WorkStatus.RUNNABLE, WorkStatus.RUNNING])).exists()
)
_FAILURE: Final = (
    select(error_message(work_dead_letters.c.error))
    .select_from(work_items.join(work_dead_letters))
    .where(_IS_ITEM)
    .limit(1)
    .scalar_subquery()
)
# Derived from the work item, so it is also right after a crash, a timeout or a cancellation.
_ERROR: Final = case(
    (sources.c.item_id.is_(None) | _IS_SYNCING, sources.c.error),
    else_=func.coalesce(_FAILURE, "The sync was cancelled."),
)
_STATUS: Final = case((_IS_SYNCING, "syncing"), (_ERROR.is_(None), "synced"), else_="failed")
SOURCES: Final = select(*query.columns(sources, Source, status=_STATUS, error=_ERROR))
_IS_DUE: Final = ~_IS_SYNCING & (
    sources.c.requested_at + func.make_interval(0, 0, 0, 0, sources.c.interval_hours) <= func.now()
)


async def save_source(
    conn: Connection, workspace_id: UUID, source: NewSource, policy: EgressPolicy, audit: AuditContext
) -> Source:
    """Create a source or replace the settings of the one with this name, and queue a sync.

    A source that has a file keeps it unless `source` has a file or a URL.

    Raises:
        Invalid: `source.invalid`, listing every invalid field.
        NotFound: `network.not_found`.
        Conflict: `source.too_many`, or `source.duplicate` if the name is taken by another kind or network.
    """
    network_id = (await get_address_space(conn, workspace_id, source.network)).network_id
    await QUOTA.reserve(conn, workspace_id, sources.c.name != source.name)
    same_name = SOURCES.where(sources.c.workspace_id == workspace_id, sources.c.name == source.name)
    current = await query.fetch_optional(conn, same_name, Source)
    if current and (current.kind, current.network_id) != (source.kind, network_id):
        detail = f"Source '{source.name}' exists with another kind or network. Choose another name."
        raise Conflict(detail, code="source.duplicate", fields={"name": detail})
    has_file = source.file is not None or (current is not None and not current.url)
    values = {
        name: getattr(source, name) for name in ("url", "secret", "create_targets", "interval_hours")
    } | await _validate(conn, workspace_id, source, policy, has_file)
    if source.secret:
        await require_bound(conn, workspace_id, [SecretUse(source.secret, f"source {source.name}")], audit)
    if source.url or source.file is not None:
        values["file"] = source.file
    statement = insert(sources).values(
        workspace_id=workspace_id, name=source.name, kind=source.kind, network_id=network_id, **values
    )
    statement = statement.on_conflict_do_update(
        index_elements=["workspace_id", "name"], set_={name: statement.excluded[name] for name in values}
    )
    source_id = await query.fetch_value(conn, statement.returning(sources.c.id))
    # This supersedes a running sync, which has read the earlier settings.
    saved = await _enqueue(conn, await get_source(conn, workspace_id, source_id))
    await _audit(conn, saved, AuditAction.SOURCE, audit)
    return saved


async def _validate(
    conn: Connection, workspace_id: UUID, source: NewSource, policy: EgressPolicy, has_file: bool
) -> dict[str, list[str]]:
    errors: dict[str, str] = {}
    spec, zones = KINDS[source.kind], set()
    for name in ("url", "secret", "zones", "regions", "network", "create_targets"):
        if name in spec.required and not getattr(source, name):
            errors[name] = f"A source of kind {source.kind} needs this."
        elif name not in ("url", *spec.required, *spec.optional) and getattr(source, name):
            errors[name] = f"A source of kind {source.kind} does not take this."
    if source.kind in FILE_KINDS and not (source.url or has_file):
        errors["url"] = "Give the file's URL, or upload the file."
    if source.kind is SourceKind.ZONE_FILE and len(source.zones) > 1:
        errors["zones"] = "Give only the zone that completes the file's relative names."
    for zone in source.zones:
        try:
            zones.add(normalize_name(zone))
        except MalformedHost as error:
            errors["zones"] = f"Zone {zone!r} is invalid. {error}"
    try:
        if source.url:
            policy.validate_url(source.url)
    except ForbiddenEndpoint as error:
        errors["url"] = str(error)
    is_named = (secrets.c.workspace_id == workspace_id, secrets.c.name == source.secret)
    if source.secret and not await query.exists(conn, secrets, *is_named):
        # The value is not quoted, because it may be the credential itself.
        errors.setdefault("secret", "No secret has this name. Create it with `runlane config secret set`.")
    if errors:
        raise Invalid(
            "The source is not valid. Correct the listed fields.", code="source.invalid", fields=errors
        )
    return {"zones": sorted(zones), "regions": sorted(set(source.regions))}


async def get_source(conn: Connection, workspace_id: UUID, source_id: UUID, *, lock: bool = False) -> Source:
    """Return a source, or raise `source.not_found`."""
    key = (sources.c.workspace_id == workspace_id, sources.c.id == source_id)
    if lock:  # A separate statement, so that the status is read after any wait for the lock.
        await query.execute(conn, select(sources.c.id).where(*key).with_for_update())
    row = await query.fetch_optional(conn, SOURCES.where(*key), Source)
    return require_found(row, "source", source_id, "List sources with `runlane target source list`.")


async def list_sources(conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[Source]:
    return await fetch_page(conn, SOURCES.where(sources.c.workspace_id == workspace_id), ORDERS, page, Source)


async def delete_source(conn: Connection, workspace_id: UUID, source_id: UUID, audit: AuditContext) -> Source:
    """Delete a source and its records, or raise `source.not_found`. Its hosts and targets are kept."""
    source = await get_source(conn, workspace_id, source_id, lock=True)
    await record_listing(conn, workspace_id, Listing(source.id, source.name, {}, True, source.network_id))
    await query.execute(conn, delete(sources).filter_by(workspace_id=workspace_id, id=source_id))
    await marks.refresh_all(conn, workspace_id)
    await _audit(conn, source, AuditAction.SOURCE_REMOVE, audit)
    return source


async def request_sync(conn: Connection, workspace_id: UUID, source_id: UUID, audit: AuditContext) -> Source:
    """Queue a sync unless one is waiting or running, or raise `source.not_found`."""
    source = await get_source(conn, workspace_id, source_id, lock=True)
    await _audit(conn, source, AuditAction.SOURCE_SYNC, audit)
    return source if source.status == "syncing" else await _enqueue(conn, source)


async def find_due(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return a page of the IDs of all workspaces' sources that are due or have a failure to report."""
    statement = select(sources.c.id).join(workspaces).where(workspaces.c.deleted_at.is_(None))
    statement = statement.where(sources.c.id > after, _IS_DUE | sources.c.item_id.is_not(None) & ~_IS_SYNCING)
    return await query.fetch_values(conn, statement.order_by(sources.c.id).limit(limit))


async def advance(conn: Connection, source_ids: Sequence[UUID]) -> list[UUID]:
    """Report the failed syncs of these sources, and queue those that are due. Return the sources' IDs."""
    chosen = select(sources.c.id).where(query.any_of(sources.c.id, source_ids))
    locked = await query.fetch_values(conn, chosen.with_for_update(skip_locked=True))
    due = await query.fetch_values(conn, chosen.where(_IS_DUE))
    for source in await query.fetch_all(conn, SOURCES.where(query.any_of(sources.c.id, locked)), Source):
        await (_enqueue if source.id in due else _report_failure)(conn, source)
    return locked


async def end_sync(conn: Connection, source: Source, leaf: Leaf[Any], **values: object) -> None:
    """Store the outcome of a locked source's sync, and emit the event `leaf`."""
    await _update(conn, source, item_id=None, **values)
    payload = leaf.payload(
        integration_id=source.id,
        kind=source.kind,
        name=source.name,
        delivery_id=source.item_id,
        cause=kinds.SYNC_SOURCE.name,
        **({"error": values["error"]} if values["error"] else {}),
    )
    subject = names.source_subject(source.id)
    event = envelope(
        leaf, payload, workspace_id=source.workspace_id, subject=subject, ordinal=str(source.item_id)
    )
    await outbox.insert(conn, [event])


async def _report_failure(conn: Connection, source: Source) -> None:
    if source.item_id and source.status == "failed":
        await end_sync(conn, source, EVENT_CATALOG.integration.sync.failed, error=source.error)


async def _enqueue(conn: Connection, source: Source) -> Source:
    await _report_failure(conn, source)
    item = new_item(kinds.SYNC_SOURCE, payloads.SourceSync(source=source.name))
    (queued,) = await enqueue(conn, source.workspace_id, [item])
    await _update(conn, source, item_id=queued.id, requested_at=query.clock_timestamp())
    return await get_source(conn, source.workspace_id, source.id)


async def _update(conn: Connection, source: Source, **values: object) -> None:
    await query.execute(
        conn, update(sources).filter_by(workspace_id=source.workspace_id, id=source.id).values(values)
    )


async def _audit(conn: Connection, source: Source, action: AuditAction, audit: AuditContext) -> None:
    subject = names.source_subject(source.id)
    await record_audit(
        conn, audit, AuditEntry(action, source.workspace_id, subject, ordinal=None, value=source.name)
    )
