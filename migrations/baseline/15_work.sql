-- The work queue.

CREATE TABLE work_kinds (
  name text NOT NULL,
  spec jsonb NOT NULL,
  registered_at timestamptz NOT NULL,
  worker text NOT NULL,
  modules text[] NOT NULL,
  lanes text[] NOT NULL,
  live_until timestamptz NOT NULL,
  triggered_since timestamptz,
  PRIMARY KEY (name, worker)
);
COMMENT ON TABLE work_kinds IS 'A work kind that a queue worker has loaded from an application.';

-- A row is small and permanent; only details and attempts are archived. `lease_token` outlives the lease so that a
-- late completion can be verified. Autovacuum runs after a fixed number of dead rows and always includes the
-- indexes, because the table only grows and claims must skip dead index entries.
CREATE TABLE work_items (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  id uuid NOT NULL DEFAULT uuidv7(),
  kind text NOT NULL CHECK (length(kind) BETWEEN 1 AND 200),
  lane text NOT NULL CHECK (length(lane) BETWEEN 1 AND 100),
  status text NOT NULL
    CHECK (status IN ('pending', 'runnable', 'running', 'done', 'failed', 'cancelled')),
  priority integer NOT NULL,
  key text CHECK (length(key) BETWEEN 1 AND 255),
  body_hash bytea CHECK (length(body_hash) = 32),
  label text CHECK (length(label) BETWEEN 1 AND 255),
  open_deps integer NOT NULL DEFAULT 0 CHECK (open_deps >= 0),
  run_after timestamptz NOT NULL DEFAULT clock_timestamp(),
  attempt integer NOT NULL DEFAULT 0 CHECK (attempt >= 0),
  failures integer NOT NULL DEFAULT 0 CHECK (failures >= 0),
  losses integer NOT NULL DEFAULT 0 CHECK (losses >= 0),
  epoch integer NOT NULL DEFAULT 0 CHECK (epoch >= 0),
  lease_token uuid,
  lease_expires_at timestamptz,
  worker text,
  reason text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  ended_at timestamptz,
  archived_at timestamptz,
  aged integer NOT NULL DEFAULT 0 CHECK (aged >= 0),
  -- Attempts before the latest manual retry.
  earlier_attempts integer NOT NULL DEFAULT 0,
  refused_by text[],
  limit_key bigint,
  predecessor_id uuid,
  is_unrepeatable boolean NOT NULL DEFAULT false,
  -- The limits toward which the latest claim counts while it runs.
  held_limits text[],
  PRIMARY KEY (workspace_id, id),
  CHECK ((key IS NULL) = (body_hash IS NULL)),
  CHECK ((status IN ('done', 'failed', 'cancelled')) = (ended_at IS NOT NULL)),
  CHECK ((status = 'running') = (lease_expires_at IS NOT NULL)),
  CHECK (status <> 'running' OR (lease_token IS NOT NULL AND worker IS NOT NULL AND attempt > 0)),
  CHECK (CASE status WHEN 'pending' THEN open_deps > 0 WHEN 'cancelled' THEN true ELSE open_deps = 0 END),
  CHECK (archived_at IS NULL OR ended_at IS NOT NULL)
) WITH (autovacuum_vacuum_threshold = 5000, autovacuum_analyze_scale_factor = 0.02,
        autovacuum_vacuum_scale_factor = 0, vacuum_index_cleanup = on);
COMMENT ON COLUMN work_items.key IS 'Idempotency key; never expires.';
COMMENT ON COLUMN work_items.body_hash IS 'SHA-256 of the request that used the key.';
COMMENT ON COLUMN work_items.label IS 'Subject of the item, as named by its producer.';
COMMENT ON COLUMN work_items.open_deps IS 'Unfinished dependencies; at least the unsatisfied edges.';
COMMENT ON COLUMN work_items.attempt IS 'Incremented by each claim, never reset.';
COMMENT ON COLUMN work_items.failures IS 'Transient failures since the enqueue or manual retry.';
COMMENT ON COLUMN work_items.losses IS 'Consecutive claims whose worker never reported back.';
COMMENT ON COLUMN work_items.epoch IS 'Number of manual retries.';
COMMENT ON COLUMN work_items.lease_token IS 'Token of the last claim, unless that claim was voided.';
COMMENT ON COLUMN work_items.worker IS 'Worker incarnation that claimed it last.';
COMMENT ON COLUMN work_items.reason IS 'Why it failed or was cancelled.';
COMMENT ON COLUMN work_items.predecessor_id IS 'Previous holder of the key, which must end before this item starts.';
COMMENT ON COLUMN work_items.is_unrepeatable IS 'An attempt that may run at most once has started.';
COMMENT ON COLUMN work_items.aged IS 'Priority gained through ageing.';
CREATE UNIQUE INDEX work_items_key ON work_items (workspace_id, key) WHERE key IS NOT NULL;
CREATE INDEX work_items_label ON work_items (workspace_id, label, id) WHERE label IS NOT NULL;
CREATE INDEX work_items_list ON work_items (workspace_id, status, id);
-- By ID, so that a sweep can page past a bad row.
CREATE INDEX work_items_archival ON work_items (id, ended_at)
  WHERE ended_at IS NOT NULL AND archived_at IS NULL;
-- Each claim checks these for quarantine candidates.
CREATE INDEX work_items_lost ON work_items (losses) WHERE losses > 0 AND ended_at IS NULL;
CREATE INDEX work_items_leases ON work_items (lease_expires_at, workspace_id)
  WHERE lease_expires_at IS NOT NULL;
-- Counts ended items without reading the table.
CREATE INDEX work_items_ended ON work_items (workspace_id, lane, kind, status) WHERE ended_at IS NOT NULL;
-- Finds the item whose turn it is in an ordered key.
CREATE INDEX work_items_order ON work_items (limit_key, workspace_id, kind, id)
  WHERE limit_key IS NOT NULL AND ended_at IS NULL;
-- In claim order: workspace first, so that a claim never reads through the backlog of another workspace. This
-- predicate and that of work_items_leases avoid `status`: with statistics from an idle queue, the planner would
-- choose work_items_list and read a whole burst for each claim.
CREATE INDEX work_items_runnable ON work_items (lane, workspace_id, priority DESC, run_after, id)
  WHERE ended_at IS NULL AND lease_expires_at IS NULL AND open_deps = 0;

CREATE TABLE work_item_edges (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  dep_id uuid NOT NULL,
  satisfied_at timestamptz,
  ordinal integer NOT NULL DEFAULT 0,
  PRIMARY KEY (workspace_id, item_id, dep_id),
  CHECK (item_id <> dep_id),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, dep_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE
) WITH (fillfactor = 90);
COMMENT ON TABLE work_item_edges IS 'A dependency of a work item. A failed dependency is a barrier.';
CREATE INDEX work_item_edges_dependents ON work_item_edges (workspace_id, dep_id);

CREATE TABLE work_item_details (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  payload jsonb NOT NULL,
  provenance jsonb NOT NULL DEFAULT '{}',
  usage jsonb NOT NULL DEFAULT '{}',
  progress jsonb,
  last_error text,
  result jsonb,
  PRIMARY KEY (workspace_id, item_id),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE
) WITH (fillfactor = 80);
COMMENT ON TABLE work_item_details IS 'The payload and progress of an unarchived work item.';
COMMENT ON COLUMN work_item_details.provenance IS 'Origin of the item.';
COMMENT ON COLUMN work_item_details.usage IS 'Resource usage summed over all attempts.';
COMMENT ON COLUMN work_item_details.result IS 'The value that the handler returned.';

CREATE TABLE work_attempts (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  attempt integer NOT NULL CHECK (attempt > 0),
  epoch integer NOT NULL,
  token uuid NOT NULL,
  worker text NOT NULL,
  claimed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  lease_until timestamptz NOT NULL,
  ended_at timestamptz,
  outcome text
    CHECK (outcome IN ('done', 'late_done', 'failed', 'retried', 'expired', 'released', 'cancelled')),
  error text,
  usage jsonb,
  -- Prefetched: losing it does not count toward quarantine.
  may_be_unstarted boolean,
  log text,
  PRIMARY KEY (workspace_id, item_id, attempt),
  CHECK ((ended_at IS NULL) = (outcome IS NULL)),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE
) WITH (fillfactor = 70);
COMMENT ON TABLE work_attempts IS 'One claim of an unarchived work item and its outcome.';
COMMENT ON COLUMN work_attempts.lease_until IS 'Initial lease expiry; the final one once the attempt ends.';

CREATE TABLE work_starts (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  token uuid NOT NULL,
  limit_name text NOT NULL,
  limit_key bigint,
  expires_at timestamptz NOT NULL,
  PRIMARY KEY (workspace_id, token, limit_name)
);
COMMENT ON TABLE work_starts IS 'A claim that counts toward a rate limit.';
CREATE INDEX work_starts_expiry ON work_starts (limit_name, expires_at);

CREATE TABLE work_dead_letters (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  epoch integer NOT NULL,
  attempt integer NOT NULL,
  kind text NOT NULL,
  reason text NOT NULL,
  error text NOT NULL,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (workspace_id, item_id, epoch),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE work_dead_letters IS 'A permanent failure of a work item, kept after a manual retry.';
CREATE INDEX work_dead_letters_list ON work_dead_letters (workspace_id, created_at, item_id, epoch);

CREATE TABLE work_item_archive (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  details jsonb NOT NULL,
  attempts jsonb NOT NULL,
  PRIMARY KEY (workspace_id, item_id),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE work_item_archive IS 'The details and attempts of an archived work item.';

-- Tasks that share a limit may type its key differently, so 7 and "7" are the same key.
CREATE FUNCTION runlane_limit_key(key jsonb) RETURNS bigint LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN jsonb_hash_extended(CASE WHEN key #>> '{}' ~ '^(0|-?[1-9][0-9]{0,19})$' THEN (key #>> '{}')::jsonb ELSE key END, 0);

-- Enqueues an item in an application's own transaction. `public` is not on the search path, because a caller that
-- may create objects there could overload a built-in function and run it as the owner.
CREATE FUNCTION runlane_enqueue(workspace text, kind text, payload jsonb DEFAULT '{}', delay interval DEFAULT '0')
RETURNS uuid LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  item uuid := uuidv7();
  matches uuid[];
  versions jsonb[] := ARRAY(SELECT k.spec FROM public.work_kinds k WHERE k.name = kind
                            ORDER BY least(k.live_until, statement_timestamp()) DESC, k.registered_at DESC);
  spec jsonb := versions[1];
  per text[] := (SELECT string_to_array(v ->> 'per', '.') FROM unnest(versions) AS v
                 WHERE coalesce(v ->> 'concurrency', v ->> 'rate', v ->> 'per') IS NOT NULL LIMIT 1);
  field jsonb := coalesce(payload -> per[1], spec #> ARRAY['payload_schema', 'properties', per[1], 'default']);
BEGIN
  PERFORM set_config('runlane.enqueue_in', workspace, true);
  matches := ARRAY(SELECT id FROM public.workspaces WHERE workspace IN (id::text, name) AND deleted_at IS NULL);
  IF cardinality(matches) <> 1 THEN
    RAISE invalid_parameter_value USING MESSAGE =
      format('%s workspaces match %L. Pass the id of a workspace.', cardinality(matches), workspace);
  ELSIF spec IS NULL THEN
    RAISE invalid_parameter_value USING MESSAGE =
      format('Unknown work kind %L. Load its module with --app.', kind);
  ELSIF (delay BETWEEN '0' AND '366 days') IS NOT TRUE THEN
    RAISE invalid_parameter_value USING MESSAGE = format('The delay must be from 0 to 366 days, not %L.', delay);
  ELSIF jsonb_typeof(payload) IS DISTINCT FROM 'object' OR octet_length(payload::text) > 262144
      OR payload @? 'strict $.**{17}' OR payload @? 'strict $.** ? (@.abs() > 9223372036854775807)' THEN
    RAISE invalid_parameter_value USING MESSAGE =
      'The payload must be a JSON object with at most 256 KiB, 16 levels and 64-bit numbers.';
  END IF;
  INSERT INTO public.work_items (workspace_id, id, kind, lane, status, priority, run_after, limit_key)
  VALUES (matches[1], item, kind, spec ->> 'lane', 'runnable', (spec ->> 'priority')::int, clock_timestamp() + delay,
    CASE WHEN per IS NOT NULL THEN public.runlane_limit_key(coalesce(field #> per[2:], 'null')) END);
  INSERT INTO public.work_item_details (workspace_id, item_id, payload, provenance)
  VALUES (matches[1], item, payload, jsonb_build_object('role', session_user));
  PERFORM pg_notify('runlane_work', '');
  RETURN item;
END $$;
