"""Replace `status` in the runnable and lease index predicates with equivalent conditions.

With statistics from an idle queue, the planner chose the list index on `status` and read a whole burst for
each claim. Also vacuum after a fixed number of dead rows, always including the indexes.
"""

from migrations.sql import execute

revision = "0919_work_predicates"
down_revision = "0918_work_suspects"

SQL = """
DROP INDEX work_items_runnable;
CREATE INDEX work_items_runnable ON work_items (lane, priority, workspace_id, run_after, id)
  WHERE ended_at IS NULL AND lease_expires_at IS NULL AND open_deps = 0;
DROP INDEX work_items_leases;
CREATE INDEX work_items_leases ON work_items (lease_expires_at, workspace_id)
  WHERE lease_expires_at IS NOT NULL;
ALTER TABLE work_items SET (autovacuum_vacuum_scale_factor = 0, vacuum_index_cleanup = on);
"""


def upgrade() -> None:
    execute(SQL)
