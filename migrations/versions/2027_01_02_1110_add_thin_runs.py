"""Let retention reduce an old run to a thin row."""

from alembic import op

from migrations.sql import execute

revision = "thin_runs"
down_revision = "watched_steps_indexes"

INDEXES = {
    "job_histories_to_thin": "(id) WHERE jobs_pruned_at IS NOT NULL AND thinned_at IS NULL",
    "job_histories_reruns": "(rerun_of) WHERE rerun_of IS NOT NULL",
}


def upgrade() -> None:
    execute("""
ALTER TABLE job_histories ADD COLUMN IF NOT EXISTS thinned_at timestamptz,
  ADD COLUMN IF NOT EXISTS target_ids uuid[];
COMMENT ON COLUMN job_histories.target_ids IS 'The targets that a thin run no longer has in run_targets.';
""")
    with op.get_context().autocommit_block():
        for name, definition in INDEXES.items():
            execute(
                f"DROP INDEX CONCURRENTLY IF EXISTS {name} "
                "-- expand-only: only an interrupted run of this migration can have left it"
            )
            execute(f"CREATE INDEX CONCURRENTLY {name} ON job_histories {definition}")
