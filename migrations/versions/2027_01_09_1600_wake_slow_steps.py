"""Let a step say that it is slow, instead of a lease on its run. Each run's new workflow sets this."""

from migrations.sql import execute

revision = "slow_steps"
down_revision = "item_lines"

STEPS = """
ALTER TABLE job_histories DROP COLUMN attended_until;
ALTER TABLE run_steps ADD COLUMN is_slow boolean NOT NULL DEFAULT false, ADD COLUMN woken_at timestamptz,
  ALTER COLUMN is_watched SET DEFAULT false;
COMMENT ON COLUMN run_steps.is_slow IS 'Its workflow sleeps until the lanes process wakes it.';
COMMENT ON COLUMN run_steps.woken_at IS 'The time of a wake-up that the workflow has yet to answer.';
COMMENT ON COLUMN run_steps.is_watched IS 'It may need more items even if none of its items changes.';
"""


def upgrade() -> None:
    execute(STEPS)
