"""Store what owners intend to expose, and whether a site opens without a login."""

from migrations.sql import execute

revision = "declarations"
down_revision = "slow_steps"

TABLES = """
CREATE TABLE declarations (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces (id) ON DELETE CASCADE,
  scope jsonb NOT NULL DEFAULT '{}',
  network_id uuid,
  ports text,
  requires_login boolean NOT NULL,
  public_paths text[] NOT NULL,
  reason text,
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
);
COMMENT ON TABLE declarations IS 'The intended exposure of the hosts of a scope.';
COMMENT ON COLUMN declarations.ports IS 'The TCP ports that may be open, or none. NULL allows any.';
CREATE INDEX declarations_workspace ON declarations (workspace_id);

CREATE TABLE port_decisions (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces (id) ON DELETE CASCADE,
  network_id uuid,
  host text NOT NULL,
  port integer NOT NULL,
  decision text NOT NULL CHECK (decision IN ('public', 'open', 'login', 'closed')),
  UNIQUE NULLS NOT DISTINCT (workspace_id, host, network_id, port),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE port_decisions IS 'What a person has said about one port of one host.';

CALL runlane_enable_row_security('declarations');
CALL runlane_enable_row_security('port_decisions');
GRANT SELECT, INSERT, UPDATE, DELETE ON declarations, port_decisions TO runlane_system, runlane_api;
CREATE POLICY tenant ON declarations TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
CREATE POLICY tenant ON port_decisions TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);

ALTER TABLE asset_services ADD COLUMN access text;
COMMENT ON COLUMN asset_services.access IS 'What the front page shows to a visitor without credentials.';
"""


def upgrade() -> None:
    execute(TABLES)
