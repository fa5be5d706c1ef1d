"""Let a loop's idempotency keys follow its messages, and let a failed loop keep its key."""

from migrations.sql import execute

revision = "message_seeds"
down_revision = "stop_requests"

MESSAGE_COUNTS = """
CREATE TABLE message_counts (
  workspace_id uuid NOT NULL REFERENCES workspaces (id) ON DELETE CASCADE,
  digest uuid NOT NULL,
  accepted integer NOT NULL,
  PRIMARY KEY (workspace_id, digest)
);
COMMENT ON TABLE message_counts IS 'How often a message key was accepted as new.';

CALL runlane_enable_row_security('message_counts');
GRANT SELECT, INSERT, UPDATE, DELETE ON message_counts TO runlane_system, runlane_api;
CREATE POLICY tenant ON message_counts TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
"""

# With the chain's ID as its seed, the compensation of an unread value keeps its idempotency key.
SENT_VALUES = """
ALTER TABLE sent_values ADD COLUMN key_seed uuid, ADD COLUMN is_put_back boolean NOT NULL DEFAULT false;
UPDATE sent_values SET key_seed = chain_id;
ALTER TABLE sent_values ALTER COLUMN key_seed SET NOT NULL;
"""

# A loop that has already failed has freed its key.
RUNS = """
ALTER TABLE job_histories ADD COLUMN message_seed uuid, ADD COLUMN is_given_up boolean NOT NULL DEFAULT false;
UPDATE job_histories SET is_given_up = true WHERE chain_id IS NOT NULL AND status = 'failed';
"""


def upgrade() -> None:
    execute(MESSAGE_COUNTS)
    execute(SENT_VALUES)
    execute(RUNS)
