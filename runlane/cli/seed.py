"""The default workspace, API keys and connectors of a new installation."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.cli.client import (
    ClientProfile,
)
from runlane.core.errors import Conflict, Invalid, NotFound, Unauthenticated
from runlane.db.connection import Connection, open_transaction
from runlane.registry.definitions.connectors import NewConnector, save_connector
from runlane.registry.fleet import service as fleet_service
from runlane.scanning.tools.connectors import Manifest
from runlane.settings import Settings
from runlane.workspaces import api_keys
from runlane.workspaces import service as workspace_service

WORKSPACE: Final = "default"


@dataclass(frozen=True, slots=True)
class Seeded:
    """The result of creating a local installation's default workspace and API keys.

    `profile` has the API's URL and key. `last_join` is the last time that a scan worker registered before
    this start-up. It is used to tell the newly started worker from earlier ones.
    """

    profile: ClientProfile
    last_join: datetime | None
    """The latest worker join before this startup."""


async def seed_workspace(
    settings: Settings, known: ClientProfile | None, networks: tuple[str, ...]
) -> Seeded:
    """Create the default workspace if it is missing, allow `networks`, and replace `known`'s invalid keys."""
    known = known or ClientProfile(settings.api_url, "")
    workspace_id = await create_default_workspace(settings, networks)
    pepper = api_keys.check_pepper(settings.key_pepper.get_secret_value())
    async with open_transaction(settings.database_system_url, "runlane-seed") as conn:
        last_join = await fleet_service.get_last_join_time(conn, workspace_id)
        new = api_keys.NewKey("command line", workspace_id, [api_keys.ALL_PERMISSIONS])
        api_key = await _ensure_key(conn, known.api_key, new, pepper)
        new = api_keys.NewKey("own scan worker", workspace_id, [api_keys.Permission.WORKER_JOIN])
        enrollment_key = await _ensure_key(conn, known.enrollment_key, new, pepper)
    profile = replace(
        known,
        api_url=settings.api_url,
        api_key=api_key,
        workspace_id=str(workspace_id),
        temporal_ui_url=settings.temporal_ui_url,
        temporal_namespace=settings.temporal_namespace,
        enrollment_key=enrollment_key,
    )
    return Seeded(profile, last_join)


async def register_connectors(settings: Settings, workspace_id: UUID, manifests: Iterable[Manifest]) -> None:
    """Register or update the connectors of a local installation's own scan worker, or raise `Invalid`."""
    audit = AuditContext(reason="Installed in RUNLANE_CONNECTOR_DIR.")
    try:
        async with open_transaction(settings.database_system_url, "runlane-seed") as conn:
            for manifest in manifests:
                await save_connector(conn, NewConnector(workspace_id, manifest), audit)
    except Conflict as error:  # `runlane up` takes a conflict for a second installation.
        raise Invalid(error.detail, code=error.code) from error


async def create_default_workspace(settings: Settings, networks: tuple[str, ...]) -> UUID:
    """Create the default workspace if it is missing, allow `networks` in it, and return its ID."""
    async with open_transaction(settings.database_system_url, "runlane-seed") as conn:
        try:
            workspace_id = await workspace_service.find_workspace(conn, WORKSPACE)
        except NotFound:
            return await workspace_service.create_workspace(conn, WORKSPACE, networks)
        await workspace_service.allow_networks(conn, workspace_id, networks)
        return workspace_id


async def _ensure_key(conn: Connection, known: str, new: api_keys.NewKey, pepper: bytes) -> str:
    """Return `known` if that key still works in the workspace of `new`, or else create `new`."""
    with suppress(Unauthenticated):
        if (await api_keys.authenticate(conn, known, pepper)).workspace_id == new.workspace_id:
            return known
    return (await api_keys.create_key(conn, new, pepper)).plaintext
