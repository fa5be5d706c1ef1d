"""Add joins, unknown outcomes, owed undos, and what an approver must know about a run."""

from migrations.sql import execute

revision = "joins_and_owed_undos"
down_revision = "initial"


def upgrade() -> None:
    execute("""
ALTER TABLE job_histories
  ADD COLUMN owed_undos text[] NOT NULL DEFAULT '{}',
  ADD COLUMN supplied_by text[] NOT NULL DEFAULT '{}',
  ADD COLUMN overrides jsonb NOT NULL DEFAULT '{}';

ALTER TABLE run_steps
  ADD COLUMN fail_fast boolean NOT NULL DEFAULT false,
  ADD COLUMN handles_unknown boolean NOT NULL DEFAULT false,
  ADD COLUMN is_forced boolean NOT NULL DEFAULT false,
  ADD COLUMN key_seed uuid,
  ADD COLUMN settlement text;

ALTER TABLE run_steps
  DROP CONSTRAINT run_steps_condition_check,
  ADD CONSTRAINT run_steps_condition_check
    CHECK (condition IN ('success', 'any', 'failure', 'always', 'undo')) NOT VALID
  -- expand-only: it accepts every row that the old constraint did, and reads none
;

ALTER TABLE jobs
  ADD COLUMN is_outcome_unknown boolean NOT NULL DEFAULT false,
  ADD COLUMN copied_from uuid;

ALTER TABLE work_items ADD COLUMN attempts_without_effect integer NOT NULL DEFAULT 0;
""")
