"""Mark the attempts of prefetched work items, so that losing them does not count toward quarantine."""

from migrations.sql import execute

revision = "0990_prefetched_attempts"
down_revision = "0980_attempt_worker_key"


def upgrade() -> None:
    # Nullable, because attempts that are restored from the archive may lack the column.
    execute("ALTER TABLE work_attempts ADD COLUMN may_be_unstarted boolean")
