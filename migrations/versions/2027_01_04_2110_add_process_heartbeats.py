"""Record which server processes are running, and which attempts succeeded after they had been given up."""

from migrations.sql import execute

revision = "process_heartbeats"
down_revision = "release_tasks"


def upgrade() -> None:
    execute("""
CREATE TABLE process_heartbeats (
  id uuid PRIMARY KEY,
  host text NOT NULL,
  role text NOT NULL,
  started_at timestamptz NOT NULL DEFAULT statement_timestamp(),
  steady_since timestamptz NOT NULL DEFAULT statement_timestamp(),
  seen_at timestamptz NOT NULL DEFAULT statement_timestamp()
);
COMMENT ON TABLE process_heartbeats IS 'A server process or queue worker that has not been told to stop.';
GRANT SELECT, INSERT, UPDATE, DELETE ON process_heartbeats TO runlane_system;

ALTER TABLE work_attempts ADD COLUMN succeeded_late_at timestamptz;
""")
