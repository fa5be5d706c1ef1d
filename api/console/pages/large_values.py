"""The sizes, beginnings and downloads of the large values that a page leaves out."""

import re
from collections.abc import Mapping
from uuid import UUID

from starlette.responses import Response

from api.console.components import Column, Link, Mono, Table
from api.console.routing import Context, page
from api.runs import routes as rest
from runlane.db.crud import require_found
from runlane.work import large_values
from runlane.workspaces.api_keys import Permission
from runlane_sdk._values.large_values import DIGEST, find_references, format_size

BEGINNING_CHARS = 200


async def list_large_values(context: Context, run_id: UUID, stored: Mapping[str, object]) -> Table | None:
    """List the large parts of some of a run's values, which `stored` has by their names on the page."""
    if not (references := list(find_references(dict(stored)))):
        return None
    access = context.access
    digests = {digest for _, digest, _ in references}
    beginnings = await large_values.load_beginnings(
        access.conn, access.workspace_id, digests, BEGINNING_CHARS
    )

    def describe(path: str, digest: str, size: int) -> tuple[object, object]:
        if digest not in beginnings:
            return f"{path} ({format_size(size)})", "Past its retention period"
        download = Link(f"Download {path} ({format_size(size)})", f"/runs/{run_id}/values/{digest}")
        return download, Mono(beginnings[digest] + "…")

    columns = [Column("Value", lambda row: row[0], "m"), Column("Beginning", lambda row: row[1])]
    return Table([describe(*each) for each in references], columns, title="Large values", wrap=True)


@page("/runs/{run_id:uuid}/values/{digest}", Permission.RUNS_READ, "Download")
async def download_value(context: Context, run_id: UUID, digest: str) -> Response:
    require_found(re.fullmatch(DIGEST, digest), "value", digest)
    return await rest.download_large_value(context.access, run_id, digest)
