"""Add pivots, pending cancellations and the undos of a completed run's leftovers."""

from alembic import op

from migrations.sql import execute

revision = "pivots"
down_revision = "releases"


def upgrade() -> None:
    execute("""
ALTER TABLE run_steps
  ADD COLUMN IF NOT EXISTS is_pivot boolean NOT NULL DEFAULT false,
  ADD COLUMN IF NOT EXISTS is_partial boolean NOT NULL DEFAULT false;
ALTER TABLE job_histories
  ADD COLUMN IF NOT EXISTS earlier_runs uuid[] NOT NULL DEFAULT '{}',
  ADD COLUMN IF NOT EXISTS held_undos text[] NOT NULL DEFAULT '{}',
  ADD COLUMN IF NOT EXISTS unknown_pivots text[] NOT NULL DEFAULT '{}',
  ADD COLUMN IF NOT EXISTS cancellation text,
  ADD COLUMN IF NOT EXISTS cancel_request jsonb;
""")
    with op.get_context().autocommit_block():
        execute(
            "DROP INDEX CONCURRENTLY IF EXISTS job_histories_owing "
            "-- expand-only: only an interrupted run of this migration can have left it"
        )
        execute(
            "CREATE INDEX CONCURRENTLY job_histories_owing ON job_histories (workspace_id) "
            "WHERE cardinality(owed_undos) > 0"
        )
