"""Record who supplied the input of schedules and of waiting events."""

from migrations.sql import execute

revision = "suppliers"
down_revision = "joins_and_owed_undos"


def upgrade() -> None:
    execute("""
ALTER TABLE schedules ADD COLUMN editors jsonb NOT NULL DEFAULT '{}';

ALTER TABLE pending_triggers ADD COLUMN supplied_by text[] NOT NULL DEFAULT '{}';
""")
