"""Let runs wait for their keys, and store the outputs of applications' conversions."""

from migrations.sql import execute

revision = "conversions"
down_revision = "declarations"

KEY_WAITS = """
ALTER TABLE job_histories ADD COLUMN key_wait text CHECK (key_wait IN ('wait', 'replace'));
COMMENT ON COLUMN job_histories.key_wait IS 'Set until a run that was started with if_running has its key.';

DROP INDEX job_histories_key;
CREATE UNIQUE INDEX job_histories_key
  ON job_histories (workspace_id, key, (CASE WHEN key_wait IS NULL THEN workspace_id ELSE id END))
  WHERE key IS NOT NULL AND closed_at IS NULL;
"""

CONVERSIONS = """
ALTER TABLE sent_values ADD COLUMN release text;
COMMENT ON COLUMN sent_values.release IS 'The release that has accepted it, if its chain has left that.';

CREATE TABLE conversions (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces (id) ON DELETE CASCADE,
  run_id uuid NOT NULL,
  source text NOT NULL,
  original text NOT NULL,
  value jsonb NOT NULL,
  snapshot text,
  release text NOT NULL,
  is_changed boolean NOT NULL,
  is_used boolean NOT NULL DEFAULT false,
  outdated_approvals text[] NOT NULL DEFAULT '{}',
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE conversions IS 'What an application has made of a stored value that its code cannot read.';
COMMENT ON COLUMN conversions.original IS 'Names the stored value, in a way that also holds in reruns.';
COMMENT ON COLUMN conversions.outdated_approvals IS 'The approvals that have yet to be asked again for it.';
CREATE INDEX conversions_run ON conversions (run_id, original);
CREATE INDEX conversions_outdating ON conversions (run_id) WHERE cardinality(outdated_approvals) > 0;

CALL runlane_enable_row_security('conversions');
GRANT SELECT, INSERT, UPDATE, DELETE ON conversions TO runlane_system, runlane_api;
GRANT SELECT, INSERT, UPDATE (is_used), DELETE ON conversions TO runlane_worker;
CREATE POLICY tenant ON conversions TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
CREATE POLICY worker_all ON conversions TO runlane_worker
  USING (coalesce(workspace_id = ANY ((SELECT runlane_worker_workspaces())::uuid[]),
                  workspace_id IS NOT NULL));
CREATE POLICY worker_unused ON conversions AS RESTRICTIVE FOR DELETE TO runlane_worker USING (NOT is_used);
"""


def upgrade() -> None:
    execute(KEY_WAITS)
    execute(CONVERSIONS)
