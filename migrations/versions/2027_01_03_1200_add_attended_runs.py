"""Store the reasons why a run is blocked as data, and record when its workflow attends to its task steps."""

from migrations.sql import execute

revision = "attended_runs"
down_revision = "pivots"


def upgrade() -> None:
    execute("""
ALTER TABLE job_histories
  ADD COLUMN blocked_reasons jsonb NOT NULL DEFAULT '[]',
  ADD COLUMN attended_until timestamptz;
""")
