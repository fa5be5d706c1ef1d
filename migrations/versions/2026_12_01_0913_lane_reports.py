"""Create the table of lane metrics."""

from migrations.sql import execute

revision = "0913_lane_reports"
down_revision = "0913_dead_letters"

SQL = """
CREATE TABLE lane_reports (
  lane text PRIMARY KEY,
  pending bigint,
  oldest_pending_s double precision,
  acked bigint NOT NULL DEFAULT 0,
  skipped bigint NOT NULL DEFAULT 0,
  failed bigint NOT NULL DEFAULT 0,
  dead bigint NOT NULL DEFAULT 0,
  unknown bigint NOT NULL DEFAULT 0,
  turns_refused bigint NOT NULL DEFAULT 0,
  turns_lost bigint NOT NULL DEFAULT 0,
  last_error text CHECK (length(last_error) <= 500),
  last_error_at timestamptz,
  reported_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON COLUMN lane_reports.turns_refused IS 'Polls while another instance held the lane lock.';
COMMENT ON COLUMN lane_reports.turns_lost IS 'Locks lost because the database was unreachable.';
COMMENT ON TABLE lane_reports IS 'Metrics of a lane, separate from the checkpoint row that the running lane locks.';
GRANT SELECT, INSERT, UPDATE, DELETE ON lane_reports TO runlane_system;
"""


def upgrade() -> None:
    execute(SQL)
