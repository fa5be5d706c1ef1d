"""Record the signature of each worker's tasks."""

from migrations.sql import execute

revision = "task_signatures"
down_revision = "findings_for_totals"


def upgrade() -> None:
    execute("ALTER TABLE work_kinds ADD COLUMN signature text NOT NULL DEFAULT ''")
