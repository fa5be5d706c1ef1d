"""Let a cancelled attempt keep its place until it has stopped, and let queued runs follow a changed limit."""

from migrations.sql import execute

revision = "stopping_attempts"
down_revision = "message_seeds"

WORK_ITEMS = """
ALTER TABLE work_items ADD COLUMN stopping_until timestamptz
  CHECK (stopping_until BETWEEN '2000-01-01Z' AND '9001-01-01Z');
COMMENT ON COLUMN work_items.stopping_until IS 'Until then, a cancelled attempt may still be running.';
CREATE INDEX work_items_stopping ON work_items (stopping_until) WHERE stopping_until IS NOT NULL;
GRANT UPDATE (stopping_until) ON work_items TO runlane_worker;
"""

RUNS = """
ALTER TABLE job_histories ADD COLUMN concurrency_per text;
UPDATE job_histories SET concurrency_per = coalesce(definition ->> 'per', '')
WHERE concurrency_key IS NOT NULL AND closed_at IS NULL;
CREATE INDEX job_histories_limited ON job_histories (definition_id, concurrency_per)
  WHERE concurrency_key IS NOT NULL AND closed_at IS NULL;
"""

LIMITED_STEPS = """
WITH RECURSIVE limited AS (
  SELECT id FROM job_histories WHERE concurrency_key IS NOT NULL AND closed_at IS NULL
  UNION
  SELECT h.id FROM limited JOIN job_histories h ON h.parent_id = limited.id WHERE h.closed_at IS NULL
)
UPDATE work_item_details d SET provenance = d.provenance || '{"is_limited": true}'
FROM limited JOIN jobs j ON j.run_id = limited.id AND j.completed_at IS NULL
WHERE (d.workspace_id, d.item_id) = (j.workspace_id, j.work_item_id)
"""


def upgrade() -> None:
    execute(WORK_ITEMS)
    execute(RUNS)
    execute(LIMITED_STEPS)
