"""Deletion of an asset and everything that was found on it."""

from typing import Final
from uuid import UUID

from sqlalchemy import delete, select

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.payloads.inventory import AssetDeleted
from runlane.core import names
from runlane.core.read_models import internal, read_model
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.tables import asset_services, assets, screenshots
from runlane.inventory import protection
from runlane.inventory.findings.locations import release_hosts
from runlane.inventory.targets.overlaps import list_asset_targets
from runlane.inventory.targets.service import lock_idle_target

_HINT: Final = "List hosts with `runlane host list`."


@read_model
class DeletedHost:
    """A host that has been deleted."""

    id: UUID
    target_id: UUID
    value: str
    screenshot_keys: list[str] = internal()


async def delete_asset(
    conn: Connection, workspace_id: UUID, asset_id: UUID, audit: AuditContext
) -> DeletedHost:
    """Delete an asset with its ports, services, URLs, findings, exposures and screenshots. Its jobs are kept.

    The caller deletes the objects in `screenshot_keys` after committing. If it crashes first, the
    `screenshots` sweep deletes them.

    Raises:
        NotFound: `host.not_found`.
        Conflict: `target.busy`, an unfinished run includes a target that contains the asset.
        PolicyLifted: A policy covers it by a tag or a scan result, which it would lack when found again.
    """
    key = {"workspace_id": workspace_id, "id": asset_id}
    found = await query.fetch_value(conn, select(assets.c.target_id).filter_by(**key))
    target_id = require_found(found, "host", asset_id, _HINT)
    change = protection.Change(host_ids=[asset_id], is_deletion=True)
    async with protection.guard(conn, workspace_id, change, audit):
        await locks.lock_inventory(conn, [target_id])  # Before the target's row, as in a merge.
        await release_hosts(conn, workspace_id, asset_id)
        for containing_id in await list_asset_targets(conn, workspace_id, asset_id):
            await lock_idle_target(conn, workspace_id, containing_id)
        images = select(screenshots.c.object_key).join_from(screenshots, asset_services)
        keys = await query.fetch_values(
            conn,
            images.where(screenshots.c.workspace_id == workspace_id, asset_services.c.asset_id == asset_id),
        )
        deleted = await query.fetch_value(conn, delete(assets).filter_by(**key).returning(assets.c.value))
        value = require_found(deleted, "host", asset_id, _HINT)
    event = envelope(
        EVENT_CATALOG.asset.deleted,
        AssetDeleted(asset_id=asset_id, target_id=target_id, value=value, reason=audit.clean_reason),
        workspace_id=workspace_id,
        subject=names.asset_subject(asset_id),
        actor=audit.actor,
    )
    await outbox.insert(conn, [event])
    return DeletedHost(asset_id, target_id, value, keys)
