-- Runs with their steps, shards and dispatches, and the commands that are relayed to Temporal.

CREATE TABLE job_histories (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 200),
  kind text NOT NULL DEFAULT 'workflow',
  status text NOT NULL DEFAULT 'accepted'
    CHECK (status IN ('accepted', 'running', 'completed', 'failed', 'cancelled')),
  definition jsonb NOT NULL,
  definition_id uuid,
  definition_version integer,
  project_id uuid,
  schedule_id uuid,
  trigger text NOT NULL DEFAULT 'request'
    CHECK (trigger IN ('request', 'schedule', 'event', 'rerun', 'sweep')),
  rerun_of uuid,
  successor_id uuid,
  hops integer NOT NULL DEFAULT 0 CHECK (hops BETWEEN 0 AND 8),
  priority smallint NOT NULL DEFAULT 2 CHECK (priority BETWEEN 0 AND 4),
  created_by text,
  blocked_reason text,
  nudged_at timestamptz,
  owner text,
  owner_started_at timestamptz,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  started_at timestamptz,
  closed_at timestamptz,
  jobs_pruned_at timestamptz,
  exclusions jsonb NOT NULL DEFAULT '[]',
  rate_per_s integer,
  -- Restricts the run to its targets' own hosts.
  is_exact boolean NOT NULL DEFAULT false,
  -- If set, unchanged services are checked only this often.
  max_age_days integer CHECK (max_age_days > 0),
  port integer,
  rescan_of uuid,
  input jsonb NOT NULL DEFAULT '{}',
  key text,
  timeout_s integer CHECK (timeout_s > 0),
  scheduled_at timestamptz,
  -- Why the run failed, if no job did: it timed out, or could not start.
  failure text,
  UNIQUE (workspace_id, id),
  CHECK ((status IN ('completed', 'failed', 'cancelled')) = (closed_at IS NOT NULL)),
  FOREIGN KEY (workspace_id, definition_id) REFERENCES workflow_definitions (workspace_id, id)
    ON DELETE SET NULL (definition_id),
  FOREIGN KEY (workspace_id, project_id) REFERENCES projects (workspace_id, id)
    ON DELETE SET NULL (project_id),
  FOREIGN KEY (workspace_id, schedule_id) REFERENCES schedules (workspace_id, id)
    ON DELETE SET NULL (schedule_id),
  FOREIGN KEY (workspace_id, rerun_of) REFERENCES job_histories (workspace_id, id)
    ON DELETE SET NULL (rerun_of)
);
COMMENT ON COLUMN job_histories.definition IS 'Snapshot taken when the run started.';
COMMENT ON COLUMN job_histories.definition_version IS 'Version of the saved definition it started from.';
COMMENT ON COLUMN job_histories.successor_id IS 'The only rerun of a failed or cancelled run.';
COMMENT ON COLUMN job_histories.nudged_at IS 'Set by a nudge; cleared when the workflow reads the run.';
COMMENT ON COLUMN job_histories.owner IS 'Temporal run ID of the current workflow; fences older ones.';
COMMENT ON COLUMN job_histories.jobs_pruned_at IS 'Pruned runs are not listed but stay readable by ID.';
CREATE INDEX job_histories_list ON job_histories (workspace_id, created_at DESC, id DESC);
CREATE INDEX job_histories_scans ON job_histories (id) WHERE jobs_pruned_at IS NULL AND kind <> 'tasks';
CREATE INDEX job_histories_open ON job_histories (created_at) WHERE closed_at IS NULL;
CREATE INDEX job_histories_open_by_workspace ON job_histories (workspace_id) WHERE closed_at IS NULL;
CREATE UNIQUE INDEX job_histories_key ON job_histories (workspace_id, key)
  WHERE key IS NOT NULL AND closed_at IS NULL;
CREATE INDEX job_histories_rescans ON job_histories (rescan_of, id) WHERE rescan_of IS NOT NULL;

CREATE TABLE run_targets (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  target_id uuid NOT NULL,
  is_new boolean NOT NULL DEFAULT false,
  is_partial boolean NOT NULL DEFAULT false,
  PRIMARY KEY (run_id, target_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, target_id) REFERENCES targets (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON COLUMN run_targets.is_new IS 'Its initial assets have not been created yet.';
COMMENT ON COLUMN run_targets.is_partial IS 'Only its hosts in run_hosts are scanned.';
CREATE INDEX run_targets_new ON run_targets (run_id, target_id) WHERE is_new;

CREATE TABLE run_hosts (
  id uuid NOT NULL DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  target_id uuid NOT NULL,
  host text NOT NULL,
  PRIMARY KEY (run_id, target_id, host),
  UNIQUE (run_id, id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE run_hosts IS 'A host that a run selected by itself, or *.DOMAIN for all hosts under a name.';

CREATE TABLE run_steps (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  step_id text NOT NULL CHECK (step_id ~ '^[a-z0-9_-]{1,64}$'),
  position integer NOT NULL,
  name text NOT NULL,
  tool_id text NOT NULL REFERENCES tools,
  status text NOT NULL DEFAULT 'waiting'
    CHECK (status IN ('waiting', 'running', 'completed', 'failed', 'skipped', 'cancelled')),
  config jsonb NOT NULL DEFAULT '{}',
  tolerance text,
  condition text NOT NULL DEFAULT 'success' CHECK (condition IN ('success', 'failure', 'always', 'undo')),
  task text,
  for_each text,
  warning text,
  scope_as_of timestamptz,
  admit_cursor uuid,
  admitted_at timestamptz,
  is_flowing boolean NOT NULL DEFAULT false,
  late_round smallint NOT NULL DEFAULT 0,
  late_since timestamptz,
  opened_at timestamptz,
  closed_at timestamptz,
  jobs_total integer NOT NULL DEFAULT 0,
  jobs_unchanged integer NOT NULL DEFAULT 0,
  jobs_failed integer,
  copied_from uuid,
  resumes uuid[],
  is_cancelling boolean NOT NULL DEFAULT false,
  PRIMARY KEY (run_id, step_id),
  UNIQUE (workspace_id, run_id, step_id),
  CHECK ((status IN ('completed', 'failed', 'skipped', 'cancelled')) = (closed_at IS NOT NULL)),
  CHECK (status <> 'running' OR (opened_at IS NOT NULL AND scope_as_of IS NOT NULL)),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON COLUMN run_steps.scope_as_of IS 'Subjects created after this time are out of scope.';
COMMENT ON COLUMN run_steps.for_each IS 'host, service, finding, or the step whose result has the elements.';
COMMENT ON COLUMN run_steps.jobs_total IS 'Jobs admitted so far.';
COMMENT ON COLUMN run_steps.admit_cursor IS 'Last admitted subject.';
COMMENT ON COLUMN run_steps.is_flowing IS 'Earlier steps are still passing hosts on to it.';
COMMENT ON COLUMN run_steps.late_round IS 'How often it has been given the names that the run found late.';
COMMENT ON COLUMN run_steps.late_since IS 'The latest such round scans the names found after this time.';
COMMENT ON COLUMN run_steps.warning IS 'Why the oldest work item of a task step cannot progress.';
COMMENT ON COLUMN run_steps.copied_from IS 'The earlier run that has the jobs of a step that was not repeated.';
COMMENT ON COLUMN run_steps.resumes IS 'The earlier runs whose finished jobs of this step are not repeated.';
COMMENT ON COLUMN run_steps.is_cancelling IS 'It ends as cancelled once its started jobs have finished.';
CREATE INDEX run_steps_tasks ON run_steps (run_id) WHERE task IS NOT NULL AND status = 'running';

CREATE TABLE step_hosts (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  step_id text NOT NULL,
  asset_id uuid NOT NULL,
  PRIMARY KEY (run_id, step_id, asset_id),
  FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps (workspace_id, run_id, step_id)
    ON DELETE CASCADE
);
COMMENT ON TABLE step_hosts IS 'A host whose jobs a step created while it was flowing. Deleted when the step ends.';

CREATE FUNCTION runlane_forget_step_hosts() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  DELETE FROM step_hosts WHERE run_id = NEW.run_id AND step_id = NEW.step_id;
  RETURN NULL;
END $$;
CREATE TRIGGER forget_hosts AFTER UPDATE OF closed_at ON run_steps FOR EACH ROW
  WHEN (NEW.closed_at IS NOT NULL) EXECUTE FUNCTION runlane_forget_step_hosts();

CREATE TABLE run_needs (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  step_id text NOT NULL,
  needs text NOT NULL,
  PRIMARY KEY (run_id, step_id, needs),
  CHECK (step_id <> needs),
  FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps (workspace_id, run_id, step_id)
    ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, run_id, needs) REFERENCES run_steps (workspace_id, run_id, step_id)
    ON DELETE CASCADE
);

CREATE TABLE run_shards (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  step_id text NOT NULL,
  number integer NOT NULL,
  workflow_id text NOT NULL UNIQUE,
  nudged_at timestamptz,
  opened_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  closed_at timestamptz,
  PRIMARY KEY (run_id, step_id, number),
  FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps (workspace_id, run_id, step_id)
    ON DELETE CASCADE
);

CREATE TABLE dispatches (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  step_id text NOT NULL,
  workflow_id text NOT NULL,
  workflow_run_id text NOT NULL,
  call_number integer NOT NULL,
  task_queue text NOT NULL,
  priority smallint NOT NULL,
  size integer NOT NULL,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  closed_at timestamptz,
  UNIQUE (workspace_id, id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE dispatches IS 'A batch of jobs. Its ID is also the ID of the Temporal activity that runs it.';
CREATE INDEX dispatches_call ON dispatches (workflow_run_id, call_number);
CREATE INDEX dispatches_open ON dispatches (run_id) WHERE closed_at IS NULL;
CREATE INDEX dispatches_queued ON dispatches (task_queue) WHERE closed_at IS NULL;

CREATE TABLE pending_scan_events (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  after_id uuid NOT NULL DEFAULT '00000000-0000-0000-0000-000000000000',
  due_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  is_start boolean NOT NULL DEFAULT false,
  PRIMARY KEY (run_id, is_start),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE pending_scan_events IS 'A closed run whose per-target scan events have not all been emitted.';
COMMENT ON COLUMN pending_scan_events.after_id IS 'Last processed target.';
CREATE INDEX pending_scan_events_due ON pending_scan_events (due_at);

CREATE TABLE commands (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  kind text NOT NULL CHECK (kind IN ('start_run', 'nudge', 'schedule', 'fire', 'deliver', 'trigger', 'event_runs',
                                     'timeout')),
  workflow_id text NOT NULL,
  payload jsonb NOT NULL DEFAULT '{}',
  request_id text UNIQUE,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  due_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  attempts integer NOT NULL DEFAULT 0,
  error text,
  parked_at timestamptz,
  done_at timestamptz
);
COMMENT ON TABLE commands IS 'A command to relay to Temporal, retried with back-off while Temporal is unavailable.';
COMMENT ON COLUMN commands.parked_at IS 'When it began failing with an unexpected error.';
CREATE INDEX commands_open ON commands (due_at, id) WHERE done_at IS NULL;
