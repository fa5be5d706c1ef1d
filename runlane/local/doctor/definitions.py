"""Advice about the definitions that workspaces have saved or scheduled."""

from typing import Final

from api.health.model import CHECK_TIMEOUT_S, CheckLevel, CheckResult
from runlane.core.errors import Invalid
from runlane.db.connection import open_connection, register_codecs
from runlane.registry.definitions.service import list_unplanned_children, read_definition
from runlane.registry.definitions.warnings import describe_unguarded_joins
from runlane.settings import Settings

_CANDIDATES: Final = """
SELECT w.id, w.name, d.kind, d.name, d.body FROM (
  SELECT workspace_id, 'Definition' AS kind, name, body FROM workflow_definitions WHERE deleted_at IS NULL
  UNION ALL
  SELECT workspace_id, 'Schedule', name, run -> 'definition' FROM schedules WHERE deleted_at IS NULL
) d JOIN workspaces w ON w.id = d.workspace_id AND w.deleted_at IS NULL
WHERE d.body @? '$.jobs.*.run ? (@ == "approval" || @ == "child")' ORDER BY w.name, d.name
"""


async def check_definitions(settings: Settings) -> list[CheckResult]:
    """Warn of joins that run without a branch's approval, and of sagas that are called without a plan."""
    results = []
    async with open_connection(settings.database_system_url, "runlane-doctor", CHECK_TIMEOUT_S) as conn:
        await register_codecs(conn)
        for workspace_id, workspace, kind, name, body in await conn.fetch(_CANDIDATES):
            try:
                definition = await read_definition(conn, workspace_id, body)
                warnings = list(describe_unguarded_joins(definition))
                warnings += await list_unplanned_children(conn, workspace_id, definition)
            except Invalid as error:
                warnings = [f"It was not checked. {error.describe()}"]
            subject = f"{kind} {name!r} of workspace {workspace!r}"
            results += [
                CheckResult("definitions", CheckLevel.WARN, f"{subject}: {text}") for text in warnings
            ]
    return results
