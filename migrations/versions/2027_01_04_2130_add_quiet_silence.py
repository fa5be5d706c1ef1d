"""Mark the silent hosts that may be ordinary turnover, of which their run does not warn."""

from migrations.sql import execute

revision = "quiet_silence"
down_revision = "process_heartbeats"


def upgrade() -> None:
    execute("ALTER TABLE silent_targets ADD COLUMN is_quiet boolean NOT NULL DEFAULT false")
