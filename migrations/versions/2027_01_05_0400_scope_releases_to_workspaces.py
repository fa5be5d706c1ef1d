"""Let releases and task names belong to workspaces.

The table `releases` stays for the workers of 0.3.0, which may outlive the upgrade. Triggers copy what they
deploy.
"""

from migrations.sql import execute

revision = "workspace_releases"
down_revision = "late_successes"

_TABLES = """
CREATE TABLE workspace_releases (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL,
  application text NOT NULL,
  revision text NOT NULL,
  modules text[] NOT NULL,
  workflows jsonb NOT NULL,
  previous text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  current_since timestamptz,
  PRIMARY KEY (workspace_id, name)
);
COMMENT ON TABLE workspace_releases IS 'One version of an application, with its workflows in one workspace.';
CREATE UNIQUE INDEX workspace_releases_current ON workspace_releases (workspace_id, application)
  WHERE current_since IS NOT NULL;

DROP TABLE release_tasks -- expand-only: no release has had this table, and starting workers fill it again
;
CREATE TABLE release_tasks (
  workspace_id uuid NOT NULL,
  release text NOT NULL,
  name text NOT NULL,
  types jsonb NOT NULL,
  modules text[] NOT NULL,
  queues text[] NOT NULL,
  PRIMARY KEY (workspace_id, release, name),
  FOREIGN KEY (workspace_id, release) REFERENCES workspace_releases ON DELETE CASCADE
);
COMMENT ON TABLE release_tasks IS 'A task or step function that a worker of a release has loaded.';
CREATE INDEX release_tasks_name ON release_tasks (workspace_id, name);

CREATE TABLE worker_releases (
  worker text NOT NULL REFERENCES release_workers ON DELETE CASCADE,
  workspace_id uuid NOT NULL,
  release text NOT NULL,
  digests text[] NOT NULL,
  PRIMARY KEY (worker, workspace_id),
  FOREIGN KEY (workspace_id, release) REFERENCES workspace_releases ON DELETE CASCADE
);
COMMENT ON TABLE worker_releases IS 'The release to which a queue worker belongs in one workspace.';
CREATE INDEX worker_releases_by_release ON worker_releases (workspace_id, release);

ALTER TABLE release_workers ALTER release DROP NOT NULL, ALTER digests SET DEFAULT '{}'
  -- expand-only: 0.3.0 always sets both, and its joins skip a row without a release
;
ALTER TABLE release_workers ADD role text NOT NULL DEFAULT session_user, ADD workspace_ids uuid[],
  ADD code text, ADD is_forced boolean NOT NULL DEFAULT false, ADD answered_at timestamptz, ADD refusal text;
ALTER TABLE work_kinds ADD role text NOT NULL DEFAULT session_user, ADD workspace_ids uuid[];

GRANT SELECT, INSERT, UPDATE, DELETE ON workspace_releases, release_tasks, worker_releases TO runlane_system;
GRANT SELECT ON workspace_releases, release_tasks, worker_releases TO runlane_api;
"""

_OWN_WORKSPACE = "nullif(current_setting('runlane.workspace', true), '')::uuid"

_NEW_TABLE_POLICY = f"""
CALL runlane_enable_row_security('{{0}}');
CREATE POLICY tenant_read ON {{0}} FOR SELECT TO runlane_api USING (workspace_id = {_OWN_WORKSPACE});
"""

_OLD_TABLE_POLICY = f"""
CALL runlane_enable_row_security('{{0}}') -- expand-only: the table is small, and old rows stay visible
;
CREATE POLICY tenant_read ON {{0}} FOR SELECT TO runlane_api
  USING (workspace_ids IS NULL OR {_OWN_WORKSPACE} = ANY (workspace_ids)) -- expand-only: as above
;
"""

# A release of 0.3.0 has the workflows of all workspaces. `workspace` is a name, an ID, `*`, or null for the
# oldest one. A row without a revision only tells 0.3.0 that a newer worker has taken over.
_ADOPTION = """
CREATE FUNCTION runlane_adopt_release(legacy releases, is_deployed boolean) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  oldest uuid := (SELECT id FROM workspaces WHERE deleted_at IS NULL ORDER BY created_at LIMIT 1);
  workspace uuid;
  own jsonb;
BEGIN
  FOR workspace, own IN
    SELECT s.id, (SELECT jsonb_object_agg(key, value) FROM jsonb_each(legacy.workflows)
                  WHERE coalesce(value -> 'spec' ->> 'workspace', oldest::text) IN ('*', s.name, s.id::text))
    FROM workspaces s WHERE s.deleted_at IS NULL AND legacy.revision <> ''
  LOOP
    CONTINUE WHEN own IS NULL AND NOT EXISTS (
      SELECT FROM workflow_definitions
      WHERE workspace_id = workspace AND declaration ->> 'application' = legacy.application);
    INSERT INTO workspace_releases (workspace_id, name, application, revision, modules, workflows, previous,
                                    created_at)
    VALUES (workspace, legacy.name, legacy.application, legacy.revision, legacy.modules, coalesce(own, '{}'),
            legacy.previous, legacy.created_at)
    ON CONFLICT (workspace_id, name) DO UPDATE SET modules = excluded.modules, workflows = excluded.workflows;
    CONTINUE WHEN NOT is_deployed;
    UPDATE workspace_releases SET current_since = NULL
    WHERE workspace_id = workspace AND application = legacy.application AND current_since IS NOT NULL;
    UPDATE workspace_releases SET current_since = legacy.current_since
    WHERE workspace_id = workspace AND name = legacy.name;
  END LOOP;
END $$;
REVOKE ALL ON FUNCTION runlane_adopt_release FROM PUBLIC;
GRANT EXECUTE ON FUNCTION runlane_adopt_release TO runlane_system;

CREATE FUNCTION runlane_copy_release() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
  is_deployed boolean := NEW.current_since IS NOT NULL;
BEGIN
  IF is_deployed OR NEW.workflows IS DISTINCT FROM OLD.workflows THEN
    PERFORM runlane_adopt_release(NEW, is_deployed);
  END IF;
  RETURN NULL;
END $$;
CREATE TRIGGER copy_release AFTER INSERT OR UPDATE ON releases
  FOR EACH ROW EXECUTE FUNCTION runlane_copy_release() -- expand-only: it writes only new tables
;

CREATE FUNCTION runlane_copy_release_worker() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO worker_releases (worker, workspace_id, release, digests)
  SELECT NEW.worker, workspace_id, name, NEW.digests FROM workspace_releases WHERE name = NEW.release;
  RETURN NULL;
END $$;
CREATE TRIGGER copy_release_worker AFTER INSERT ON release_workers FOR EACH ROW
  WHEN (NEW.release IS NOT NULL) EXECUTE FUNCTION runlane_copy_release_worker() -- expand-only: as above
;

CREATE OR REPLACE FUNCTION runlane_fence_registration() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF EXISTS (SELECT FROM workspace_releases WHERE application = NEW.registration ->> 'application') THEN
    RAISE 'A worker of Runlane 0.2.0 cannot register the workflow %. Upgrade or stop that worker.', NEW.name;
  END IF;
  RETURN NEW;
END $$ -- expand-only: it only reads the new table instead of the old one
;

SELECT runlane_adopt_release(r, r.current_since IS NOT NULL) FROM releases r -- expand-only: as above
;
INSERT INTO worker_releases (worker, workspace_id, release, digests)
SELECT w.worker, r.workspace_id, r.name, w.digests
FROM release_workers w JOIN workspace_releases r ON r.name = w.release;
"""

_ENQUEUE = """
CREATE POLICY enqueue ON work_kinds FOR SELECT TO CURRENT_USER USING (true) -- expand-only: it only permits
;
CREATE OR REPLACE FUNCTION runlane_enqueue(
  workspace text, kind text, payload jsonb DEFAULT '{}', delay interval DEFAULT '0')
RETURNS uuid LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  item uuid := uuidv7();
  matches uuid[];
  versions jsonb[];
  spec jsonb;
  per text[];
  field jsonb;
BEGIN
  PERFORM set_config('runlane.enqueue_in', workspace, true);
  matches := ARRAY(
    SELECT id FROM public.workspaces WHERE workspace IN (id::text, name) AND deleted_at IS NULL);
  versions := ARRAY(
    SELECT k.spec FROM public.work_kinds k
    WHERE k.name = kind AND (k.workspace_ids IS NULL OR matches[1] = ANY (k.workspace_ids))
    ORDER BY least(k.live_until, statement_timestamp()) DESC, k.registered_at DESC);
  spec := versions[1];
  per := (SELECT string_to_array(v ->> 'per', '.') FROM unnest(versions) AS v
          WHERE coalesce(v ->> 'concurrency', v ->> 'rate', v ->> 'per') IS NOT NULL LIMIT 1);
  field := coalesce(payload -> per[1], spec #> ARRAY['payload_schema', 'properties', per[1], 'default']);
  IF cardinality(matches) <> 1 THEN
    RAISE invalid_parameter_value USING MESSAGE =
      format('%s workspaces match %L. Pass the id of a workspace.', cardinality(matches), workspace);
  ELSIF spec IS NULL THEN
    RAISE invalid_parameter_value USING MESSAGE =
      format('Unknown work kind %L. Load its module with --app.', kind);
  ELSIF (delay BETWEEN '0' AND '366 days') IS NOT TRUE THEN
    RAISE invalid_parameter_value USING MESSAGE =
      format('The delay must be from 0 to 366 days, not %L.', delay);
  ELSIF jsonb_typeof(payload) IS DISTINCT FROM 'object' OR octet_length(payload::text) > 262144
      OR payload @? 'strict $.**{17}' OR payload @? 'strict $.** ? (@.abs() > 9223372036854775807)' THEN
    RAISE invalid_parameter_value USING MESSAGE =
      'The payload must be a JSON object with at most 256 KiB, 16 levels and 64-bit numbers.';
  END IF;
  INSERT INTO public.work_items (workspace_id, id, kind, lane, status, priority, run_after, limit_key)
  VALUES (matches[1], item, kind, spec ->> 'lane', 'runnable', (spec ->> 'priority')::int,
    clock_timestamp() + delay,
    CASE WHEN per IS NOT NULL THEN public.runlane_limit_key(coalesce(field #> per[2:], 'null')) END);
  INSERT INTO public.work_item_details (workspace_id, item_id, payload, provenance)
  VALUES (matches[1], item, payload, jsonb_build_object('role', session_user));
  PERFORM pg_notify('runlane_work', '');
  RETURN item;
END $$ -- expand-only: it takes the same arguments, and a task of 0.3.0 belongs to all workspaces
;
"""


def upgrade() -> None:
    execute(_TABLES)
    for name in ("workspace_releases", "release_tasks", "worker_releases"):
        execute(_NEW_TABLE_POLICY.format(name))
    for name in ("release_workers", "work_kinds"):
        execute(_OLD_TABLE_POLICY.format(name))
    execute(_ADOPTION)
    execute(_ENQUEUE)
