-- Targets and projects.

-- An asset belongs to every target whose path is a prefix of its own. A dot ends each prefix that can be a target:
-- a label, or one of the last ten bits (1,024 addresses).
CREATE FUNCTION runlane_path(network uuid, value text) RETURNS text LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
AS $$
DECLARE
  root text := coalesce(network::text, '');
  bits text;
BEGIN
  IF NOT pg_input_is_valid(value, 'inet') THEN
    RETURN root || '/' || array_to_string(array_reverse(string_to_array(value, '.')), '.') || '.';
  END IF;
  bits := ('x' || encode(substr(inet_send(value::inet), 5), 'hex'))::varbit::text;
  RETURN root || ':' || left(bits, -10) || '.'
    || regexp_replace(substr(left(bits, masklen(value::inet)), length(bits) - 9), '.', '\&.', 'g');
END $$;

CREATE FUNCTION runlane_path_prefixes(path text) RETURNS text[]
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
DECLARE
  part text;
  prefix text := '';
  prefixes text[];
BEGIN
  FOREACH part IN ARRAY string_to_array(left(path, -1), '.') LOOP
    prefix := prefix || part || '.';
    prefixes := prefixes || prefix;
  END LOOP;
  RETURN prefixes;
END $$;

CREATE TABLE targets (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  kind text NOT NULL CHECK (kind IN ('domain', 'ip', 'cidr')),
  value text NOT NULL CHECK (length(value) BETWEEN 1 AND 253),
  network_id uuid,
  tags text[] NOT NULL DEFAULT '{}',
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  deleted_at timestamptz,
  path text COLLATE "C"
    GENERATED ALWAYS AS (CASE WHEN deleted_at IS NULL THEN runlane_path(network_id, value) END) STORED,
  path_end text COLLATE "C"
    GENERATED ALWAYS AS (CASE WHEN deleted_at IS NULL THEN runlane_path(network_id, value) END || '~') STORED,
  UNIQUE (workspace_id, id),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
);
CREATE UNIQUE INDEX targets_value ON targets (workspace_id, value, network_id) NULLS NOT DISTINCT
  WHERE deleted_at IS NULL;
CREATE INDEX targets_network ON targets (network_id) WHERE network_id IS NOT NULL;
-- Inventory lists exclude these.
CREATE INDEX targets_deleted ON targets (workspace_id, id) WHERE deleted_at IS NOT NULL;
CREATE INDEX targets_path ON targets (workspace_id, path) WHERE path IS NOT NULL;

CREATE TABLE projects (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 100),
  version integer NOT NULL DEFAULT 1,
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  updated_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  due_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  evaluation_cursor uuid,
  needs_reevaluation boolean NOT NULL DEFAULT false,
  owner_id uuid,
  days_to_fix jsonb NOT NULL DEFAULT '{}' CHECK (jsonb_typeof(days_to_fix) = 'object'),
  weekly_summary boolean NOT NULL DEFAULT false,
  summarized_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  deleted_at timestamptz,
  UNIQUE (workspace_id, id),
  FOREIGN KEY (workspace_id, owner_id) REFERENCES members (workspace_id, id) ON DELETE SET NULL (owner_id)
);
COMMENT ON COLUMN projects.updated_at IS 'When its rules were last edited.';
COMMENT ON COLUMN projects.due_at IS 'When membership is next evaluated.';
COMMENT ON COLUMN projects.evaluation_cursor IS 'Last evaluated asset; NULL before the first.';
COMMENT ON COLUMN projects.needs_reevaluation IS 'Inputs changed during the current pass.';
COMMENT ON COLUMN projects.days_to_fix IS 'Days by severity. A severity that is missing gets no due date.';
CREATE UNIQUE INDEX projects_name ON projects (workspace_id, name) WHERE deleted_at IS NULL;
CREATE INDEX projects_due ON projects (due_at) WHERE deleted_at IS NULL;

CREATE TABLE project_rules (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  project_id uuid NOT NULL,
  kind text NOT NULL
    CHECK (kind IN ('domain', 'cidr', 'target', 'tag', 'port', 'technology', 'severity')),
  value text NOT NULL CHECK (length(value) BETWEEN 1 AND 253),
  UNIQUE (workspace_id, id),
  UNIQUE (project_id, kind, value),
  FOREIGN KEY (workspace_id, project_id) REFERENCES projects (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE project_rules IS 'A project rule. An asset that matches any rule belongs to the project.';

CREATE TABLE sources (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 50),
  kind text NOT NULL,
  url text,
  secret text,
  zones text[] NOT NULL,
  regions text[] NOT NULL,
  file bytea,
  network_id uuid,
  create_targets boolean NOT NULL,
  interval_hours integer NOT NULL CHECK (interval_hours > 0),
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  requested_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  item_id uuid,
  error text,
  warning text,
  synced_at timestamptz,
  hosts integer NOT NULL DEFAULT 0,
  outside integer NOT NULL DEFAULT 0,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, name),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
);

CREATE TABLE source_records (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  source_id uuid NOT NULL,
  name text NOT NULL,
  type text NOT NULL,
  value text NOT NULL,
  path text COLLATE "C" NOT NULL,
  is_dangling boolean NOT NULL,
  is_released boolean NOT NULL DEFAULT false,
  is_outside boolean NOT NULL,
  dangling_reason text,
  UNIQUE (source_id, name, type, value),
  FOREIGN KEY (workspace_id, source_id) REFERENCES sources (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX source_records_by_path ON source_records (workspace_id, path);
CREATE INDEX source_records_by_value ON source_records (value, workspace_id);
CREATE INDEX source_records_released ON source_records (workspace_id) WHERE is_released;
CREATE INDEX source_records_outside ON source_records (source_id, name) WHERE is_outside;
CREATE INDEX source_records_dangling ON source_records (source_id, name) WHERE dangling_reason IS NOT NULL;
