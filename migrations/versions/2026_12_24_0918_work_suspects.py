"""Index unfinished work items with lost attempts, which each claim checks for quarantine candidates."""

from migrations.sql import execute

revision = "0918_work_suspects"
down_revision = "0917_work_sweeps"


def upgrade() -> None:
    execute("CREATE INDEX work_items_lost ON work_items (losses) WHERE losses > 0 AND ended_at IS NULL")
