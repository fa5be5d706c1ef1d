"""Find the unknown outcomes and the owed undos in the sagas of 0.1.0, which recorded neither."""

from migrations.sql import execute

revision = "earlier_owed_undos"
down_revision = "runs_by_key"


def upgrade() -> None:
    # 0.1.0 kept only the text of an error, so a subclass of PermanentError counts as an unknown outcome.
    execute("""
UPDATE jobs j SET is_outcome_unknown = true
FROM run_steps undo JOIN run_needs n USING (run_id, step_id)
WHERE undo.condition = 'undo' AND (j.run_id, j.step_id) = (n.run_id, n.needs)
  AND j.status IN ('failed', 'cancelled') AND j.work_item_id IS NOT NULL
  AND coalesce((
    SELECT w.attempt > greatest(w.attempts_without_effect, starts_with(
      coalesce(d.last_error, a.details ->> 'last_error', ''), 'runlane_sdk.errors.PermanentError')::int)
    FROM work_items w
    LEFT JOIN work_item_details d ON (d.workspace_id, d.item_id) = (w.workspace_id, w.id)
    LEFT JOIN work_item_archive a ON (a.workspace_id, a.item_id) = (w.workspace_id, w.id)
    WHERE (w.workspace_id, w.id) = (j.workspace_id, j.work_item_id)), j.attempt > 0)
  -- expand-only: it locks only the failed jobs of sagas, and 0.1.0 does not read the column
;

UPDATE run_steps undo SET status = 'failed'
FROM run_needs n JOIN run_steps s ON (s.run_id, s.step_id) = (n.run_id, n.needs)
  JOIN job_histories h ON h.id = n.run_id
WHERE (undo.run_id, undo.step_id) = (n.run_id, n.step_id) AND undo.condition = 'undo'
  AND undo.status IN ('skipped', 'completed') AND NOT (undo.handles_unknown OR undo.is_forced)
  AND h.status <> 'completed' AND h.successor_id IS NULL
  AND EXISTS (
    SELECT FROM jobs WHERE (run_id, step_id) = (coalesce(s.copied_from, s.run_id), s.step_id)
    GROUP BY subject_id HAVING bool_or(is_outcome_unknown) AND NOT bool_or(status = 'completed'))
  -- expand-only: it locks only the ended undos that left out such a job
;

UPDATE job_histories h SET owed_undos = owed.step_ids
FROM (
  SELECT undo.run_id, array_agg(undo.step_id ORDER BY undo.position) AS step_ids
  FROM run_steps undo JOIN run_needs n USING (run_id, step_id)
    JOIN run_steps s ON (s.run_id, s.step_id) = (n.run_id, n.needs)
  WHERE undo.condition = 'undo' AND undo.status IN ('failed', 'cancelled') AND undo.settlement IS NULL
    AND (s.status = 'completed' AND s.tolerance IS NULL AND s.resumes IS NULL OR EXISTS (
      SELECT FROM jobs WHERE (run_id, step_id) = (coalesce(s.copied_from, s.run_id), s.step_id)
        AND (status = 'completed' AND copied_from IS NULL OR is_outcome_unknown)))
  GROUP BY undo.run_id) owed
WHERE h.id = owed.run_id AND h.closed_at IS NOT NULL AND h.successor_id IS NULL
  -- expand-only: it locks only the ended runs that owe an undo, and 0.1.0 does not read the column
;
""")
