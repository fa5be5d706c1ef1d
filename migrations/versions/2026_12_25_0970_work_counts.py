"""Index the ended work items by lane, kind and status, so that counting them does not read the table."""

from migrations.sql import execute

revision = "0970_work_counts"
down_revision = "0961_attempt_fill_factor"


def upgrade() -> None:
    execute(
        "CREATE INDEX work_items_ended ON work_items (workspace_id, lane, kind, status) "
        "WHERE ended_at IS NOT NULL"
    )
