"""Find ended runs by their keys too, and validate the steps' conditions. Neither blocks writes."""

from alembic import op

from migrations.sql import execute

revision = "runs_by_key"
down_revision = "python_workflows"


def upgrade() -> None:
    with op.get_context().autocommit_block():
        execute(
            "DROP INDEX CONCURRENTLY IF EXISTS job_histories_by_key "
            "-- expand-only: only an interrupted run of this migration can have left it"
        )
        execute(
            "CREATE INDEX CONCURRENTLY job_histories_by_key "
            "ON job_histories (workspace_id, key, created_at DESC, id DESC) WHERE key IS NOT NULL"
        )
        execute("ALTER TABLE run_steps VALIDATE CONSTRAINT run_steps_condition_check")
