"""Let an attempt end as `skipped` when the worker finds that its host is out of scope."""

from migrations.sql import execute

revision = "0922_skipped_attempts"
down_revision = "0921_standard_names"

SQL = """
ALTER TABLE job_attempts
  DROP CONSTRAINT job_attempts_staged_outcome_check,
  DROP CONSTRAINT job_attempts_outcome_check,
  ADD CONSTRAINT job_attempts_staged_outcome_check
    CHECK (staged_outcome IN ('completed', 'tool_failed', 'timed_out', 'fatal', 'skipped', 'rejected')),
  ADD CONSTRAINT job_attempts_outcome_check
    CHECK (outcome IN ('completed', 'tool_failed', 'timed_out', 'fatal', 'skipped', 'merge_failed', 'lost',
                       'released', 'rejected', 'cancelled', 'stale'));
"""


def upgrade() -> None:
    """Add the value to both outcome constraints."""
    execute(SQL)
