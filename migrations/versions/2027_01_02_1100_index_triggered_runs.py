"""Find the latest runs that each definition's triggers started. This does not block writes."""

from alembic import op

from migrations.sql import execute

revision = "triggered_runs"
down_revision = "run_operations"


def upgrade() -> None:
    with op.get_context().autocommit_block():
        execute(
            "DROP INDEX CONCURRENTLY IF EXISTS job_histories_triggered "
            "-- expand-only: only an interrupted run of this migration can have left it"
        )
        execute(
            "CREATE INDEX CONCURRENTLY job_histories_triggered ON job_histories (definition_id, closed_at) "
            "WHERE trigger = 'event' AND closed_at IS NOT NULL"
        )
