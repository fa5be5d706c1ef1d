-- Tools, workflow definitions, and the schedules and triggers that start them.

CREATE TABLE tools (
  id text PRIMARY KEY CHECK (id ~ '^[a-z0-9_-]{1,80}$'),
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  category text NOT NULL,
  fans_out text NOT NULL CHECK (fans_out IN ('targets', 'hosts', 'services', 'web_services')),
  toolset text NOT NULL,
  version text NOT NULL,
  timeout_s double precision NOT NULL CHECK (timeout_s > 0),
  parallelism integer NOT NULL CHECK (parallelism > 0),
  max_batch integer NOT NULL CHECK (max_batch > 0),
  large_max_batch integer NOT NULL CHECK (large_max_batch BETWEEN max_batch AND 100),
  enabled boolean NOT NULL DEFAULT true
);
COMMENT ON COLUMN tools.workspace_id IS 'NULL for tools available to all workspaces.';
COMMENT ON COLUMN tools.timeout_s IS 'Time limit of one job.';

CREATE TABLE connectors (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  slug text NOT NULL,
  tool_id text NOT NULL UNIQUE REFERENCES tools ON DELETE CASCADE,
  image text,
  digest text,
  manifest jsonb NOT NULL,
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  updated_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  UNIQUE (workspace_id, id),
  UNIQUE NULLS NOT DISTINCT (workspace_id, slug)
);
COMMENT ON COLUMN connectors.slug IS 'Name used in steps; differs from tool_id for workspace connectors.';

CREATE TABLE workflow_definitions (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 100),
  version integer NOT NULL DEFAULT 1,
  body jsonb NOT NULL,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  deleted_at timestamptz,
  UNIQUE (workspace_id, id)
);
CREATE UNIQUE INDEX workflow_definitions_name
  ON workflow_definitions (workspace_id, name) NULLS NOT DISTINCT WHERE deleted_at IS NULL;
CREATE INDEX workflow_definitions_triggered ON workflow_definitions (id) WHERE body ? 'on';

CREATE TABLE definition_versions (
  workspace_id uuid NOT NULL,
  definition_id uuid NOT NULL,
  version integer NOT NULL,
  body jsonb NOT NULL,
  saved_by text,
  saved_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (definition_id, version),
  FOREIGN KEY (workspace_id, definition_id) REFERENCES workflow_definitions (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE definition_versions IS 'One version of a saved workflow definition.';

CREATE TABLE schedules (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 100),
  definition_id uuid,
  run jsonb NOT NULL,
  spec jsonb NOT NULL,
  is_intrusive boolean NOT NULL DEFAULT false,
  version integer NOT NULL DEFAULT 1,
  created_by text,
  expected_at timestamptz,
  paused_at timestamptz,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  deleted_at timestamptz,
  UNIQUE (workspace_id, id)
);
COMMENT ON COLUMN schedules.run IS 'Run template: definition, scope, config, priority.';
COMMENT ON COLUMN schedules.expected_at IS 'Earliest firing not yet recorded, if any.';
CREATE UNIQUE INDEX schedules_name ON schedules (workspace_id, name) WHERE deleted_at IS NULL;
CREATE INDEX schedules_expected ON schedules (expected_at) WHERE expected_at IS NOT NULL;

CREATE TABLE schedule_firings (
  schedule_id uuid NOT NULL,
  workspace_id uuid NOT NULL,
  due_at timestamptz NOT NULL,
  outcome text NOT NULL CHECK (outcome IN ('ran', 'skipped', 'buffered', 'missed')),
  reason text,
  run_id uuid,
  workflow_id text,
  requested_by text,
  recorded_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (schedule_id, due_at),
  FOREIGN KEY (workspace_id, schedule_id) REFERENCES schedules (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON COLUMN schedule_firings.workflow_id IS 'Workflow to nudge when a buffered firing may run.';
COMMENT ON COLUMN schedule_firings.requested_by IS 'Set only for manual firings.';
CREATE INDEX schedule_firings_waiting ON schedule_firings (schedule_id) WHERE outcome = 'buffered';

CREATE TABLE pending_triggers (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  workspace_id uuid NOT NULL,
  definition_id uuid NOT NULL,
  hops smallint NOT NULL CHECK (hops > 0),
  event text NOT NULL,
  rule smallint,
  run_id uuid,
  target_id uuid,
  host text,
  project_id uuid,
  input jsonb,
  key text,
  queued_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  CHECK ((target_id IS NULL) = (input IS NOT NULL)),
  FOREIGN KEY (workspace_id, definition_id) REFERENCES workflow_definitions (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, target_id) REFERENCES targets (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, project_id) REFERENCES projects (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE pending_triggers IS 'An event for one definition, deleted when the run it triggers starts.';
COMMENT ON COLUMN pending_triggers.rule IS 'Index of the matching `on` entry in the definition.';
COMMENT ON COLUMN pending_triggers.run_id IS 'The run that caused the event; NULL for a user action.';
COMMENT ON COLUMN pending_triggers.target_id IS 'NULL for an event that gets a run of its own, with `input`.';
COMMENT ON COLUMN pending_triggers.key IS 'The run key that the event waits for.';
COMMENT ON COLUMN pending_triggers.project_id IS 'Project of the run to start, if any.';
CREATE INDEX pending_triggers_project ON pending_triggers (definition_id, hops, project_id)
  WHERE project_id IS NOT NULL;
-- Finding the oldest reads one entry.
CREATE INDEX pending_triggers_by_definition ON pending_triggers (definition_id, hops, queued_at)
  WHERE target_id IS NOT NULL;
CREATE INDEX pending_triggers_events ON pending_triggers (definition_id, id) WHERE target_id IS NULL;
