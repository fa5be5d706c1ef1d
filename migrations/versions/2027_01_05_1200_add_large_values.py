"""Store large inputs, results and signals once, outside the rows of their runs."""

from migrations.sql import execute

revision = "large_values"
down_revision = "waiting_runs"

_IS_OWN = (
    "coalesce(workspace_id = ANY ((SELECT runlane_worker_workspaces())::uuid[]), workspace_id IS NOT NULL)"
)


def upgrade() -> None:
    # The digest is checked here, because a worker could otherwise store another text under it in advance.
    execute("""
CREATE TABLE large_values (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  digest text NOT NULL,
  text text NOT NULL,
  PRIMARY KEY (workspace_id, digest),
  CONSTRAINT large_values_size CHECK (octet_length(text) <= 33554432),
  CONSTRAINT large_values_digest CHECK (digest = encode(sha256(convert_to(text, 'UTF8')), 'hex'))
);
COMMENT ON TABLE large_values IS 'A large part of an input, a result or a signal, as JSON text.';

CREATE TABLE large_value_holders (
  holder_id uuid NOT NULL,
  workspace_id uuid NOT NULL,
  digest text NOT NULL,
  PRIMARY KEY (workspace_id, digest, holder_id),
  FOREIGN KEY (workspace_id, digest) REFERENCES large_values ON DELETE CASCADE
);
COMMENT ON TABLE large_value_holders IS 'A run or a queued signal that needs a large value.';
CREATE INDEX large_value_holders_by_holder ON large_value_holders (holder_id);
""")
    for table in ("large_values", "large_value_holders"):
        execute(f"""
CALL runlane_enable_row_security('{table}');
GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO runlane_system, runlane_api;
CREATE POLICY tenant ON {table} TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
GRANT SELECT, INSERT ON {table} TO runlane_worker;
CREATE POLICY worker_all ON {table} TO runlane_worker USING ({_IS_OWN});
""")
