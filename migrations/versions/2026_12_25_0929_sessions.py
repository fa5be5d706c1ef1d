"""Create the tables of console sessions and one-time sign-in links."""

from migrations.sql import execute, secure_tenant

revision = "0929_sessions"
down_revision = "0928_work_kinds_and_results"

SQL = """
CREATE TABLE sessions (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  member_id uuid NOT NULL,
  digest bytea NOT NULL UNIQUE,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  active_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  expires_at timestamptz NOT NULL,
  FOREIGN KEY (workspace_id, member_id) REFERENCES members (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX sessions_by_member ON sessions (workspace_id, member_id);

CREATE TABLE sign_in_links (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  member_id uuid NOT NULL,
  digest bytea NOT NULL UNIQUE,
  expires_at timestamptz NOT NULL,
  FOREIGN KEY (workspace_id, member_id) REFERENCES members (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX sign_in_links_by_member ON sign_in_links (workspace_id, member_id);

GRANT SELECT, INSERT, UPDATE, DELETE ON sessions, sign_in_links TO runlane_system, runlane_api;
"""


def upgrade() -> None:
    execute(SQL)
    execute(secure_tenant("sessions"))
    execute(secure_tenant("sign_in_links"))
