"""Add the tables that keep a scan without a route from ending findings."""

from migrations.sql import execute

revision = "silent_targets"
down_revision = "parked_units"


def upgrade() -> None:
    execute("""
CREATE TABLE pending_evidence (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  location_id uuid NOT NULL,
  observed_at timestamptz NOT NULL,
  reason text NOT NULL,
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE pending_evidence IS 'An unanswered try to see a finding, until its run ends.';
CREATE INDEX pending_evidence_run ON pending_evidence (workspace_id, run_id);

CREATE TABLE silent_targets (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  target_id uuid NOT NULL,
  addresses inet[] NOT NULL,
  is_current boolean NOT NULL DEFAULT true,
  PRIMARY KEY (run_id, target_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, target_id) REFERENCES targets (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE silent_targets IS 'A target of whose known addresses none answered a run.';
CREATE INDEX silent_targets_target ON silent_targets (workspace_id, target_id, is_current);

CALL runlane_enable_row_security('pending_evidence');
CALL runlane_enable_row_security('silent_targets');
GRANT SELECT, INSERT, UPDATE, DELETE ON pending_evidence, silent_targets TO runlane_system;
GRANT SELECT ON pending_evidence, silent_targets TO runlane_api;
CREATE POLICY tenant_read ON pending_evidence FOR SELECT TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
CREATE POLICY tenant_read ON silent_targets FOR SELECT TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
""")
