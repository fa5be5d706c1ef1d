"""Index a finding's deadline as the earlier of its two dates."""

from migrations.sql import execute

revision = "earlier_deadlines"
down_revision = "evidence"

INDEXES = """
DROP INDEX vulnerabilities_by_group, vulnerabilities_due;
CREATE INDEX vulnerabilities_by_group
  ON vulnerabilities (group_key, workspace_id, risk, least(project_due_on, due_on), id, assignee_id)
  INCLUDE (severity_rank, is_exploited, due_on, project_due_on, asset_id, status);
CREATE INDEX vulnerabilities_due ON vulnerabilities (workspace_id, risk, id)
  WHERE least(project_due_on, due_on) IS NOT NULL;
"""


def upgrade() -> None:
    execute(INDEXES)
