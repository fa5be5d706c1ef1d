"""Let the end of a run see from an index whether any host gave no answer. This does not block writes."""

from alembic import op

from migrations.sql import execute

revision = "unanswered_jobs"
down_revision = "task_signatures"


def upgrade() -> None:
    with op.get_context().autocommit_block():
        execute(
            "DROP INDEX CONCURRENTLY IF EXISTS jobs_unanswered "
            "-- expand-only: only an interrupted run of this migration can have left it"
        )
        execute(
            "CREATE INDEX CONCURRENTLY jobs_unanswered ON jobs (run_id) "
            "WHERE reason IN ('unreachable', 'out_of_scope')"
        )
