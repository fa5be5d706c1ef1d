"""Record the snoozes of work items. Older processes see a snooze as a released lease."""

from migrations.sql import execute

revision = "snoozes"
down_revision = "attended_runs"


def upgrade() -> None:
    execute("""
ALTER TABLE work_items
  ADD COLUMN snoozes integer NOT NULL DEFAULT 0,
  ADD COLUMN snoozed_attempt integer,
  ADD COLUMN snoozed_since timestamptz;
ALTER TABLE work_attempts ADD COLUMN snoozed_until timestamptz;
ALTER TABLE work_item_details ADD COLUMN pruned_usage jsonb;
""")
