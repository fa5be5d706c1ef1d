"""A report's findings as CSV, which is streamed and therefore has no size limit."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import batched
from typing import Final
from uuid import UUID

from runlane.core.csv_cells import csv_cell, encode_rows
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.project_limits import read_as_team
from runlane.db.tables import vulnerabilities
from runlane.inventory.findings.lifecycle import OPEN_STATUSES
from runlane.inventory.lists.queries import Finding, InventoryFilter, resolve_filter, select_findings
from runlane.registry.inspection.queries import get_run_summary
from runlane.reports import model

BATCH_SIZE: Final = 1_000
_COLUMNS: Final = tuple(
    dict.fromkeys(("severity", "name", "check_id", "status", "location", *model.FINDING_FIELDS))
)


async def stream_findings(
    conn: Connection,
    workspace_id: UUID,
    filters: InventoryFilter,
    open_transaction: Callable[[], AbstractAsyncContextManager[Connection]],
) -> AsyncIterator[bytes]:
    """Select the findings of `build_report` now, and return the parts of their file, the riskiest first.

    Each part is read in a transaction of its own, so that a slow download holds no connection.
    `open_transaction` must therefore apply the same limits as `conn` has.

    Raises:
        NotFound: As for `build_report`, before the first part.
    """
    filters = await resolve_filter(conn, workspace_id, filters)
    await model.describe_filters(conn, workspace_id, filters)
    if filters.run_id:
        await get_run_summary(conn, workspace_id, filters.run_id)
    v = vulnerabilities.c
    matches = select_findings(workspace_id, model.with_default_status(filters), v.id)
    async with read_as_team(conn, model.get_team(filters)):
        ids = await query.fetch_values(conn, matches.order_by(v.risk.desc(), v.check_id, v.id))

    async def read_parts() -> AsyncIterator[bytes]:
        yield encode_rows([_COLUMNS])
        for batch in batched(ids, BATCH_SIZE, strict=False):
            async with open_transaction() as own:
                findings = await _read_batch(own, workspace_id, filters, batch)
            yield await run_in_thread(workspace_id, partial(_encode, findings))

    return read_parts()


async def _read_batch(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, ids: Sequence[UUID]
) -> list[Finding]:
    statement = select_findings(workspace_id, InventoryFilter(), all_hosts=True)
    async with read_as_team(conn, model.get_team(filters)):
        findings = await query.fetch_all(
            conn, statement.where(query.any_of(vulnerabilities.c.id, ids)), Finding
        )
        findings = await model.as_observed(conn, workspace_id, filters.run_id, findings)
    findings = await model.present_findings(conn, workspace_id, filters, findings)
    return sorted(findings, key=lambda each: each.status not in OPEN_STATUSES)


def _encode(findings: Sequence[Finding]) -> bytes:
    return encode_rows([csv_cell(getattr(each, column)) for column in _COLUMNS] for each in findings)
