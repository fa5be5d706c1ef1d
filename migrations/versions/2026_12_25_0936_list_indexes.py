"""Index the orders of the console's lists, and the deleted targets that inventory lists exclude."""

from migrations.sql import execute

revision = "0936_list_indexes"
down_revision = "0935_policy_scope"

SQL = """
ALTER TABLE exposures ADD COLUMN priority integer NOT NULL GENERATED ALWAYS AS (
  CASE WHEN exploitation = 'active' THEN 5 ELSE 0 END
  + coalesce(array_position('{low,medium,high,critical}'::text[], severity), 0)
) STORED;
CREATE INDEX exposures_by_priority ON exposures (workspace_id, priority, subject, id);
CREATE INDEX assets_by_value ON assets (workspace_id, value, id);
CREATE INDEX targets_deleted ON targets (workspace_id, id) WHERE deleted_at IS NOT NULL;
CREATE INDEX screenshots_list ON screenshots (workspace_id, id);
"""


def upgrade() -> None:
    execute(SQL)
