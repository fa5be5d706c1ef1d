"""Record which task steps and work items the lanes process has yet to look at."""

from migrations.sql import execute

revision = "watched_steps"
down_revision = "triggered_runs"


def upgrade() -> None:
    # The defaults also cover what the previous version inserts. Items whose jobs have ended keep NULL.
    execute("""
ALTER TABLE run_steps ADD COLUMN is_watched boolean NOT NULL DEFAULT true;
ALTER TABLE work_items ADD COLUMN seen_version integer;
ALTER TABLE work_items ALTER COLUMN seen_version SET DEFAULT 0 -- expand-only: the column is new
;
UPDATE work_items w SET seen_version = 0 FROM jobs j
WHERE j.completed_at IS NULL AND j.work_item_id IS NOT NULL
  AND w.workspace_id = j.workspace_id AND w.id = j.work_item_id -- expand-only: only the items of open jobs
;
""")
