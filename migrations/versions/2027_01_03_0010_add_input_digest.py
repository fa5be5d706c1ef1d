"""Let a run that has lost its input still tell whether a start with its key has the same input."""

from migrations.sql import execute

revision = "input_digest"
down_revision = "unanswered_jobs"


def upgrade() -> None:
    execute("ALTER TABLE job_histories ADD COLUMN input_digest bytea")
