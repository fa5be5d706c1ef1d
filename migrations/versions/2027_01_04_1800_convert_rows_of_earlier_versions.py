"""Give the rows that 0.1.0 and 0.2.0 wrote the form in which 0.3.0 writes them.

It is one transaction, so an interrupted migration changes nothing. It can be repeated.
"""

from migrations.sql import execute

revision = "converted_rows"
down_revision = "release_policy"

# 0.2.0 gave a completed run no successor, although its rerun repeated tasks.
SUCCESSORS = """
UPDATE job_histories original SET successor_id = latest.id FROM (
  SELECT DISTINCT ON (rerun_of) rerun_of, id FROM job_histories h
  WHERE rerun_of IS NOT NULL
    AND EXISTS (SELECT FROM run_steps WHERE run_id = h.id AND task IS NOT NULL AND copied_from IS NULL)
  ORDER BY rerun_of, id DESC) latest
WHERE original.id = latest.rerun_of AND original.successor_id IS NULL
  -- expand-only: it locks only ended runs that were rerun before 0.3.0, which derives the same successor
"""

# The retention of 0.2.0 deleted jobs one by one, without marking their run.
PRUNED_RUNS = """
UPDATE job_histories h SET jobs_pruned_at = clock_timestamp()
WHERE closed_at IS NOT NULL AND jobs_pruned_at IS NULL AND release IS NULL AND earlier_runs = '{}'
  AND (validation IS NULL OR validation ->> 'by' = 'worker')
  AND EXISTS (
    SELECT FROM run_steps s
    WHERE s.run_id = h.id AND s.tool_id IN ('task', 'wait', 'receive', 'approval') AND s.copied_from IS NULL
      AND s.jobs_total > (
        SELECT count(*) FROM jobs WHERE (run_id, step_id) = (s.run_id, s.step_id) AND generation = 0))
  -- expand-only: it locks only runs that are past their retention, and 0.3.0 marks such runs in the same way
"""

# 0.1.0 stored no suppliers. Those of a rerun are the starters and suppliers of the runs that it repeats.
SUPPLIERS = """
WITH RECURSIVE line AS (
  SELECT id AS rerun_id, supplied_by, created_by, trigger, rerun_of FROM job_histories
  WHERE rerun_of IS NOT NULL AND supplied_by = '{}'
  UNION ALL
  SELECT line.rerun_id, h.supplied_by, h.created_by, h.trigger, h.rerun_of
  FROM line JOIN job_histories h ON h.id = line.rerun_of WHERE line.supplied_by = '{}'
), suppliers AS (
  SELECT rerun_id, array_agg(DISTINCT name) AS names
  FROM line, unnest(supplied_by || CASE WHEN trigger <> 'event' THEN created_by END) AS name
  WHERE name IS NOT NULL GROUP BY rerun_id
)
UPDATE job_histories SET supplied_by = names FROM suppliers WHERE id = rerun_id
  -- expand-only: it locks only the reruns without suppliers, for which 0.3.0 derives the same names
"""

DECLARATIONS = """
UPDATE workflow_definitions SET declaration = registration, registration = NULL WHERE registration IS NOT NULL
  -- expand-only: the table is small, and 0.3.0 reads whichever of the two columns has a value
"""

REGISTRATIONS = """
DELETE FROM workflow_registrations
  -- expand-only: the rows are those of stopped workers of 0.2.0
"""


def upgrade() -> None:
    for statement in (SUCCESSORS, PRUNED_RUNS, SUPPLIERS, DECLARATIONS, REGISTRATIONS):
        execute(statement)
