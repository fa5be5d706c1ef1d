"""Let a run carry its own exclusions and rate limit, and restrict it to its targets' own hosts."""

from migrations.sql import execute

revision = "1200_run_scope"
down_revision = "1041_deletion"


def upgrade() -> None:
    execute(
        """
        ALTER TABLE job_histories
          ADD COLUMN exclusions jsonb NOT NULL DEFAULT '[]',
          ADD COLUMN rate_per_s integer,
          ADD COLUMN is_exact boolean NOT NULL DEFAULT false
        """
    )
