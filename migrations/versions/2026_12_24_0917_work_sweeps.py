"""What the sweeps of the work queue need: a count of how far an item has aged, and ended items by id.

A sweep goes on behind the last id that it has seen, so that a bad row holds up no other.
"""

from migrations.sql import execute

revision = "0917_work_sweeps"
down_revision = "0916_work_items"

SQL = """
ALTER TABLE work_items ADD COLUMN aged integer NOT NULL DEFAULT 0 CHECK (aged >= 0);
COMMENT ON COLUMN work_items.aged IS 'how much of its priority it has gained by waiting';
DROP INDEX work_items_archival;
CREATE INDEX work_items_archival ON work_items (id, ended_at)
  WHERE ended_at IS NOT NULL AND archived_at IS NULL;
"""


def upgrade() -> None:
    """Adds the column, and orders the index anew."""
    execute(SQL)
