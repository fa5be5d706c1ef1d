"""Add bulk operations on runs, and the part of a run's input that can be searched."""

from migrations.sql import execute

revision = "run_operations"
down_revision = "run_triggers"


def upgrade() -> None:
    execute("""
ALTER TABLE job_histories ADD COLUMN redacted_input jsonb;
COMMENT ON COLUMN job_histories.redacted_input IS 'The input without its credentials, if it has any.';

CREATE TABLE run_operations (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  action text NOT NULL CHECK (action IN ('cancel', 'rerun', 'rerun_failed')),
  audit jsonb NOT NULL,
  matched integer NOT NULL DEFAULT 0,
  changed integer NOT NULL DEFAULT 0,
  skipped integer NOT NULL DEFAULT 0,
  is_aborted boolean NOT NULL DEFAULT false,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  progressed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  finished_at timestamptz,
  UNIQUE (workspace_id, id)
);
COMMENT ON TABLE run_operations IS 'A bulk action on runs, applied in chunks of one transaction each.';
CREATE INDEX run_operations_open ON run_operations (progressed_at) WHERE finished_at IS NULL;

CREATE TABLE run_operation_items (
  workspace_id uuid NOT NULL,
  operation_id uuid NOT NULL,
  run_id uuid NOT NULL,
  code text,
  detail text,
  PRIMARY KEY (operation_id, run_id),
  FOREIGN KEY (workspace_id, operation_id) REFERENCES run_operations (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE run_operation_items IS 'A run that a bulk action has yet to change, or has skipped.';
CREATE INDEX run_operation_items_pending ON run_operation_items (operation_id, run_id) WHERE code IS NULL;

CALL runlane_enable_row_security('run_operations');
CALL runlane_enable_row_security('run_operation_items');
GRANT SELECT, INSERT, UPDATE, DELETE ON run_operations, run_operation_items TO runlane_system, runlane_api;
CREATE POLICY tenant ON run_operations TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
CREATE POLICY tenant ON run_operation_items TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
""")
