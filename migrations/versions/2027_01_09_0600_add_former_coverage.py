"""Remember what a policy covered in a target that was deleted."""

from migrations.sql import execute

revision = "former_coverage"
down_revision = "restores"

TABLE = """
CREATE TABLE former_coverage (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces (id) ON DELETE CASCADE,
  policy_id uuid NOT NULL,
  network_id uuid,
  value text NOT NULL,
  path text COLLATE "C",
  UNIQUE NULLS NOT DISTINCT (workspace_id, policy_id, network_id, value),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE former_coverage IS
  'A host, *.DOMAIN or range that left a policy while no target contained it.';
COMMENT ON COLUMN former_coverage.path IS 'NULL for a range, which may be wider than a path can express.';
CREATE INDEX former_coverage_path ON former_coverage (workspace_id, path);

CALL runlane_enable_row_security('former_coverage');
GRANT SELECT, INSERT, UPDATE, DELETE ON former_coverage TO runlane_system, runlane_api;
CREATE POLICY tenant ON former_coverage TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
"""


def upgrade() -> None:
    execute(TABLE)
