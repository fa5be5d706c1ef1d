"""Routes for integrations and their deliveries."""

from collections.abc import Mapping
from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Response
from pydantic import SecretStr

from api.dependencies import Access, AppResources, Paging, ReadIntegrations, WriteIntegrations
from api.etags import IfMatch, etag, version_in
from api.integrations.schemas import (
    BackfillRequest,
    Delivery,
    DeliveryDetail,
    Integration,
    IntegrationPatch,
    IntegrationWithKey,
    NewIntegration,
    ReplayedDeliveries,
    ReplayRequest,
)
from api.problems import problems
from api.schemas import PageOf, ReasonQuery, ReasonRequest, reason_of
from runlane.core.errors import Conflict, NotFound, PreconditionRequired, Stale
from runlane.integrations import replay
from runlane.integrations import service as integration_service
from runlane.integrations.model import IntegrationKind
from runlane.integrations.replay import BackfillFilter
from runlane.integrations.secrets import IntegrationRef
from runlane.integrations.transports.masking import mask_config
from runlane.integrations.transports.webhook_signing import generate_signing_key
from runlane.workspaces.api_keys import Scope

router = APIRouter(tags=["integrations"])

IntegrationId = Annotated[UUID, Path(description="id of an integration")]


@router.get("/integrations")
async def list_integrations(access: ReadIntegrations, query: Paging) -> PageOf[Integration]:
    """Lists integrations; sorts by `created_at` or `name`."""
    page = await integration_service.list_integrations(access.conn, access.workspace_id, query.page)
    found = PageOf[Integration].model_validate(page, from_attributes=True)
    return found.model_copy(update={"items": [_seen_by(access, each) for each in found.items]})


@router.post("/integrations", status_code=201, responses=problems(Conflict))
async def create_integration(
    access: WriteIntegrations, opened: AppResources, body: NewIntegration, response: Response
) -> IntegrationWithKey:
    """Connects an endpoint. The key that its deliveries are signed with is shown here and never again."""
    secrets = _plain(body.secrets)
    opened.transports[body.kind].validate(body.config, secrets)
    wanted = integration_service.NewIntegration(
        access.workspace_id,
        body.kind,
        body.name,
        body.config,
        secrets,
        body.events,
        body.min_severity,
        body.is_ordered,
        generate_signing_key() if body.kind is IntegrationKind.WEBHOOK else None,
    )
    audit = access.act(body.reason)
    made = await integration_service.create_integration(access.conn, wanted, opened.keyring, audit)
    return _shown(made, wanted.signing_key, response)


@router.get("/integrations/{integration_id}", responses=problems(NotFound))
async def get_integration(
    access: ReadIntegrations, integration_id: IntegrationId, response: Response
) -> Integration:
    """Shows one integration; to keys that may not change it, of addresses the host and a hint."""
    found = await integration_service.get_integration(access.conn, _place(access, integration_id))
    return _seen_by(access, _tagged(found, response))


@router.patch(
    "/integrations/{integration_id}",
    responses=problems(NotFound, Conflict, Stale, PreconditionRequired),
)
async def update_integration(
    access: WriteIntegrations,
    opened: AppResources,
    integration_id: IntegrationId,
    body: IntegrationPatch,
    response: Response,
    if_match: IfMatch = None,
) -> Integration:
    """Changes an integration, for what is delivered from then on. `If-Match` is its `ETag`."""
    place, secrets = _place(access, integration_id), None if body.secrets is None else _plain(body.secrets)
    found = await integration_service.get_integration(access.conn, place)
    config = body.config if body.config is not None else found["config"]
    opened.transports[IntegrationKind(str(found["kind"]))].validate(_mapping(config), secrets)
    wanted = integration_service.Edit(
        version_in(if_match),
        body.name,
        body.config,
        secrets,
        body.events,
        body.min_severity,
        body.is_ordered,
    )
    audit = access.act(None)
    return _tagged(
        await integration_service.edit(access.conn, place, wanted, opened.keyring, audit), response
    )


@router.delete("/integrations/{integration_id}", responses=problems(NotFound))
async def delete_integration(
    access: WriteIntegrations, integration_id: IntegrationId, reason: ReasonQuery = None
) -> Integration:
    """Disconnects an integration: its secrets are removed, what was still to be delivered is skipped."""
    audit = access.act(reason)
    done = await integration_service.delete_integration(access.conn, _place(access, integration_id), audit)
    return Integration.model_validate(done)


@router.post("/integrations/{integration_id}/disable", responses=problems(NotFound))
async def disable_integration(
    access: WriteIntegrations, integration_id: IntegrationId, body: ReasonRequest | None = None
) -> Integration:
    """Switches an integration off: what it would get is noted as skipped. Repeatable."""
    audit = access.act(reason_of(body))
    done = await integration_service.disable_integration(access.conn, _place(access, integration_id), audit)
    return Integration.model_validate(done)


@router.post("/integrations/{integration_id}/enable", responses=problems(NotFound))
async def enable_integration(
    access: WriteIntegrations, integration_id: IntegrationId, body: ReasonRequest | None = None
) -> Integration:
    """Switches an integration on: it gets one delivery at a time until it accepts one. Repeatable."""
    audit = access.act(reason_of(body))
    done = await integration_service.enable_integration(access.conn, _place(access, integration_id), audit)
    return Integration.model_validate(done)


@router.post("/integrations/{integration_id}/rotate", responses=problems(NotFound, Conflict))
async def rotate_signing_key(
    access: WriteIntegrations, opened: AppResources, integration_id: IntegrationId, response: Response
) -> IntegrationWithKey:
    """Gives a webhook another key to sign with; the one before signs along for 24 hours."""
    place, key, audit = _place(access, integration_id), generate_signing_key(), access.act(None)
    done = await integration_service.rotate_signing(access.conn, place, key, opened.keyring, audit)
    return _shown(done, key, response)


@router.post(
    "/integrations/{integration_id}/test",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def send_test_delivery(access: WriteIntegrations, integration_id: IntegrationId) -> Delivery:
    """Sends a test, which is no event; what became of it is shown by its delivery. One attempt."""
    sent = await replay.send_test(access.conn, _place(access, integration_id))
    return Delivery.model_validate(sent)


@router.post(
    "/integrations/{integration_id}/replay",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def replay_deliveries(
    access: WriteIntegrations, integration_id: IntegrationId, body: ReplayRequest
) -> ReplayedDeliveries:
    """Has what was made since a time delivered once more, oldest first, under the same ids."""
    chosen = replay.ReplayFilter(body.since, body.state)
    place, audit = _place(access, integration_id), access.act(body.reason)
    done = await replay.replay_since(access.conn, place, chosen, audit)
    return ReplayedDeliveries(deliveries=done.deliveries, has_more=done.has_more)


@router.post(
    "/integrations/{integration_id}/backfill",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def backfill_integration(
    access: WriteIntegrations, integration_id: IntegrationId, body: BackfillRequest
) -> ReplayedDeliveries:
    """Has events from before it was connected delivered to it, oldest first, as far as they are kept.

    An event that it has a delivery of is passed over, so a second call goes on behind the first.
    """
    past = BackfillFilter(body.since, body.until, body.events)
    place, audit = _place(access, integration_id), access.act(body.reason)
    done = await replay.backfill(access.conn, place, past, audit)
    return ReplayedDeliveries(deliveries=done.deliveries, has_more=done.has_more)


@router.get("/integrations/{integration_id}/deliveries", responses=problems(NotFound))
async def list_deliveries(
    access: ReadIntegrations, integration_id: IntegrationId, query: Paging
) -> PageOf[Delivery]:
    """Lists what was delivered to an integration, or is to be; sorts by `created_at`."""
    place = _place(access, integration_id)
    page = await replay.list_deliveries(access.conn, place, query.page)
    return PageOf[Delivery].model_validate(page, from_attributes=True)


def _place(access: Access, integration_id: UUID) -> IntegrationRef:
    return IntegrationRef(access.workspace_id, integration_id)


def _plain(secrets: Mapping[str, SecretStr]) -> dict[str, str]:
    return {name: value.get_secret_value() for name, value in secrets.items()}


def _mapping(value: object) -> Mapping[str, object]:
    return value if isinstance(value, Mapping) else {}


def _seen_by(access: Access, shown: Integration) -> Integration:
    """What of it this key may see: an address may hold a credential."""
    if access.principal.has(Scope.INTEGRATIONS_WRITE):
        return shown
    return shown.model_copy(update={"config": mask_config(shown.config)})


def _tagged(row: Mapping[str, object], response: Response) -> Integration:
    shown = Integration.model_validate(row)
    response.headers["ETag"] = etag(shown.version)
    return shown


def _shown(row: Mapping[str, object], key: str | None, response: Response) -> IntegrationWithKey:
    shown = IntegrationWithKey.model_validate({**row, "signing_key": key})
    response.headers["ETag"] = etag(shown.version)
    response.headers["Cache-Control"] = "no-store"
    return shown


DeliveryId = Annotated[UUID, Path(description="id of a delivery")]


@router.get("/deliveries/{delivery_id}", responses=problems(NotFound))
async def get_delivery(access: ReadIntegrations, delivery_id: DeliveryId) -> DeliveryDetail:
    """Shows one delivery. What the endpoint answered is for keys that may change integrations."""
    found = await replay.get_delivery(access.conn, access.workspace_id, delivery_id)
    shown = DeliveryDetail.model_validate(found)
    if access.principal.has(Scope.INTEGRATIONS_WRITE):
        return shown
    hidden = [each.model_copy(update={"excerpt": None}) for each in shown.tries]
    return shown.model_copy(update={"tries": hidden})


@router.post(
    "/deliveries/{delivery_id}/replay",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def replay_delivery(
    access: WriteIntegrations, delivery_id: DeliveryId, body: ReasonRequest | None = None
) -> Delivery:
    """Has an event delivered once more, under the same id. Repeatable while it is still to be delivered."""
    audit = access.act(reason_of(body))
    again = await replay.replay_delivery(access.conn, access.workspace_id, delivery_id, audit)
    return Delivery.model_validate(again)
