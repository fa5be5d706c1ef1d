"""Let runs react to attempts that succeeded after they had been given up. This does not block writes."""

from alembic import op

from migrations.sql import execute

revision = "late_successes"
down_revision = "quiet_silence"


def upgrade() -> None:
    execute("""
ALTER TABLE work_attempts ADD COLUMN IF NOT EXISTS late_success_seen_at timestamptz;
ALTER TABLE jobs ADD COLUMN IF NOT EXISTS is_premature boolean NOT NULL DEFAULT false;
""")
    with op.get_context().autocommit_block():
        execute(
            "DROP INDEX CONCURRENTLY IF EXISTS work_attempts_late "
            "-- expand-only: only an interrupted run of this migration can have left it"
        )
        execute(
            "CREATE INDEX CONCURRENTLY work_attempts_late ON work_attempts (succeeded_late_at) "
            "WHERE succeeded_late_at IS NOT NULL AND late_success_seen_at IS NULL"
        )
