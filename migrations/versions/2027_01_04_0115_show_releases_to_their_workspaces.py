"""Let the API read the workflows of a release, but only in the workspaces that its application serves.

A rerun starts its children as the run's release declares them, so the API must compare those definitions with
the saved ones.
"""

from migrations.sql import execute

revision = "release_policy"
down_revision = "firing_error_codes"


def upgrade() -> None:
    execute("""
CALL runlane_enable_row_security('releases')
  -- expand-only: the table is small, and 0.2.0 does not use it
;
CREATE POLICY tenant_read ON releases FOR SELECT TO runlane_api USING (application IN (
  SELECT declaration ->> 'application' FROM workflow_definitions
  WHERE workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid))
  -- expand-only: as above
;
GRANT SELECT (workflows) ON releases TO runlane_api;
""")
