"""Record which events started a run."""

from migrations.sql import execute

revision = "run_triggers"
down_revision = "earlier_owed_undos"


def upgrade() -> None:
    execute("""
ALTER TABLE pending_triggers ADD COLUMN event_id uuid;

CREATE TABLE run_triggers (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  event_id uuid NOT NULL,
  queued_at timestamptz NOT NULL,
  PRIMARY KEY (run_id, event_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE run_triggers IS 'An event that started a run.';
CREATE INDEX run_triggers_event ON run_triggers (event_id);

CALL runlane_enable_row_security('run_triggers');
GRANT SELECT, INSERT, UPDATE, DELETE ON run_triggers TO runlane_system;
GRANT SELECT ON run_triggers TO runlane_api;
CREATE POLICY tenant_read ON run_triggers FOR SELECT TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
""")
