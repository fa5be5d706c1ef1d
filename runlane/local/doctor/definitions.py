"""Advice about the definitions that workspaces have saved or scheduled."""

from typing import Final

from api.health.model import CHECK_TIMEOUT_S, CheckLevel, CheckResult
from runlane.core.errors import Invalid
from runlane.db.connection import open_connection
from runlane.registry.definitions.service import read_definition
from runlane.registry.definitions.warnings import describe_unguarded_joins
from runlane.settings import Settings

_WITH_APPROVALS: Final = """
SELECT w.id, w.name, d.kind, d.name, d.body FROM (
  SELECT workspace_id, 'Definition' AS kind, name, body FROM workflow_definitions WHERE deleted_at IS NULL
  UNION ALL
  SELECT workspace_id, 'Schedule', name, run -> 'definition' FROM schedules WHERE deleted_at IS NULL
) d JOIN workspaces w ON w.id = d.workspace_id AND w.deleted_at IS NULL
WHERE d.body @? '$.jobs.*.run ? (@ == "approval")' ORDER BY w.name, d.name
"""


async def check_definitions(settings: Settings) -> list[CheckResult]:
    """Warn of each join that runs without the approval of one of its branches."""
    results = []
    async with open_connection(settings.database_system_url, "runlane-doctor", CHECK_TIMEOUT_S) as conn:
        for workspace_id, workspace, kind, name, body in await conn.fetch(_WITH_APPROVALS):
            try:
                warnings = list(describe_unguarded_joins(await read_definition(conn, workspace_id, body)))
            except Invalid as error:
                warnings = [f"It was not checked. {error.describe()}"]
            subject = f"{kind} {name!r} of workspace {workspace!r}"
            results += [
                CheckResult("definitions", CheckLevel.WARN, f"{subject}: {text}") for text in warnings
            ]
    return results
