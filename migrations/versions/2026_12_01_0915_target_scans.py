"""Track closed runs with per-target scan events to emit. Runs that are already closed emit none."""

from migrations.sql import execute

revision = "0915_target_scans"
down_revision = "0914_projects"

CURRENT = "nullif(current_setting('runlane.workspace', true), '')::uuid"

SQL = f"""
CREATE TABLE untold_scans (
  workspace_id uuid NOT NULL,
  run_id uuid PRIMARY KEY,
  after_id uuid NOT NULL DEFAULT '00000000-0000-0000-0000-000000000000',
  due_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE untold_scans IS 'A closed run whose per-target scan events have not all been emitted.';
COMMENT ON COLUMN untold_scans.after_id IS 'Last processed target.';
CREATE INDEX untold_scans_due ON untold_scans (due_at);

GRANT SELECT, INSERT, UPDATE, DELETE ON untold_scans TO runlane_system;
GRANT SELECT ON untold_scans TO runlane_api;
ALTER TABLE untold_scans ENABLE ROW LEVEL SECURITY;
ALTER TABLE untold_scans FORCE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON untold_scans FOR SELECT TO runlane_api USING (workspace_id = {CURRENT});
"""


def upgrade() -> None:
    execute(SQL)
