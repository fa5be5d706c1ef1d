"""Creation, updates and deletion of integrations.

A deleted integration keeps its row, so that its delivery log stays readable. Functions that take an
`IntegrationRef` raise `integration.not_found`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from sqlalchemy import and_, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.alerts.integrations import secrets
from runlane.alerts.integrations.deliveries import schedule_senders, skip_pending_deliveries
from runlane.alerts.integrations.model import IntegrationKind, list_receivable_types
from runlane.alerts.integrations.secrets import IntegrationRef
from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, Actor, Envelope, Leaf, envelope
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.core.errors import Conflict, Invalid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, check_version, require_found
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.query import Condition
from runlane.db.tables import integrations
from runlane.inventory.event_filters import resolve_filter
from runlane_sdk.event_filter import EventFilter

QUOTA: Final = Quota("integration", integrations, 400)
"""Enough for email, a chat, a tracker and a webhook for each project."""

ORDERS: Final[Orders] = {"created_at": (integrations.c.id,), "name": (integrations.c.name, integrations.c.id)}
NOT_FOUND_HINT: Final = "List integrations with `runlane integration list`."

_IS_LIVE: Final = integrations.c.deleted_at.is_(None)


@dataclass(frozen=True, slots=True)
class NewIntegration:
    """The settings of an integration to create."""

    workspace_id: UUID
    kind: IntegrationKind
    name: str
    config: Mapping[str, object]
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    filter: EventFilter = field(default_factory=EventFilter)
    is_ordered: bool = False
    signing_key: str | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class IntegrationUpdate:
    """Changes to an integration. A field that is None is left unchanged.

    `version` must equal the integration's current version, which guards against concurrent edits.
    """

    version: int
    name: str | None = None
    config: dict[str, object] | None = None
    secrets: Mapping[str, str] | None = field(default=None, repr=False)
    filter: Mapping[str, object] = field(default_factory=dict)
    """The fields of the event filter to replace."""
    is_ordered: bool | None = None


@dataclass(frozen=True, slots=True)
class IntegrationIdentity:
    """The fields that identify an integration in events."""

    id: UUID
    workspace_id: UUID
    kind: IntegrationKind
    name: str


@dataclass(frozen=True, slots=True)
class IntegrationRow(IntegrationIdentity):
    config: dict[str, object]
    filter: EventFilter
    is_ordered: bool
    status: str
    disabled_reason: str | None
    version: int
    created_by: str | None
    created_at: datetime
    failures: int
    failing_since: datetime | None
    delivered_at: datetime | None
    is_probing: bool
    paused_until: datetime | None
    held_until: datetime | None
    polled_at: datetime | None
    poll_error: str | None


async def create_integration(
    conn: Connection, request: NewIntegration, keyring: Keyring, audit: AuditContext
) -> IntegrationRow:
    """Create an integration. The caller must have validated its configuration with `Transport.validate`.

    Raises:
        Invalid, NotFound: As for `resolve_filter`.
        Conflict: `integration.duplicate`, `integration.too_many`.
        Unavailable: No encryption key is configured (`secret.no_key`).
    """
    event_filter = await resolve_integration_filter(conn, request.workspace_id, request.kind, request.filter)
    await QUOTA.reserve(conn, request.workspace_id, _IS_LIVE)
    await QUOTA.reserve_name(conn, request.workspace_id, request.name, _IS_LIVE)
    statement = insert(integrations).values(
        workspace_id=request.workspace_id,
        kind=request.kind,
        name=request.name,
        config=dict(request.config),
        filter=event_filter.as_json(),
        is_ordered=request.is_ordered,
        created_by=audit.name,
    )
    row = await query.fetch_one(conn, statement.returning(integrations), IntegrationRow)
    ref = IntegrationRef(row.workspace_id, row.id)
    await secrets.replace_credentials(conn, ref, request.secrets, keyring)
    if request.signing_key is not None:
        await secrets.set_signing_key(conn, ref, request.signing_key, keyring)
    await outbox.insert(conn, [build_event(EVENT_CATALOG.integration.connected, row, actor=audit.actor)])
    return row


async def update_integration(
    conn: Connection, ref: IntegrationRef, changes: IntegrationUpdate, keyring: Keyring, audit: AuditContext
) -> IntegrationRow:
    """Update an integration. The changes apply to future deliveries.

    If the configuration changes, the secrets must be supplied again. Otherwise, a user could steal the stored
    secrets by pointing the integration at their own server.

    Raises:
        Stale: The integration has changed since `changes.version`.
        Invalid: `integration.secrets` if the secrets are required but missing.
        Invalid, Conflict, Unavailable: As for `create_integration`.
    """
    row = await get_integration(conn, ref, lock=True)
    check_version("integration", current=row.version, expected=changes.version)
    values = {
        name: value
        for name in ("name", "config", "is_ordered")
        if (value := getattr(changes, name)) not in (None, getattr(row, name))
    }
    if (wanted := row.filter.model_copy(update=changes.filter)) != row.filter:
        event_filter = await resolve_integration_filter(conn, ref.workspace_id, row.kind, wanted)
        values |= {"filter": event_filter.as_json()} if event_filter != row.filter else {}
    if "config" in values and changes.secrets is None and await secrets.list_credentials(conn, ref):
        detail = "Supply the integration's secrets again when you change its configuration."
        raise Invalid(detail, code="integration.secrets", fields={"secrets": detail})
    name = changes.name or row.name
    await QUOTA.reserve_name(conn, ref.workspace_id, name, _IS_LIVE, integrations.c.id != row.id)
    changed = list(values)
    if changes.secrets is not None:
        await secrets.replace_credentials(conn, ref, changes.secrets, keyring)
        changed.append("secrets")
    return await _save_settings(conn, ref, audit, changed, **values)


async def delete_integration(conn: Connection, ref: IntegrationRef, audit: AuditContext) -> IntegrationRow:
    """Delete an integration and its secrets, and skip its pending deliveries."""
    await get_integration(conn, ref, lock=True)
    row = await _save_next_version(conn, ref, deleted_at=query.clock_timestamp())
    await secrets.delete_secrets(conn, ref)
    await skip_pending_deliveries(conn, row.id, "The integration was deleted.")
    await outbox.insert(conn, [build_event(EVENT_CATALOG.integration.disconnected, row, actor=audit.actor)])
    return row


async def disable_integration(conn: Connection, ref: IntegrationRef, audit: AuditContext) -> IntegrationRow:
    """Disable an integration. Its pending and future deliveries are logged as skipped. Idempotent."""
    row = await get_integration(conn, ref, lock=True)
    if row.status != "active":
        return row
    await skip_pending_deliveries(conn, row.id)
    return await _save_settings(conn, ref, audit, ["status"], status="disabled", disabled_reason="manual")


async def enable_integration(conn: Connection, ref: IntegrationRef, audit: AuditContext) -> IntegrationRow:
    """Enable an integration and reset its failure count.

    Deliveries are sent to it one at a time until one of them succeeds.
    """
    row = await get_integration(conn, ref, lock=True)
    if row.status != "disabled":
        return row
    cleared = dict.fromkeys(("disabled_reason", "failing_since", "paused_until", "held_until"))
    row = await _save_settings(
        conn, ref, audit, ["status"], status="active", is_probing=True, failures=0, **cleared
    )
    await schedule_senders(conn, [row.id])
    return row


async def rotate_signing_key(
    conn: Connection, ref: IntegrationRef, key: str, keyring: Keyring, audit: AuditContext
) -> IntegrationRow:
    """Give a webhook integration a new signing key.

    For the next day, requests are signed with both the old and the new key.

    Raises:
        Conflict: `integration.unsigned` if it is not a webhook; `integration.too_many_keys`.
        Unavailable: No encryption key is configured (`secret.no_key`).
    """
    row = await get_integration(conn, ref, lock=True)
    if row.kind is not IntegrationKind.WEBHOOK:
        detail = f"Only webhooks have a signing key, but '{row.name}' is a {row.kind} integration."
        raise Conflict(detail, code="integration.unsigned")
    await secrets.set_signing_key(conn, ref, key, keyring)
    return await _save_settings(conn, ref, audit, ["signing"])


async def get_integration(conn: Connection, ref: IntegrationRef, *, lock: bool = False) -> IntegrationRow:
    statement = select(integrations).where(is_integration(ref), _IS_LIVE)
    if lock:
        statement = statement.with_for_update(key_share=True)
    row = await query.fetch_optional(conn, statement, IntegrationRow)
    return require_found(row, "integration", ref.integration_id, NOT_FOUND_HINT)


async def list_integrations(conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[IntegrationRow]:
    statement = select(integrations).where(integrations.c.workspace_id == workspace_id, _IS_LIVE)
    return await fetch_page(conn, statement, ORDERS, page, IntegrationRow)


async def list_all_integrations(conn: Connection, workspace_id: UUID) -> list[IntegrationRow]:
    return (await list_integrations(conn, workspace_id, PageRequest(QUOTA.maximum, sort="name"))).items


async def resolve_integration_filter(
    conn: Connection, workspace_id: UUID, kind: IntegrationKind, event_filter: EventFilter
) -> EventFilter:
    """Call `resolve_filter` with the event types that a kind of integration can receive."""
    available = list_receivable_types(kind, event_filter.types)
    return await resolve_filter(conn, workspace_id, event_filter, available, f"This {kind} integration")


def is_integration(ref: IntegrationRef) -> Condition:
    """Build the condition that selects an integration's row, even if it is deleted."""
    return and_(integrations.c.workspace_id == ref.workspace_id, integrations.c.id == ref.integration_id)


def build_event(
    leaf: Leaf[Any],
    row: IntegrationIdentity,
    ordinal: int | str = 0,
    actor: Actor | None = None,
    **fields: object,
) -> Envelope:
    """Build an event about an integration. `fields` are added to the payload."""
    payload = leaf.payload(integration_id=row.id, kind=row.kind, name=row.name, **fields)
    subject = names.integration_subject(row.id)
    return envelope(
        leaf, payload, workspace_id=row.workspace_id, subject=subject, ordinal=ordinal, actor=actor
    )


async def _save_next_version(conn: Connection, ref: IntegrationRef, **values: object) -> IntegrationRow:
    statement = (
        update(integrations).where(is_integration(ref)).values(version=integrations.c.version + 1, **values)
    )
    return await query.fetch_one(conn, statement.returning(integrations), IntegrationRow)


async def _save_settings(
    conn: Connection, ref: IntegrationRef, audit: AuditContext, changed: Sequence[str], **values: object
) -> IntegrationRow:
    """Update an integration's row and emit the event `integration.settings.updated`.

    `changed` lists the names of the changed settings for that event.
    """
    row = await _save_next_version(conn, ref, **values)
    leaf = EVENT_CATALOG.integration.settings.updated
    await outbox.insert(conn, [build_event(leaf, row, row.version, audit.actor, changes=tuple(changed))])
    return row
