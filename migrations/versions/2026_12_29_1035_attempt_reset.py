"""Count a work item's attempts from its latest manual retry."""

from migrations.sql import execute

revision = "1035_attempt_reset"
down_revision = "1031_work_claim_order"


def upgrade() -> None:
    execute("ALTER TABLE work_items ADD COLUMN earlier_attempts integer NOT NULL DEFAULT 0")
