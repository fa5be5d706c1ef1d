"""Let claims pass over blocked items, and announce new work by its kind."""

from migrations.sql import execute

revision = "item_lines"
down_revision = "waiting_requests"

LINES = """
ALTER TABLE work_items ADD COLUMN blocker text NOT NULL DEFAULT '';
COMMENT ON COLUMN work_items.blocker IS 'What it last waited for. Only decides its place in the index.';
GRANT UPDATE (blocker) ON work_items TO runlane_worker;
DROP INDEX work_items_runnable;
UPDATE work_items SET blocker = 'refused/' || hash_array_extended(refused_by, 0) WHERE refused_by IS NOT NULL;
CREATE INDEX work_items_runnable
  ON work_items (lane, kind, blocker, workspace_id, priority DESC, run_after, id)
  WHERE ended_at IS NULL AND lease_expires_at IS NULL AND open_deps = 0;
"""

ENQUEUE = """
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
  PERFORM pg_notify('runlane_work', left(encode(sha256(convert_to(kind, 'UTF8')), 'hex'), 4));
  RETURN item;
END $$;
"""


def upgrade() -> None:
    execute(LINES)
    execute(ENQUEUE)
