"""Queue target events for the start of a run, as well as for its end."""

from migrations.sql import execute

revision = "0934_scan_start_events"
down_revision = "0933_invitations"

SQL = """
ALTER TABLE pending_scan_events
  ADD COLUMN is_start boolean NOT NULL DEFAULT false,
  DROP CONSTRAINT pending_scan_events_pkey,
  ADD PRIMARY KEY (run_id, is_start);
"""


def upgrade() -> None:
    execute(SQL)
