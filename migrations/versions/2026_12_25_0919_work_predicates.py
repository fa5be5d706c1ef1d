"""The indexes of what is runnable and running say so without the state, as those of live jobs do.

By the statistics of an idle queue nothing is runnable, so that the index of lists, which has the state, looks
as good as any: the next burst was read whole for each claim. Constraints make both spellings the same.

Claims pass the dead entries of both until a vacuum. So that comes after a number of rows and not a share of a
table that only grows, and does not leave indexes out because the share is small.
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
    """Makes both indexes anew."""
    execute(SQL)
