"""Store the search texts of existing runs, and index the events that can follow a run's end.

Neither blocks writes, and both can be repeated after an interruption.
"""

from alembic import op

from migrations.sql import execute

revision = "filled_search_texts"
down_revision = "search_texts"

# A text that the trigger has stored meanwhile is newer. The lock keeps a purge from deleting the run first.
FILL = """
DO $$
DECLARE
  last_id uuid := '00000000-0000-0000-0000-000000000000';
BEGIN
  WHILE last_id IS NOT NULL LOOP
    PERFORM set_config('runlane.migrating', 'on', true);
    WITH runs AS (
      SELECT id, workspace_id, runlane_search_text(key, name, coalesce(redacted_input, input)) AS text
      FROM job_histories WHERE id > last_id ORDER BY id LIMIT 2000 FOR KEY SHARE
    ), stored AS (
      INSERT INTO run_search_texts (run_id, workspace_id, text) SELECT * FROM runs ON CONFLICT DO NOTHING
    )
    SELECT (SELECT id FROM runs ORDER BY id DESC LIMIT 1) INTO last_id;
    COMMIT;
  END LOOP;
END $$
-- expand-only: it writes only to the new table, in short transactions
"""

INDEX = """(workspace_id, created_at) WHERE NOT types <@ '{job.created,job.started,job.completed,job.retried,\
work_item.done,work_item.retried,workflow.step.completed,workflow.step.skipped,workflow.run.started,\
workflow.run.completed}'::text[]"""

UNINDEXED_PARTITIONS = """
SELECT inhrelid::regclass::text FROM pg_inherits
WHERE inhparent = 'outbox_batches'::regclass AND inhrelid NOT IN (
  SELECT indrelid FROM pg_inherits JOIN pg_index ON indexrelid = inhrelid
  WHERE inhparent = 'outbox_not_routine'::regclass)
"""


def upgrade() -> None:
    with op.get_context().autocommit_block():
        execute(FILL)
        execute("ANALYZE run_search_texts")
        execute(
            f"CREATE INDEX IF NOT EXISTS outbox_not_routine ON ONLY outbox_batches {INDEX} "
            "-- expand-only: with ONLY it reads no rows"
        )
        if op.get_context().as_sql:
            return
        for partition in op.get_bind().exec_driver_sql(UNINDEXED_PARTITIONS).scalars().all():
            execute(f"DROP INDEX CONCURRENTLY IF EXISTS {partition}_not_routine")
            execute(f"CREATE INDEX CONCURRENTLY {partition}_not_routine ON {partition} {INDEX}")
            execute(f"ALTER INDEX outbox_not_routine ATTACH PARTITION {partition}_not_routine")
