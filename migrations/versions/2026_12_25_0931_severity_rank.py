"""Index findings by severity, the default order of the console."""

from migrations.sql import execute

revision = "0931_severity_rank"
down_revision = "0930_knowledge"

SQL = """
ALTER TABLE vulnerabilities ADD COLUMN severity_rank integer NOT NULL
  GENERATED ALWAYS AS (array_position('{info,low,medium,high,critical}'::text[], severity)) STORED;
CREATE INDEX vulnerabilities_by_severity ON vulnerabilities (workspace_id, severity_rank, id);
"""


def upgrade() -> None:
    execute(SQL)
