"""Keep a run's validated input, and the exact Python value of a step's result."""

from migrations.sql import execute

revision = "snapshots"
down_revision = "file_contents"


def upgrade() -> None:
    execute("ALTER TABLE job_histories ADD COLUMN validation jsonb")
    execute("ALTER TABLE jobs ADD COLUMN snapshot text")
