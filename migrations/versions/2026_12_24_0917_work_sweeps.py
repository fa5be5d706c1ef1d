"""Track priority ageing, and index finished work items by ID so that a sweep can page past a bad row."""

from migrations.sql import execute

revision = "0917_work_sweeps"
down_revision = "0916_work_items"

SQL = """
ALTER TABLE work_items ADD COLUMN aged integer NOT NULL DEFAULT 0 CHECK (aged >= 0);
COMMENT ON COLUMN work_items.aged IS 'Priority gained through ageing.';
DROP INDEX work_items_archival;
CREATE INDEX work_items_archival ON work_items (id, ended_at)
  WHERE ended_at IS NOT NULL AND archived_at IS NULL;
"""


def upgrade() -> None:
    execute(SQL)
