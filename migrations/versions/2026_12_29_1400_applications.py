"""Register work kinds per worker, and add limits per key, ordered dependencies and `runlane_enqueue`."""

from migrations.sql import execute, secure_tenant

revision = "1400_applications"
down_revision = "1390_list_counts"

TABLES = """
DELETE FROM work_kinds;
ALTER TABLE work_kinds
  ADD COLUMN worker text NOT NULL,
  ADD COLUMN origin text NOT NULL,
  ADD COLUMN lanes text[] NOT NULL,
  ADD COLUMN live_until timestamptz NOT NULL,
  ADD COLUMN triggered_since timestamptz,
  DROP CONSTRAINT work_kinds_pkey,
  ADD PRIMARY KEY (name, worker);
ALTER TABLE work_items ADD COLUMN refused_by text[], ADD COLUMN limit_key bigint;
ALTER TABLE work_item_edges ADD COLUMN ordinal integer NOT NULL DEFAULT 0;

CREATE TABLE work_starts (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  token uuid NOT NULL,
  kind text NOT NULL,
  limit_key bigint,
  expires_at timestamptz NOT NULL,
  PRIMARY KEY (workspace_id, token)
);
COMMENT ON TABLE work_starts IS 'A claim that counts toward the rate limit of its kind.';
CREATE INDEX work_starts_expiry ON work_starts (kind, expires_at);
GRANT SELECT, INSERT, UPDATE, DELETE ON work_starts TO runlane_system, runlane_api;
"""

# Row-level security also applies to the function's owner. `public` is not on the search path, because a caller
# that may create objects there could overload a built-in function and run it as the owner.
FUNCTION = """
CREATE POLICY enqueue ON work_items FOR INSERT TO CURRENT_USER WITH CHECK (true);
CREATE POLICY enqueue ON work_item_details FOR INSERT TO CURRENT_USER WITH CHECK (true);
CREATE POLICY enqueue ON workspaces FOR SELECT TO CURRENT_USER
  USING (current_setting('runlane.enqueue_in', true) IN (id::text, name));

CREATE FUNCTION runlane_enqueue(workspace text, kind text, payload jsonb DEFAULT '{}', delay interval DEFAULT '0')
RETURNS uuid LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  item uuid := uuidv7();
  matches uuid[];
  spec jsonb := (SELECT k.spec FROM public.work_kinds k WHERE k.name = kind
                 ORDER BY least(k.live_until, statement_timestamp()) DESC, k.registered_at DESC LIMIT 1);
  per text := spec ->> 'per';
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
    jsonb_hash_extended(coalesce(payload -> per, spec #> ARRAY['payload_schema', 'properties', per, 'default']), 0));
  INSERT INTO public.work_item_details (workspace_id, item_id, payload, provenance)
  VALUES (matches[1], item, payload, jsonb_build_object('role', session_user));
  PERFORM pg_notify('runlane_work', '');
  RETURN item;
END $$;
REVOKE ALL ON FUNCTION runlane_enqueue FROM PUBLIC;
"""


def upgrade() -> None:
    execute(TABLES)
    execute(secure_tenant("work_starts"))
    execute(FUNCTION)
