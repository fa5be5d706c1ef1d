"""Let the chart and the projects' figures read all findings from an index. This does not block writes."""

from alembic import op

from migrations.sql import execute

revision = "findings_for_totals"
down_revision = "host_summaries"


def upgrade() -> None:
    with op.get_context().autocommit_block():
        execute(
            "DROP INDEX CONCURRENTLY IF EXISTS vulnerabilities_for_totals "
            "-- expand-only: only an interrupted run of this migration can have left it"
        )
        execute(
            "CREATE INDEX CONCURRENTLY vulnerabilities_for_totals ON vulnerabilities (workspace_id, id) "
            "INCLUDE (first_seen, risk, due_on, project_due_on, status, effective_severity, verdict, "
            "asset_id)"
        )
