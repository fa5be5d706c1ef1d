"""Link a run to the newer one that has redone its work."""

from migrations.sql import execute

revision = "redone_runs"
down_revision = "conversions"

REDONE_BY = """
ALTER TABLE job_histories ADD COLUMN redone_by uuid;
COMMENT ON COLUMN job_histories.redone_by IS 'Its correction, or the run that retries its last failed job.';
"""


def upgrade() -> None:
    execute(REDONE_BY)
