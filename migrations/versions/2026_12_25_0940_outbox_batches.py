"""Store the outbox as one row per batch of events, and replace the `outbox` table with a view of them.

Existing events become batches of one. The view accepts inserts, so processes of the previous version can
still record events.
"""

from migrations.sql import execute

revision = "0940_outbox_batches"
down_revision = "0936_list_indexes"

SQL = """
ALTER TABLE outbox RENAME TO outbox_batches;
ALTER TABLE outbox_batches
  ALTER COLUMN data TYPE jsonb
    USING jsonb_build_array(jsonb_build_array(event_id, type, subject, attributes, data)),
  ALTER COLUMN type TYPE text[] USING ARRAY[type];
ALTER TABLE outbox_batches
  DROP COLUMN event_id, DROP COLUMN subject, DROP COLUMN attributes,
  ADD COLUMN size integer NOT NULL DEFAULT 1;
ALTER TABLE outbox_batches RENAME COLUMN data TO events;
ALTER TABLE outbox_batches RENAME COLUMN type TO types;
ALTER TABLE outbox_batches RENAME COLUMN bus_seq TO last_seq;
ALTER TABLE outbox_batches RENAME CONSTRAINT outbox_pkey TO outbox_batches_pkey;
ALTER INDEX outbox_bus_seq RENAME TO outbox_by_sequence;
COMMENT ON COLUMN outbox_batches.last_seq IS 'Bus position of the last event, assigned by the leading relay.';
COMMENT ON COLUMN outbox_batches.events IS 'One [id, type, subject, attributes, data] array per event.';

DO $$
DECLARE
  part regclass;
BEGIN
  EXECUTE replace(pg_get_functiondef('runlane_ensure_outbox_partitions'::regproc),
                  'public.outbox ', 'public.outbox_batches ');
  EXECUTE replace(replace(pg_get_functiondef('runlane_drop_outbox_partition'::regproc),
                          'public.outbox ', 'public.outbox_batches '), 'bus_seq', 'last_seq');
  FOR part IN SELECT relid FROM pg_partition_tree('outbox_batches') LOOP
    BEGIN
      EXECUTE format('ALTER TABLE %s ALTER COLUMN events SET COMPRESSION lz4', part);
    EXCEPTION WHEN feature_not_supported THEN
      NULL;  -- A server built without LZ4 uses its slower default method.
    END;
  END LOOP;
END $$;

CREATE VIEW outbox WITH (security_invoker = true) AS
SELECT b.id * 1000 + e.position AS id, b.created_at, b.workspace_id, (e.event ->> 0)::uuid AS event_id,
  e.event ->> 1 AS type, e.event ->> 2 AS subject, e.event -> 3 AS attributes, e.event -> 4 AS data,
  b.occurred_at, b.last_seq - b.size + e.position AS bus_seq,
  b.last_seq AS batch_last_seq, b.types AS batch_types
FROM outbox_batches b, jsonb_array_elements(b.events) WITH ORDINALITY AS e (event, position);
COMMENT ON VIEW outbox IS 'One row per event. Only workspace_id, created_at and batch_last_seq are indexed.';

CREATE FUNCTION runlane_insert_outbox_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF num_nulls(NEW.event_id, NEW.type, NEW.subject, NEW.data) > 0 THEN
    RAISE not_null_violation USING MESSAGE = 'An event needs an event_id, a type, a subject and data.';
  END IF;
  INSERT INTO public.outbox_batches (created_at, occurred_at, workspace_id, last_seq, types, events)
  VALUES (coalesce(NEW.created_at, clock_timestamp()), coalesce(NEW.occurred_at, clock_timestamp()),
          NEW.workspace_id, NEW.bus_seq, ARRAY[NEW.type],
          jsonb_build_array(jsonb_build_array(
            NEW.event_id, NEW.type, NEW.subject, coalesce(NEW.attributes, '{}'), NEW.data)));
  RETURN NEW;
END $$;
CREATE TRIGGER insert_event INSTEAD OF INSERT ON outbox
  FOR EACH ROW EXECUTE FUNCTION runlane_insert_outbox_event();
GRANT SELECT, INSERT ON outbox TO runlane_api, runlane_system;
"""


def upgrade() -> None:
    execute(SQL)
