"""Routes for integrations and their deliveries."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any
from uuid import UUID

from fastapi import Path, Response
from pydantic import SecretStr

from api.dependencies import Access, AppResources, Paging, ReadIntegrations, WriteIntegrations
from api.etags import IfMatch, parse_if_match, with_etag
from api.integrations.schemas import (
    BackfillRequest,
    Integration,
    IntegrationPatch,
    IntegrationWithKey,
    NewIntegration,
    ReplayRequest,
)
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonQuery, ReasonRequest, get_reason
from runlane.alerts.integrations import replay, service
from runlane.alerts.integrations.model import IntegrationKind, list_presets
from runlane.alerts.integrations.replay import Delivery, DeliveryDetail, ReplayedDeliveries
from runlane.alerts.integrations.secrets import IntegrationRef
from runlane.alerts.integrations.transports.masking import mask_config
from runlane.alerts.integrations.transports.webhook_signing import generate_signing_key
from runlane.bridge.events.filters import list_types
from runlane.core.errors import Conflict, Invalid, NotFound, PreconditionRequired, Stale
from runlane.db.pagination import Page
from runlane.inventory import scopes
from runlane.workspaces.api_keys import Permission
from runlane_sdk.event_filter import EventFilter

router = create_router("integrations")

IntegrationId = Annotated[UUID, Path(description="The integration's ID.")]
DeliveryId = Annotated[UUID, Path(description="The delivery's ID.")]


@router.get("/integrations")
async def list_integrations(access: ReadIntegrations, query: Paging) -> Page[Integration]:
    """List integrations, sorted by `created_at` or `name`."""
    page = await service.list_integrations(access.conn, access.workspace_id, query.page)
    return Page([await _mask_for_readers(access, row) for row in page.items], page.next)


@router.post("/integrations", status_code=201, responses=problems(NotFound, Conflict))
async def create_integration(
    access: WriteIntegrations, resources: AppResources, body: NewIntegration, response: Response
) -> IntegrationWithKey:
    """Create an integration. A webhook's signing key is returned only in this response."""
    secrets = _unwrap(body.secrets)
    resources.transports[body.kind].validate(body.config, secrets)
    key = generate_signing_key() if body.kind is IntegrationKind.WEBHOOK else None
    event_filter = EventFilter(**_apply_preset(body.kind, body, body.scope))
    request = service.NewIntegration(
        access.workspace_id, body.kind, body.name, body.config, secrets, event_filter, body.is_ordered, key
    )
    row = await service.create_integration(
        access.conn, request, resources.keyring, access.audit_context(body.reason)
    )
    return await _with_signing_key(access, response, row, key)


@router.get("/integrations/{integration_id}", responses=problems(NotFound))
async def get_integration(
    access: ReadIntegrations, integration_id: IntegrationId, response: Response
) -> Integration:
    """Get an integration.

    URL paths may contain credentials, so they are masked unless the API key has the permission
    `integrations:write`.
    """
    row = await service.get_integration(access.conn, _ref(access, integration_id))
    return with_etag(response, await _mask_for_readers(access, row))


@router.patch(
    "/integrations/{integration_id}", responses=problems(NotFound, Conflict, Stale, PreconditionRequired)
)
async def update_integration(
    access: WriteIntegrations,
    resources: AppResources,
    integration_id: IntegrationId,
    body: IntegrationPatch,
    response: Response,
    if_match: IfMatch = None,
) -> Integration:
    """Update an integration. The changes apply to future messages. Send its `ETag` in `If-Match`."""
    ref = _ref(access, integration_id)
    secrets = None if body.secrets is None else _unwrap(body.secrets)
    row = await service.get_integration(access.conn, ref)
    resources.transports[row.kind].validate(row.config if body.config is None else body.config, secrets)
    event_filter = _apply_preset(row.kind, body, row.filter.scope)
    changes = service.IntegrationUpdate(
        parse_if_match(if_match), body.name, body.config, secrets, event_filter, body.is_ordered
    )
    row = await service.update_integration(
        access.conn, ref, changes, resources.keyring, access.audit_context(None)
    )
    return with_etag(response, await Integration.of(access, row))


@router.delete("/integrations/{integration_id}", responses=problems(NotFound))
async def delete_integration(
    access: WriteIntegrations, integration_id: IntegrationId, reason: ReasonQuery = None
) -> Integration:
    """Delete an integration and its secrets. Messages that are still waiting for it are not sent."""
    row = await service.delete_integration(
        access.conn, _ref(access, integration_id), access.audit_context(reason)
    )
    return await Integration.of(access, row)


@router.post("/integrations/{integration_id}/disable", responses=problems(NotFound))
async def disable_integration(
    access: WriteIntegrations, integration_id: IntegrationId, body: ReasonRequest | None = None
) -> Integration:
    """Disable an integration. Idempotent.

    While it is disabled, its messages are not sent and are recorded as skipped.
    """
    ref, audit = _ref(access, integration_id), access.audit_context(get_reason(body))
    return await Integration.of(access, await service.disable_integration(access.conn, ref, audit))


@router.post("/integrations/{integration_id}/enable", responses=problems(NotFound))
async def enable_integration(
    access: WriteIntegrations, integration_id: IntegrationId, body: ReasonRequest | None = None
) -> Integration:
    """Enable an integration. Idempotent.

    The receiver may still be failing, so messages are at first sent one at a time. Normal delivery resumes
    after the first success.
    """
    ref, audit = _ref(access, integration_id), access.audit_context(get_reason(body))
    return await Integration.of(access, await service.enable_integration(access.conn, ref, audit))


@router.post("/integrations/{integration_id}/rotate", responses=problems(NotFound, Conflict))
async def rotate_signing_key(
    access: WriteIntegrations, resources: AppResources, integration_id: IntegrationId, response: Response
) -> IntegrationWithKey:
    """Replace a webhook's signing key. For 24 hours, requests are signed with both the old and new keys."""
    ref, key = _ref(access, integration_id), generate_signing_key()
    row = await service.rotate_signing_key(
        access.conn, ref, key, resources.keyring, access.audit_context(None)
    )
    return await _with_signing_key(access, response, row, key)


@router.post("/integrations/{integration_id}/test", status_code=202, responses=problems(NotFound, Conflict))
async def send_test_delivery(access: WriteIntegrations, integration_id: IntegrationId) -> Delivery:
    """Queue a test message for an integration. The message is not retried if sending fails.

    The response contains the message's ID. Poll the delivery with that ID to learn the outcome.
    """
    return await replay.enqueue_test_delivery(access.conn, _ref(access, integration_id))


@router.post("/integrations/{integration_id}/replay", status_code=202, responses=problems(NotFound, Conflict))
async def replay_deliveries(
    access: WriteIntegrations, integration_id: IntegrationId, body: ReplayRequest
) -> ReplayedDeliveries:
    """Resend an integration's past messages, starting from the time `since`.

    The messages are sent oldest first and keep their event IDs.
    """
    ref, audit = _ref(access, integration_id), access.audit_context(body.reason)
    return await replay.replay_deliveries(access.conn, ref, body.since, body.state, audit)


@router.post(
    "/integrations/{integration_id}/backfill", status_code=202, responses=problems(NotFound, Conflict)
)
async def backfill_integration(
    access: WriteIntegrations, integration_id: IntegrationId, body: BackfillRequest
) -> ReplayedDeliveries:
    """Send an integration the events that occurred before it was created, oldest first.

    One request queues a limited number of events. Repeat the request to queue the next ones.
    """
    filters = replay.BackfillFilter(body.since, body.until, body.filter)
    ref, audit = _ref(access, integration_id), access.audit_context(body.reason)
    return await replay.backfill(access.conn, ref, filters, audit)


@router.get("/integrations/{integration_id}/deliveries", responses=problems(NotFound))
async def list_deliveries(
    access: ReadIntegrations, integration_id: IntegrationId, query: Paging
) -> Page[Delivery]:
    """List the past and pending deliveries to an integration, sorted by `created_at`."""
    return await replay.list_deliveries(access.conn, _ref(access, integration_id), query.page)


@router.get("/deliveries/{delivery_id}", responses=problems(NotFound))
async def get_delivery(access: ReadIntegrations, delivery_id: DeliveryId) -> DeliveryDetail:
    """Get a delivery and the attempts to send it.

    Excerpts of the receiver's responses are included only with the permission `integrations:write`.
    """
    delivery = await replay.get_delivery(access.conn, access.workspace_id, delivery_id)
    if access.principal.has(Permission.INTEGRATIONS_WRITE):
        return delivery
    return replace(
        delivery, attempt_history=[replace(each, excerpt=None) for each in delivery.attempt_history]
    )


@router.post("/deliveries/{delivery_id}/replay", status_code=202, responses=problems(NotFound, Conflict))
async def replay_delivery(
    access: WriteIntegrations, delivery_id: DeliveryId, body: ReasonRequest | None = None
) -> Delivery:
    """Send a past message to its integration again, with the same event ID.

    If a resend of this message is already waiting, no second one is queued.
    """
    audit = access.audit_context(get_reason(body))
    return await replay.replay_delivery(access.conn, access.workspace_id, delivery_id, audit)


def _ref(access: Access, integration_id: UUID) -> IntegrationRef:
    return IntegrationRef(access.workspace_id, integration_id)


def _unwrap(secrets: Mapping[str, SecretStr]) -> dict[str, str]:
    return {name: value.get_secret_value() for name, value in secrets.items()}


async def _mask_for_readers(access: Access, row: service.IntegrationRow) -> Integration:
    """Mask an integration's URLs unless the caller has the permission `integrations:write`.

    The path or query string of a URL may contain a credential.
    """
    if not access.principal.has(Permission.INTEGRATIONS_WRITE):
        row = replace(row, config=mask_config(row.config))
    return await Integration.of(access, row)


async def _with_signing_key(
    access: Access, response: Response, row: service.IntegrationRow, key: str | None
) -> IntegrationWithKey:
    return with_etag(response, await IntegrationWithKey.of(access, row, signing_key=key))


def _apply_preset(
    kind: IntegrationKind, body: NewIntegration | IntegrationPatch, scope: scopes.Scope
) -> dict[str, Any]:
    """Return the fields of the event filter that a request or its preset sets. `scope` is the current one."""
    given = {name: value for name, value in body.filter if name in body.model_fields_set}
    if body.preset is None:
        return given
    if body.preset not in (presets := list_presets(kind)):
        detail = f"A {kind} integration cannot use the preset '{body.preset}'. Use {', '.join(presets)}."
        raise Invalid(detail, code="integration.preset", fields={"preset": detail})
    preset = presets[body.preset]
    values = {"min_severity": preset.min_severity} | given
    # The request's own conditions may rule out some of the preset's types. That is no error unless it is all.
    conditions: dict[str, Any] = {"scope": scope} | values
    conditions.pop("types", None)
    types = tuple(each for each in preset.types if list_types(EventFilter(**conditions, types=(each,))))
    return values | {"types": body.filter.types or types or preset.types}
