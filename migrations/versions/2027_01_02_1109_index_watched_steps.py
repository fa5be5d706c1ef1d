"""Find the task steps that have changed without reading those that wait. This does not block writes."""

from alembic import op

from migrations.sql import execute

revision = "watched_steps_indexes"
down_revision = "watched_steps"

INDEXES = {
    "run_steps_watched": "run_steps (run_id) WHERE task IS NOT NULL AND status = 'running' AND is_watched",
    "jobs_by_item": "jobs (work_item_id) WHERE completed_at IS NULL AND work_item_id IS NOT NULL",
    "work_items_unseen": """work_items (id) WHERE label LIKE 'run/%' AND sign(
2 * attempt - (lease_expires_at IS NOT NULL)::int + failures + (ended_at IS NOT NULL)::int - seen_version) = 1
""",
}


def upgrade() -> None:
    with op.get_context().autocommit_block():
        for name, definition in INDEXES.items():
            execute(
                f"DROP INDEX CONCURRENTLY IF EXISTS {name} "
                "-- expand-only: only an interrupted run of this migration can have left it"
            )
            execute(f"CREATE INDEX CONCURRENTLY {name} ON {definition}")
