"""Store the step and the error type of each failed run, also for the runs that have already failed.

The conversion does not block writes, and can be repeated after an interruption. A run whose jobs have been
deleted gets no cause.
"""

from alembic import op

from migrations.sql import execute

revision = "failure_causes"
down_revision = "large_values"

# A copy of `runlane.registry.runs.failure_causes`. Children come first, because a parent takes their cause.
FILL = r"""
DO $$
DECLARE
  run record;
  done bigint := 0;
BEGIN
  FOR run IN
    SELECT id FROM job_histories WHERE status = 'failed' AND error_type IS NULL AND jobs_pruned_at IS NULL
    ORDER BY depth DESC, id
  LOOP
    PERFORM set_config('runlane.migrating', 'on', true);
    UPDATE job_histories h SET (failed_step, error_type) = (
      SELECT coalesce(child.failed_step, s.step_id), CASE
        WHEN h.failure ^@ 'The run could not start.' THEN 'not_started'
        WHEN child.error_type IS NOT NULL THEN child.error_type
        WHEN j.reason = 'task_failed' THEN left(coalesce(
          substring(e.message FROM '^(?:[\w.<>]+\.)?((?![a-z0-9])\w+)(?:: |\n|$)'),
          substring(e.message FROM '^([\w.]+): '), j.reason), 100)
        WHEN s.status = 'failed' THEN j.reason
        WHEN h.failure IS NOT NULL THEN 'timed_out'
        WHEN s.step_id IS NOT NULL THEN 'step_cancelled' END
      FROM (SELECT) one
      LEFT JOIN LATERAL (
        SELECT * FROM run_steps WHERE run_id = h.id
          AND (status = 'failed' OR status = 'cancelled' AND opened_at IS NOT NULL)
        ORDER BY status = 'cancelled' AND h.failure IS NULL, condition = 'undo', closed_at, position
        LIMIT 1) s ON true
      LEFT JOIN LATERAL (
        SELECT * FROM jobs j WHERE run_id = coalesce(s.copied_from, s.run_id) AND step_id = s.step_id
          AND s.status = 'failed' AND status = 'failed' AND generation = (
            SELECT max(generation) FROM jobs
            WHERE (run_id, step_id, subject_id, ordinal) = (j.run_id, j.step_id, j.subject_id, j.ordinal))
        ORDER BY subject_id LIMIT 1) j ON true
      LEFT JOIN LATERAL (
        SELECT left(message, 500) AS message FROM job_error_logs
        WHERE workspace_id = j.workspace_id AND job_id = j.id
        ORDER BY last_occurred_at DESC LIMIT 1) e ON true
      LEFT JOIN LATERAL (
        SELECT failed_step, error_type FROM job_histories
        WHERE parent_id = j.run_id AND parent_job_id = j.id AND error_type IS NOT NULL
        ORDER BY id DESC LIMIT 1) child ON true)
    WHERE id = (SELECT id FROM job_histories WHERE id = run.id FOR NO KEY UPDATE SKIP LOCKED);
    done := done + 1;
    IF done % 200 = 0 THEN
      COMMIT;
    END IF;
  END LOOP;
END $$
-- expand-only: it writes only the new columns of ended runs, in short transactions, and waits for no lock
"""


def upgrade() -> None:
    execute("""
ALTER TABLE job_histories
  ADD COLUMN IF NOT EXISTS failed_step text,
  ADD COLUMN IF NOT EXISTS error_type text;
""")
    with op.get_context().autocommit_block():
        execute(FILL)
        execute(
            "DROP INDEX CONCURRENTLY IF EXISTS job_histories_closed "
            "-- expand-only: only an interrupted run of this migration can have left it"
        )
        execute(
            "CREATE INDEX CONCURRENTLY job_histories_closed ON job_histories (workspace_id, closed_at) "
            "WHERE closed_at IS NOT NULL"
        )
