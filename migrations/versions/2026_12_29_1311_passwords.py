"""Store members' passwords and second factors."""

from migrations.sql import execute, secure_tenant

revision = "1311_passwords"
down_revision = "1310_messages"

SQL = """
CREATE TABLE passwords (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  member_id uuid NOT NULL,
  hash text NOT NULL,
  issuers uuid[] NOT NULL DEFAULT '{}',
  max_scopes text[],
  failures integer NOT NULL DEFAULT 0,
  blocked_until timestamptz,
  key_id text,
  nonce bytea,
  ciphertext bytea,
  totp_step bigint NOT NULL DEFAULT 0,
  UNIQUE (workspace_id, member_id),
  FOREIGN KEY (workspace_id, member_id) REFERENCES members (workspace_id, id) ON DELETE CASCADE
);
ALTER TABLE sessions ADD COLUMN used_password boolean NOT NULL DEFAULT false;

GRANT SELECT, INSERT, UPDATE, DELETE ON passwords TO runlane_system;
GRANT SELECT (id, workspace_id, member_id, issuers, key_id), INSERT, UPDATE, DELETE ON passwords TO runlane_api;
"""


def upgrade() -> None:
    execute(SQL)
    execute(secure_tenant("passwords"))
