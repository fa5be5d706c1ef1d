"""Let runs wait for their turn, children for their keys, and unread values for a person.

Open runs keep their idempotency keys. A parent no longer lists the unknown pivots of its children.
"""

from alembic import op

from migrations.sql import execute

revision = "waiting_runs"
down_revision = "full_slots"

_INDEXES = {
    "job_histories_unknown": "job_histories (workspace_id) WHERE cardinality(unknown_pivots) > 0",
    "job_histories_turns": (
        "job_histories (workspace_id, concurrency_key, is_queued, id) "
        "WHERE concurrency_key IS NOT NULL AND closed_at IS NULL"
    ),
    "job_histories_queued": (
        "job_histories (workspace_id, concurrency_key, id) WHERE is_queued AND closed_at IS NULL"
    ),
    "job_histories_scheduled": "job_histories (workspace_id, scheduled_at) WHERE scheduled_at IS NOT NULL",
    "jobs_awaiting": "jobs (run_id) WHERE awaited_run_id IS NOT NULL AND completed_at IS NULL",
    "sent_values_by_run_key": "sent_values (workspace_id, run_key, key) WHERE run_key IS NOT NULL",
}


def upgrade() -> None:
    execute("""
ALTER TABLE job_histories
  ADD COLUMN IF NOT EXISTS key_seed uuid,
  ADD COLUMN IF NOT EXISTS utc_offset interval,
  ADD COLUMN IF NOT EXISTS is_reused boolean NOT NULL DEFAULT false,
  ADD COLUMN IF NOT EXISTS concurrency_key text,
  ADD COLUMN IF NOT EXISTS is_queued boolean NOT NULL DEFAULT false;
ALTER TABLE jobs
  ADD COLUMN IF NOT EXISTS awaited_run_id uuid,
  ADD COLUMN IF NOT EXISTS expires_at timestamptz;
ALTER TABLE sent_values
  ADD COLUMN IF NOT EXISTS run_key text,
  ADD COLUMN IF NOT EXISTS start_request jsonb,
  ADD COLUMN IF NOT EXISTS undo_id text,
  ADD COLUMN IF NOT EXISTS is_discarded boolean NOT NULL DEFAULT false;
ALTER TABLE schedule_firings ADD COLUMN IF NOT EXISTS is_backfill boolean NOT NULL DEFAULT false;
""")
    with op.get_context().autocommit_block():
        for name, definition in _INDEXES.items():
            execute(
                f"DROP INDEX CONCURRENTLY IF EXISTS {name} "
                "-- expand-only: only an interrupted run of this migration can have left it"
            )
            execute(f"CREATE INDEX CONCURRENTLY {name} ON {definition}")
        execute("""
UPDATE job_histories h SET unknown_pivots = ARRAY(
  SELECT step_id FROM run_steps
  WHERE run_id = h.id AND step_id = ANY (h.unknown_pivots) AND tool_id <> 'child' ORDER BY position)
WHERE cardinality(unknown_pivots) > 0
  -- expand-only: it locks only the few runs that wait for a person, and 0.3.0 decides from their steps
""")
        execute("""
UPDATE sent_values v SET run_key = h.key FROM job_histories h
WHERE h.id = v.chain_id AND h.key IS NOT NULL AND v.run_key IS NULL
  -- expand-only: the table holds only the signals of loops, and 0.3.0 ignores the column
""")
