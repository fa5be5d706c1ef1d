"""Order runnable work items by workspace before priority, as claims do."""

from migrations.sql import execute

revision = "1031_work_claim_order"
down_revision = "1020_summary_fill_factor"

SQL = """
DROP INDEX work_items_runnable;
CREATE INDEX work_items_runnable ON work_items (lane, workspace_id, priority DESC, run_after, id)
  WHERE ended_at IS NULL AND lease_expires_at IS NULL AND open_deps = 0;
"""


def upgrade() -> None:
    execute(SQL)
