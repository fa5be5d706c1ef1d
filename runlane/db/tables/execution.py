"""Tables for scan jobs, their attempts and results, and the batches in which workers receive them."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSONB

from runlane.db.tables.base import (
    NOW,
    Timestamp,
    created_at,
    index,
    nullable,
    required,
    step_fk,
    table,
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# A batch of jobs. Its ID is also the ID of the Temporal activity that runs it.
dispatches = table(
    "dispatches",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("step_id", sa.Text),
    required("workflow_id", sa.Text),
    required("workflow_run_id", sa.Text),
    required("call_number", sa.Integer),
    required("task_queue", sa.Text),
    required("priority", sa.SmallInteger),
    required("size", sa.Integer),
    created_at(),
    nullable("closed_at", Timestamp),
    unique("workspace_id", "id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    index("dispatches_call", "workflow_run_id, call_number"),
    index("dispatches_open", "run_id", where="closed_at IS NULL"),
    index("dispatches_queued", "task_queue", where="closed_at IS NULL"),
)

# One tool applied to one subject. The primary key serves both ID lookups and tenant foreign keys.
jobs = table(
    "jobs",
    required("id", sa.Uuid, default="uuidv7()"),
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("step_id", sa.Text),
    required("tool_id", sa.Text),
    required("toolset", sa.Text),
    required("category", sa.Text),
    nullable("target_id", sa.Uuid),
    nullable("asset_id", sa.Uuid),
    nullable("service_id", sa.Uuid),
    nullable("network_id", sa.Uuid),
    # Private address: shared workers may not run it.
    required("workspace_workers_only", sa.Boolean, default="false"),
    required("subject_id", sa.Uuid),  # The target, asset or service to scan.
    required("ordinal", sa.Integer, default="0"),
    required("generation", sa.Integer, default="0"),
    required("spec", JSONB),  # Immutable tool input: target and options.
    required("status", sa.Text, default="'pending'"),
    required("priority", sa.SmallInteger, default="2"),
    required("due_at", Timestamp, default=NOW),
    nullable("dispatch_id", sa.Uuid),
    required("isolated", sa.Boolean, default="false"),  # Gets its own batch: it is large, or one was lost.
    required("attempt", sa.Integer, default="0"),  # Fencing token: incremented by each claim, never reset.
    required("failures", sa.Integer, default="0"),  # Attempts charged to the retry budget.
    required("failures_before", sa.Integer, default="0"),  # Charged attempts of the job that this one reruns.
    required("free_attempts", sa.Integer, default="0"),  # Uncharged attempts (lost, released, rejected).
    # Attempts whose worker was lost; two suggest a poison job.
    required("losses", sa.SmallInteger, default="0"),
    required("retryable", sa.Boolean, default="false"),
    required("quarantined", sa.Boolean, default="false"),
    nullable("worker_id", sa.Uuid),
    nullable("picked_at", Timestamp),
    nullable("completed_at", Timestamp),
    nullable("reason", sa.Text),
    nullable("result_ref", sa.Uuid),
    nullable("retry_of", sa.Uuid),
    nullable("cause", sa.Text),
    created_at(),
    required("is_outcome_unknown", sa.Boolean, default="false"),  # Its task may have had its effect.
    # This job of an undo began before a late success of the task that it reverses.
    required("is_premature", sa.Boolean, default="false"),
    nullable("copied_from", sa.Uuid),  # The earlier run whose job's outcome it keeps, or a reused child.
    nullable("work_item_id", sa.Uuid),  # The work item that runs the job of a task step.
    nullable("result", JSONB),  # The return value of a task, or the decision on an approval.
    nullable("snapshot", sa.Text),  # The exact Python value of `result`, if JSON loses something of it.
    nullable("release", sa.Text),  # The release whose code has written `result`.
    nullable("child_id", sa.Uuid),  # The first run of the child that a child step's job has started.
    nullable("awaited_run_id", sa.Uuid),  # The run that must end before that child can have its key.
    nullable("expires_at", Timestamp),  # When the timeout of a child that has had to wait passes.
    index("jobs_awaiting", "run_id", where="awaited_run_id IS NOT NULL AND completed_at IS NULL"),
    index("jobs_by_item", "work_item_id", where="completed_at IS NULL AND work_item_id IS NOT NULL"),
    index("jobs_enqueued", "run_id, step_id, id", where="completed_at IS NULL AND work_item_id IS NOT NULL"),
    sa.PrimaryKeyConstraint("id", "workspace_id"),
    unique("run_id", "step_id", "subject_id", "ordinal", "generation"),
    step_fk("step_id"),
    tenant_fk("target_id", "targets", ondelete="SET NULL"),
    tenant_fk("asset_id", "assets", ondelete="SET NULL"),
    tenant_fk("service_id", "asset_services", ondelete="SET NULL"),
    index(
        "jobs_dispatchable",
        "run_id, step_id, priority, created_at, id",
        where="completed_at IS NULL AND dispatch_id IS NULL",
    ),
    index("jobs_dispatched", "dispatch_id", where="completed_at IS NULL AND dispatch_id IS NOT NULL"),
    index("jobs_live", "run_id, step_id", where="completed_at IS NULL"),
    index("jobs_ended", "run_id, completed_at", where="completed_at IS NOT NULL"),
    index("jobs_unanswered", "run_id", where="reason IN ('unreachable', 'out_of_scope')"),
    index("jobs_asset", "asset_id", where="asset_id IS NOT NULL"),
    index("jobs_service", "service_id", where="service_id IS NOT NULL"),
    index("jobs_retryable", "completed_at", where="retryable"),
    index(
        "jobs_workspace_workers_only",
        "run_id, step_id",
        where="completed_at IS NULL AND workspace_workers_only",
    ),
    index("jobs_suspect", "workspace_id, toolset", where="completed_at IS NULL AND losses >= 2"),
)

# One claim of a job. A low fill factor lets staging and finalizing use HOT updates.
job_attempts = table(
    "job_attempts",
    required("job_id", sa.Uuid),
    required("attempt", sa.Integer),
    required("workspace_id", sa.Uuid),
    required("dispatch_id", sa.Uuid),
    required("worker_id", sa.Uuid),
    required("incarnation", sa.Uuid),
    required("claim_key", sa.Text),  # Idempotency key of the claiming activity task.
    required("claimed_at", Timestamp, default=NOW),
    required("observed_at", Timestamp, default=NOW),  # Observation time of the result, set by the claim.
    nullable("staged_at", Timestamp),
    nullable("staged_outcome", sa.Text),
    nullable("staged_error", sa.Text),
    nullable("staged_reason", sa.Text),
    nullable("staged_rejections", JSONB),  # Counts of the records that the worker rejected, by reason.
    nullable("coverage", JSONB),
    nullable("is_complete", sa.Boolean),
    nullable("is_reachable", sa.Boolean),
    nullable("result_id", sa.Uuid),
    nullable("body_job_id", sa.Uuid),  # In a re-merge, the job that produced the result.
    nullable("body_attempt", sa.Integer),
    required("merge_failures", sa.Integer, default="0"),
    nullable("ended_at", Timestamp),
    nullable("outcome", sa.Text),
    required("charged", sa.Boolean, default="false"),
    nullable("summary", JSONB),
    nullable("argv", ARRAY(sa.Text)),
    nullable("tool_version", sa.Text),
    sa.PrimaryKeyConstraint("job_id", "attempt"),
    tenant_fk("job_id", "jobs", ondelete="CASCADE"),
    tenant_fk("result_id", "job_results", ondelete="SET NULL"),
    index("job_attempts_dispatch", "dispatch_id"),
    index("job_attempts_result", "result_id", where="result_id IS NOT NULL"),
)

# A staged result of a batch: inline if small, otherwise in object storage.
job_results = table(
    "job_results",
    required("id", sa.Uuid, default="uuidv7()"),
    workspace_id(),
    required("run_id", sa.Uuid),
    required("category", sa.Text),
    nullable("body", sa.LargeBinary),
    nullable("object_key", sa.Text),
    required("size_bytes", sa.BigInteger),
    required("sha256", sa.LargeBinary),
    required("kept", sa.Boolean, default="false"),  # The merge failed permanently; retained for a re-merge.
    created_at(),
    sa.PrimaryKeyConstraint("id", "workspace_id"),
    unique("object_key"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
)

# An object key that a worker may upload a result to until its URL expires.
uploads = table(
    "uploads",
    uuid_pk(),
    workspace_id(),
    required("worker_id", sa.Uuid, sa.ForeignKey("workers.id")),
    required("dispatch_id", sa.Uuid),
    required("object_key", sa.Text),
    required("size_bytes", sa.BigInteger),
    required("sha256", sa.LargeBinary),
    required("expires_at", Timestamp),
    nullable("staged_at", Timestamp),
    created_at(),
    unique("object_key"),
    index("uploads_outstanding", "worker_id", where="staged_at IS NULL"),
)

# A distinct error of a job.
job_error_logs = table(
    "job_error_logs",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("job_id", sa.Uuid),
    required("attempt", sa.Integer),
    required("outcome", sa.Text),
    required("message", sa.Text),
    nullable("partial", sa.Text),
    required("digest", sa.LargeBinary),  # SHA-256 of outcome and message, for deduplication.
    required("occurrences", sa.Integer, default="1"),
    created_at(),
    required("last_occurred_at", Timestamp, default=NOW),
    unique("workspace_id", "job_id", "digest"),
    tenant_fk("job_id", "jobs", ondelete="CASCADE"),
)

# What a run did not scan, saved before its routine jobs are compacted.
run_outcomes = table(
    "run_outcomes",
    required("run_id", sa.Uuid),
    required("workspace_id", sa.Uuid),
    required("outcome", JSONB),
    required("port_scan", JSONB),
    sa.PrimaryKeyConstraint("run_id"),
    unique("workspace_id", "run_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
)

# Deleted routine jobs of one step that completed the same checks, if any.
compacted_jobs = table(
    "compacted_jobs",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("step_id", sa.Text),
    required("tool_id", sa.Text),
    required("job_count", sa.Integer),
    required("completed_at", Timestamp),  # Of the last job.
    nullable("checks", JSONB),  # NULL, like the following columns, unless the tool checks for weaknesses.
    nullable("subject_ids", ARRAY(sa.Uuid)),
    nullable("port", sa.Integer),  # Only with `shared_with`.
    nullable("shared_with", JSONB),
    sa.ForeignKeyConstraint(
        ["workspace_id", "run_id"], ["run_outcomes.workspace_id", "run_outcomes.run_id"], ondelete="CASCADE"
    ),
    index("compacted_jobs_run", "workspace_id, run_id"),
)
