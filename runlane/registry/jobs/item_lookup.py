# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The SQL with which a queue worker finds the job that a work item executes."""

from typing import Final

from runlane.db.lookups import AS_LOOKUP, lookup_sql

FROM_ITEM_JOB: Final = f"""
FROM (SELECT CASE WHEN pg_input_is_valid(provenance ->> 'job', 'uuid') THEN (provenance ->> 'job')::uuid END
        AS job_id
      FROM work_item_details WHERE workspace_id = $1 AND item_id = $2 {AS_LOOKUP}) d
JOIN {lookup_sql("jobs", "id = d.job_id")} j ON j.workspace_id = $1 AND j.work_item_id = $2
JOIN job_histories h ON h.id = j.run_id
"""
"""Selects the job `j` and the run `h` of the work item $2 in the workspace $1.

The item's provenance only finds the job. The job's own column proves that the item is its.

The ID is converted in a subquery of its own. Under row-level security, PostgreSQL uses no index for a
condition that includes the conversion, so a worker would read all jobs for each step.
"""
