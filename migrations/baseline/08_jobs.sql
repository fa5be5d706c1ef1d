-- Jobs, attempts, staged results, error logs and bulk operations.

-- Writes are fenced by `attempt` and by `dispatch_id`, which names the only activity allowed to claim the job.
--
-- Claim indexes cover only unfinished jobs. Their predicate is `completed_at IS NULL` rather than a status list;
-- otherwise an update by ID with a status guard could scan such an index, full of dead entries, instead of the
-- primary key.
--
-- `status`, `attempt` and `worker_id` are unindexed, so claims are HOT updates. A claim writes the third version of
-- a job, often before the first can be pruned, hence the fill factor.
CREATE TABLE jobs (
  id uuid NOT NULL DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  step_id text NOT NULL,
  tool_id text NOT NULL,
  toolset text NOT NULL,
  category text NOT NULL,
  target_id uuid,
  asset_id uuid,
  service_id uuid,
  network_id uuid,
  workspace_workers_only boolean NOT NULL DEFAULT false,
  subject_id uuid NOT NULL,
  ordinal integer NOT NULL DEFAULT 0,
  generation integer NOT NULL DEFAULT 0,
  spec jsonb NOT NULL,
  status text NOT NULL DEFAULT 'pending'
    CHECK (status IN ('pending', 'in_progress', 'completed', 'failed', 'cancelled', 'skipped')),
  priority smallint NOT NULL DEFAULT 2 CHECK (priority BETWEEN 0 AND 4),
  due_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  dispatch_id uuid,
  isolated boolean NOT NULL DEFAULT false,
  attempt integer NOT NULL DEFAULT 0,
  failures integer NOT NULL DEFAULT 0 CHECK (failures >= 0),
  failures_before integer NOT NULL DEFAULT 0 CHECK (failures_before >= 0),
  free_attempts integer NOT NULL DEFAULT 0 CHECK (free_attempts >= 0),
  losses smallint NOT NULL DEFAULT 0 CHECK (losses >= 0),
  retryable boolean NOT NULL DEFAULT false,
  quarantined boolean NOT NULL DEFAULT false,
  worker_id uuid,
  picked_at timestamptz,
  completed_at timestamptz,
  reason text,
  result_ref uuid,
  retry_of uuid,
  cause text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  work_item_id uuid,
  result jsonb,
  PRIMARY KEY (id, workspace_id),
  UNIQUE (run_id, step_id, subject_id, ordinal, generation),
  CHECK ((status IN ('completed', 'failed', 'cancelled', 'skipped')) = (completed_at IS NOT NULL)),
  CHECK (status <> 'in_progress' OR picked_at IS NOT NULL AND attempt > 0
    AND (worker_id IS NOT NULL AND dispatch_id IS NOT NULL OR toolset = 'workflow')),
  CHECK (NOT retryable OR status = 'failed'),
  FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps (workspace_id, run_id, step_id)
    ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, target_id) REFERENCES targets (workspace_id, id)
    ON DELETE SET NULL (target_id),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id)
    ON DELETE SET NULL (asset_id),
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id)
    ON DELETE SET NULL (service_id)
) WITH (fillfactor = 30);
COMMENT ON TABLE jobs IS
  'One tool applied to one subject. The primary key serves both ID lookups and tenant foreign keys.';
COMMENT ON COLUMN jobs.workspace_workers_only IS 'Private address: shared workers may not run it.';
COMMENT ON COLUMN jobs.subject_id IS 'The target, asset or service to scan.';
COMMENT ON COLUMN jobs.spec IS 'Immutable tool input: target and options.';
COMMENT ON COLUMN jobs.work_item_id IS 'The work item that runs the job of a task step.';
COMMENT ON COLUMN jobs.result IS 'The return value of a task, or the decision on an approval.';
COMMENT ON COLUMN jobs.isolated IS 'Dispatched in its own batch, after a batch was lost.';
COMMENT ON COLUMN jobs.attempt IS 'Fencing token: incremented by each claim, never reset.';
COMMENT ON COLUMN jobs.failures IS 'Attempts charged to the retry budget.';
COMMENT ON COLUMN jobs.failures_before IS 'Charged attempts of the job that this one reruns.';
COMMENT ON COLUMN jobs.free_attempts IS 'Uncharged attempts (lost, released, rejected).';
COMMENT ON COLUMN jobs.losses IS 'Attempts whose worker was lost; two suggest a poison job.';
CREATE INDEX jobs_dispatchable ON jobs (run_id, step_id, priority, created_at, id)
  WHERE completed_at IS NULL AND dispatch_id IS NULL;
CREATE INDEX jobs_dispatched ON jobs (dispatch_id)
  WHERE completed_at IS NULL AND dispatch_id IS NOT NULL;
CREATE INDEX jobs_live ON jobs (run_id, step_id) WHERE completed_at IS NULL;
CREATE INDEX jobs_ended ON jobs (run_id, completed_at) WHERE completed_at IS NOT NULL;
CREATE INDEX jobs_enqueued ON jobs (run_id, step_id, id) WHERE completed_at IS NULL AND work_item_id IS NOT NULL;
CREATE INDEX jobs_retryable ON jobs (completed_at) WHERE retryable;
CREATE INDEX jobs_workspace_workers_only ON jobs (run_id, step_id) WHERE completed_at IS NULL AND workspace_workers_only;
CREATE INDEX jobs_suspect ON jobs (workspace_id, toolset) WHERE completed_at IS NULL AND losses >= 2;
-- Deleting an asset checks this foreign key per row.
CREATE INDEX jobs_asset ON jobs (asset_id) WHERE asset_id IS NOT NULL;
CREATE INDEX jobs_service ON jobs (service_id) WHERE service_id IS NOT NULL;

CREATE TABLE job_results (
  id uuid NOT NULL DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  run_id uuid NOT NULL,
  category text NOT NULL,
  body bytea,
  object_key text UNIQUE,
  size_bytes bigint NOT NULL CHECK (size_bytes >= 0),
  sha256 bytea NOT NULL CHECK (length(sha256) = 32),
  kept boolean NOT NULL DEFAULT false,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (id, workspace_id),
  CHECK ((body IS NULL) <> (object_key IS NULL)),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE job_results IS 'A staged result of a batch: inline if small, otherwise in object storage.';
COMMENT ON COLUMN job_results.kept IS 'The merge failed permanently; retained for a re-merge.';

CREATE TABLE uploads (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  worker_id uuid NOT NULL REFERENCES workers,
  dispatch_id uuid NOT NULL,
  object_key text NOT NULL UNIQUE,
  size_bytes bigint NOT NULL CHECK (size_bytes > 0),
  sha256 bytea NOT NULL CHECK (length(sha256) = 32),
  expires_at timestamptz NOT NULL,
  staged_at timestamptz,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON TABLE uploads IS 'An object key that a worker may upload a result to until its URL expires.';
CREATE INDEX uploads_outstanding ON uploads (worker_id) WHERE staged_at IS NULL;

-- An attempt triples in size when it is staged and finalized.
CREATE TABLE job_attempts (
  job_id uuid NOT NULL,
  attempt integer NOT NULL CHECK (attempt > 0),
  workspace_id uuid NOT NULL,
  dispatch_id uuid NOT NULL,
  -- No foreign key, which would cost each claimed job a query and a lock on the worker's row. Workers are only
  -- deleted together with their workspace.
  worker_id uuid NOT NULL,
  incarnation uuid NOT NULL,
  claim_key text NOT NULL,
  claimed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  observed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  staged_at timestamptz,
  staged_outcome text
    CHECK (staged_outcome IN ('completed', 'tool_failed', 'timed_out', 'fatal', 'skipped', 'rejected', 'lost')),
  staged_error text,
  coverage jsonb,
  is_complete boolean,
  is_reachable boolean,
  result_id uuid,
  body_job_id uuid,
  body_attempt integer,
  merge_failures integer NOT NULL DEFAULT 0,
  ended_at timestamptz,
  outcome text
    CHECK (outcome IN ('completed', 'tool_failed', 'timed_out', 'fatal', 'skipped', 'merge_failed', 'lost',
                      'released', 'rejected', 'cancelled', 'stale')),
  charged boolean NOT NULL DEFAULT false,
  summary jsonb,
  argv text[],
  tool_version text,
  staged_reason text,
  staged_rejections jsonb,
  PRIMARY KEY (job_id, attempt),
  CHECK ((ended_at IS NULL) = (outcome IS NULL)),
  CHECK ((staged_at IS NULL) = (staged_outcome IS NULL)),
  FOREIGN KEY (workspace_id, job_id) REFERENCES jobs (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, result_id) REFERENCES job_results (workspace_id, id)
    ON DELETE SET NULL (result_id)
) WITH (fillfactor = 15);
COMMENT ON TABLE job_attempts IS 'One claim of a job. A low fill factor lets staging and finalizing use HOT updates.';
COMMENT ON COLUMN job_attempts.claim_key IS 'Idempotency key of the claiming activity task.';
COMMENT ON COLUMN job_attempts.observed_at IS 'Observation time of the result, set by the claim.';
COMMENT ON COLUMN job_attempts.body_job_id IS 'In a re-merge, the job that produced the result.';
CREATE INDEX job_attempts_dispatch ON job_attempts (dispatch_id);
CREATE INDEX job_attempts_result ON job_attempts (result_id) WHERE result_id IS NOT NULL;

CREATE TABLE job_error_logs (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  job_id uuid NOT NULL,
  attempt integer NOT NULL,
  outcome text NOT NULL,
  message text NOT NULL,
  partial text,
  digest bytea NOT NULL CHECK (length(digest) = 32),
  occurrences integer NOT NULL DEFAULT 1,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  last_occurred_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  UNIQUE (workspace_id, job_id, digest),
  FOREIGN KEY (workspace_id, job_id) REFERENCES jobs (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON COLUMN job_error_logs.digest IS 'SHA-256 of outcome and message, for deduplication.';

CREATE TABLE run_outcomes (
  run_id uuid PRIMARY KEY,
  workspace_id uuid NOT NULL,
  outcome jsonb NOT NULL,
  port_scan jsonb NOT NULL,
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE,
  UNIQUE (workspace_id, run_id)
);
COMMENT ON TABLE run_outcomes IS 'What a run did not scan, saved within a minute of its end.';

CREATE TABLE compacted_jobs (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  step_id text NOT NULL,
  tool_id text NOT NULL,
  job_count integer NOT NULL CHECK (job_count > 0),
  completed_at timestamptz NOT NULL,
  checks jsonb,
  subject_ids uuid[],
  port integer,
  shared_with jsonb,
  FOREIGN KEY (workspace_id, run_id) REFERENCES run_outcomes (workspace_id, run_id) ON DELETE CASCADE
);
COMMENT ON TABLE compacted_jobs IS 'Deleted routine jobs of one step that completed the same checks, if any.';
CREATE INDEX compacted_jobs_run ON compacted_jobs (workspace_id, run_id);

CREATE TABLE operations (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  action text NOT NULL CHECK (action IN ('jobs.cancel', 'run.cancel', 'step.cancel')),
  filter jsonb NOT NULL,
  reason text,
  created_by text,
  actor jsonb,
  as_of timestamptz NOT NULL DEFAULT clock_timestamp(),
  matched integer NOT NULL DEFAULT 0,
  changed integer NOT NULL DEFAULT 0,
  is_aborted boolean NOT NULL DEFAULT false,
  progressed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  finished_at timestamptz,
  UNIQUE (workspace_id, id)
);
COMMENT ON TABLE operations IS 'A bulk action on jobs, applied in chunks of one transaction each.';
COMMENT ON COLUMN operations.as_of IS 'Jobs created after this time are not affected.';
CREATE INDEX operations_open ON operations (progressed_at) WHERE finished_at IS NULL;
