"""Let the lanes process find the running `retest` steps from an index. This does not block writes."""

from alembic import op

from migrations.sql import execute

revision = "retest_steps"
down_revision = "sent_values"


def upgrade() -> None:
    with op.get_context().autocommit_block():
        execute(
            "DROP INDEX CONCURRENTLY IF EXISTS run_steps_retests "
            "-- expand-only: only an interrupted run of this migration can have left it"
        )
        execute(
            "CREATE INDEX CONCURRENTLY run_steps_retests ON run_steps (run_id) "
            "WHERE tool_id = 'retest' AND status = 'running'"
        )
