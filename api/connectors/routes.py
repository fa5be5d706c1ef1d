"""Routes for connectors."""

from typing import Annotated

from fastapi import Path

from api.connectors.schemas import Connector, ConnectorChanged, Connectors, NewConnector
from api.dependencies import ReadRuns, ReadRunsOrPlatform, WritePoliciesOrPlatform
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonRequest, get_reason
from runlane.core.errors import Conflict, NotFound
from runlane.registry.definitions import connectors
from runlane.scanning.tools.connectors import Manifest, load_manifest, read_manifest
from runlane.workspaces.api_keys import Permission

router = create_router("connectors")

Slug = Annotated[str, Path(pattern=r"^[a-z0-9][a-z0-9-]{1,63}$", description="The connector's slug.")]


@router.get("/connectors")
@router.get("/platform/connectors", name="list_platform_connectors")
async def list_connectors(access: ReadRunsOrPlatform) -> Connectors:
    """List connectors, including those shared by all workspaces."""
    found = await connectors.list_connectors(access.conn, access.workspace_id)
    return Connectors.model_validate({"items": found})


@router.post("/connectors", responses=problems(Conflict))
@router.post("/platform/connectors", name="save_platform_connector", responses=problems(Conflict))
async def save_connector(access: WritePoliciesOrPlatform, body: NewConnector) -> ConnectorChanged:
    """Register a connector or replace its manifest. Idempotent.

    A workspace's connector runs only on that workspace's own scan workers. The operator of each worker host
    must also allow the image's digest, or install a command with the same manifest: registering alone runs
    nothing. A platform-wide connector is available to every workspace.
    """
    request = connectors.NewConnector(access.workspace_id, _manifest(body))
    if request.manifest.read_only and access.workspace_id:  # This lets anyone with `runs:write` run it.
        access.principal.require(Permission.RUNS_INTRUSIVE)
    row = await connectors.save_connector(access.conn, request, access.audit_context(body.reason))
    return ConnectorChanged.model_validate(row)


@router.get("/connectors/{slug}", responses=problems(NotFound))
async def get_connector(access: ReadRuns, slug: Slug) -> Connector:
    """Get a connector by its slug.

    If the workspace has its own connector with this slug, it takes precedence over a shared one.
    """
    row = await connectors.get_connector(access.conn, access.workspace_id, slug)
    return Connector.model_validate(row)


@router.post("/connectors/{slug}/disable", responses=problems(NotFound))
@router.post(
    "/platform/connectors/{slug}/disable", name="disable_platform_connector", responses=problems(NotFound)
)
async def disable_connector(
    access: WritePoliciesOrPlatform, slug: Slug, body: ReasonRequest | None = None
) -> ConnectorChanged:
    """Disable a connector. Its running jobs finish, and no new ones start."""
    audit = access.audit_context(get_reason(body))
    row = await connectors.set_connector_enabled(access.conn, access.workspace_id, slug, audit, enabled=False)
    return ConnectorChanged.model_validate(row)


@router.post("/connectors/{slug}/enable", responses=problems(NotFound))
@router.post(
    "/platform/connectors/{slug}/enable", name="enable_platform_connector", responses=problems(NotFound)
)
async def enable_connector(
    access: WritePoliciesOrPlatform, slug: Slug, body: ReasonRequest | None = None
) -> ConnectorChanged:
    """Enable a connector, so that its pending jobs can start."""
    audit = access.audit_context(get_reason(body))
    row = await connectors.set_connector_enabled(access.conn, access.workspace_id, slug, audit, enabled=True)
    return ConnectorChanged.model_validate(row)


def _manifest(body: NewConnector) -> Manifest:
    source = body.manifest
    return read_manifest(load_manifest(source) if isinstance(source, str) else source)
