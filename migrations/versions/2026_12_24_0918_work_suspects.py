"""Work items that were lost and are not over: each claim asks which of them are one loss from quarantine."""

from migrations.sql import execute

revision = "0918_work_suspects"
down_revision = "0917_work_sweeps"


def upgrade() -> None:
    """Adds the index, which is empty while all is well."""
    execute("CREATE INDEX work_items_lost ON work_items (losses) WHERE losses > 0 AND ended_at IS NULL")
