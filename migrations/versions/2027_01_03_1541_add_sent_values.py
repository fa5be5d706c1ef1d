"""Add the queue of values that are sent to a chain of runs."""

from migrations.sql import execute

revision = "sent_values"
down_revision = "children_and_chains"


def upgrade() -> None:
    execute("""
CREATE TABLE sent_values (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  chain_id uuid NOT NULL,
  step_id text NOT NULL,
  key text NOT NULL,
  value jsonb NOT NULL,
  sent_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  run_id uuid,
  UNIQUE (workspace_id, chain_id, step_id, key)
);
COMMENT ON TABLE sent_values IS 'A value that was sent to a chain of runs, and the run that has received it.';
CREATE INDEX sent_values_unread ON sent_values (chain_id, step_id, id) WHERE run_id IS NULL;
CREATE INDEX sent_values_received ON sent_values (run_id) WHERE run_id IS NOT NULL;

CALL runlane_enable_row_security('sent_values');
GRANT SELECT, INSERT, UPDATE, DELETE ON sent_values TO runlane_system, runlane_api;
CREATE POLICY tenant ON sent_values TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
""")
