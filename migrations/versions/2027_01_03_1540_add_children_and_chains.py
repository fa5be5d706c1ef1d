"""Link runs as children and as chains, and let runs call steps off."""

from alembic import op

from migrations.sql import execute

revision = "children_and_chains"
down_revision = "filled_search_texts"

_INDEXES = {
    "job_histories_children": ("", "(parent_id, parent_job_id, id) WHERE parent_id IS NOT NULL"),
    "job_histories_open_child": (
        "UNIQUE",
        "(parent_id, parent_job_id) WHERE parent_id IS NOT NULL AND closed_at IS NULL",
    ),
    "job_histories_chain": ("", "(chain_id, id) WHERE chain_id IS NOT NULL"),
    "job_histories_open_chain": ("UNIQUE", "(chain_id) WHERE chain_id IS NOT NULL AND closed_at IS NULL"),
}


def upgrade() -> None:
    execute("""
ALTER TABLE job_histories
  ADD COLUMN IF NOT EXISTS parent_id uuid,
  ADD COLUMN IF NOT EXISTS parent_job_id uuid,
  ADD COLUMN IF NOT EXISTS depth smallint NOT NULL DEFAULT 0,
  ADD COLUMN IF NOT EXISTS expires_at timestamptz,
  ADD COLUMN IF NOT EXISTS chain_id uuid,
  ADD COLUMN IF NOT EXISTS previous_id uuid,
  ADD COLUMN IF NOT EXISTS next_id uuid,
  ADD COLUMN IF NOT EXISTS iteration bigint NOT NULL DEFAULT 1,
  ADD COLUMN IF NOT EXISTS burst_length integer NOT NULL DEFAULT 1,
  ADD COLUMN IF NOT EXISTS chain_cancel_request jsonb;
ALTER TABLE job_histories
  DROP CONSTRAINT job_histories_trigger_check,
  ADD CONSTRAINT job_histories_trigger_check
    CHECK (trigger IN ('request', 'schedule', 'event', 'rerun', 'sweep', 'parent', 'repeat')) NOT VALID
  -- expand-only: it accepts every row that the old constraint did, and reads none
;
ALTER TABLE run_steps ADD COLUMN IF NOT EXISTS unless text;
ALTER TABLE jobs ADD COLUMN IF NOT EXISTS child_id uuid;
ALTER TABLE pauses ADD COLUMN IF NOT EXISTS inherited_from uuid;
ALTER TABLE workspaces ADD COLUMN IF NOT EXISTS max_open_workflows integer NOT NULL DEFAULT 10000;
""")
    with op.get_context().autocommit_block():
        execute("ALTER TABLE job_histories VALIDATE CONSTRAINT job_histories_trigger_check")
        for name, (kind, columns) in _INDEXES.items():
            execute(
                f"DROP INDEX CONCURRENTLY IF EXISTS {name} "
                "-- expand-only: only an interrupted run of this migration can have left it"
            )
            execute(
                f"CREATE {kind} INDEX CONCURRENTLY {name} ON job_histories {columns} "
                "-- expand-only: it covers no row that the previous version writes"
            )
        # Lists select `next_id IS NULL`. Without statistics, the planner expects that of one run in 200.
        execute("ANALYZE job_histories (next_id, parent_id, chain_id)")
