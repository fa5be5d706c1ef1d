"""Record the events of a burst whose deliveries are created in the background."""

from migrations.sql import execute, secure_tenant

revision = "1030_fan_outs"
down_revision = "1020_summary_fill_factor"

SQL = """
CREATE TABLE pending_fan_outs (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  sequences bigint[] NOT NULL,
  failures integer NOT NULL DEFAULT 0
);
COMMENT ON TABLE pending_fan_outs IS 'A chunk of a burst of events, whose deliveries have not been created yet.';
CREATE INDEX pending_fan_outs_next ON pending_fan_outs (workspace_id, failures, id);
GRANT SELECT, INSERT, UPDATE, DELETE ON pending_fan_outs TO runlane_system, runlane_api;
"""


def upgrade() -> None:
    execute(SQL)
    execute(secure_tenant("pending_fan_outs"))
