"""Routes for importing scanner output files and findings that people report."""

from typing import Annotated, Final
from uuid import UUID

from fastapi import Path, Query, Request, Response

from api.dependencies import (
    AppResources,
    ReadRuns,
    WriteInventory,
    caller_with,
    get_resources,
    open_access,
    require_workspace,
)
from api.imports.schemas import ImportQuery, ImportStarted, NewFinding
from api.problems import problems
from api.routers import create_router
from runlane.core import names
from runlane.core.errors import Conflict, NotFound, TooLarge
from runlane.registry.scans import imports
from runlane.registry.scans.imports import ImportSummary
from runlane.scanning.tools.scan_index import open_finding_index, open_scan_index
from runlane.workspaces.api_keys import Permission, Principal

router = create_router("runs")

_FILE: Final = {"content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}}


@router.post(
    "/imports",
    status_code=202,
    responses=problems(NotFound, Conflict, TooLarge),
    openapi_extra={"requestBody": _FILE},
)
async def start_import(
    principal: Annotated[Principal, caller_with(Permission.INVENTORY_WRITE)],
    query: Annotated[ImportQuery, Query()],
    request: Request,
    response: Response,
) -> ImportStarted:
    """Import nmap XML, JSON from nuclei, httpx, naabu or subfinder, or findings as CSV.

    Send the file, up to 64 MiB, as the request body. Its records are added to the inventory. No scans are
    started, and existing findings and services stay open even if the file omits them. A malformed file
    changes nothing.

    Unless `create_targets` is false, the API key also needs the permission `targets:write`.
    """
    workspace_id = require_workspace(principal, Permission.INVENTORY_WRITE)
    get_resources(request).require_servers(Permission.RUNS_WRITE)  # A run merges the file.
    if query.create_targets:
        principal.require(Permission.TARGETS_WRITE)
    # Parsing takes seconds for a large file, so it precedes the transaction.
    async with (
        open_scan_index(request.state.body_path, query.format, query.date_order) as file,
        open_access(request, principal, Permission.INVENTORY_WRITE) as access,
    ):
        options = query.model_dump(exclude={"format", "date_order"})
        scan = imports.ScanImport(
            workspace_id,
            file,
            created_by=principal.name,
            actor=access.actor,
            may_lift_policies=principal.has(Permission.POLICIES_WRITE),
            **options,
        )
        started = await imports.start_import(access.conn, scan)
    response.headers["Location"] = f"{names.IMPORTS_PATH}/{started.run_id}"
    return ImportStarted.model_validate(started)


@router.post("/findings", status_code=202, responses=problems(NotFound, Conflict))
async def add_finding(
    access: WriteInventory,
    body: NewFinding,
    response: Response,
    resources: AppResources,
) -> ImportStarted:
    """Add a finding by hand, such as one from a penetration test. No scan or retest resolves it.

    It is imported like a file. When the import at `Location` has completed, `GET /v1/findings?run=` with the
    `run_id` returns the finding.
    """
    resources.require_servers(Permission.RUNS_WRITE)
    if body.create_target:
        access.principal.require(Permission.TARGETS_WRITE)
    with open_finding_index(body.cells) as file:
        scan = imports.ScanImport(
            access.workspace_id,
            file,
            f"Finding: {body.name}"[:100],
            access.principal.name,
            access.actor,
            body.network,
            create_targets=body.create_target,
            is_strict=True,
            may_lift_policies=access.principal.has(Permission.POLICIES_WRITE),
        )
        started = await imports.start_import(access.conn, scan)
    response.headers["Location"] = f"{names.IMPORTS_PATH}/{started.run_id}"
    return ImportStarted.model_validate(started)


@router.get("/imports/{import_id}", responses=problems(NotFound))
async def get_import(
    access: ReadRuns, import_id: Annotated[UUID, Path(description="The ID of the import's run.")]
) -> ImportSummary:
    """Get the status of an import, and how many of its records were added to the inventory or rejected."""
    return await imports.get_import(access.conn, access.workspace_id, import_id)
