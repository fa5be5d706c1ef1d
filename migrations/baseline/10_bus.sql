-- The outbox, the bus's position, and the lanes' checkpoints and dead letters.

-- One row per batch of events, partitioned by day so that retention can drop partitions.
CREATE TABLE outbox_batches (
  id bigint GENERATED ALWAYS AS IDENTITY,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  workspace_id uuid NOT NULL,
  types text[] NOT NULL,
  events json NOT NULL,  -- Cheaper than jsonb to write and to read back whole.
  occurred_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  last_seq bigint,
  size integer NOT NULL DEFAULT 1,
  length integer NOT NULL DEFAULT 0,
  template_fields text[],
  template_ids uuid[] STORAGE EXTERNAL,  -- Random ids cannot be compressed.
  PRIMARY KEY (created_at, id)
) PARTITION BY RANGE (created_at);
CREATE INDEX outbox_unsequenced ON outbox_batches (id) WHERE last_seq IS NULL;
CREATE INDEX outbox_unsequenced_by_workspace ON outbox_batches (workspace_id, id) WHERE last_seq IS NULL;
CREATE INDEX outbox_by_sequence ON outbox_batches (last_seq) WHERE last_seq IS NOT NULL;
CREATE INDEX outbox_by_workspace ON outbox_batches (workspace_id, last_seq) WHERE last_seq IS NOT NULL;
COMMENT ON COLUMN outbox_batches.id IS 'Assigned under the row lock of the subject, which orders its events.';
COMMENT ON COLUMN outbox_batches.events IS
  'One [id, type, subject, attributes, data] array per event, or one template: see template_fields.';
COMMENT ON COLUMN outbox_batches.last_seq IS 'Bus position of the last event, assigned by the leading relay.';
COMMENT ON COLUMN outbox_batches.length IS 'Characters of JSON in all events, or 0 if unknown.';
COMMENT ON COLUMN outbox_batches.template_fields IS
  'If events holds a single template, the payload fields that differ. The first one also ends the subject.';
COMMENT ON COLUMN outbox_batches.template_ids IS 'For each event, its id and the values of template_fields.';

DO $$ BEGIN
  ALTER TABLE outbox_batches ALTER events SET COMPRESSION lz4;
EXCEPTION WHEN feature_not_supported THEN  -- The server was built without LZ4.
  ALTER TABLE outbox_batches ALTER events SET COMPRESSION pglz;
END $$;

CREATE TABLE outbox_default PARTITION OF outbox_batches DEFAULT;

CREATE FUNCTION runlane_ensure_outbox_partitions(days integer) RETURNS integer
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, public, pg_temp AS $$
DECLARE
  day date;
  made integer := 0;
BEGIN
  FOR day IN SELECT generate_series(current_date, current_date + days, interval '1 day')::date LOOP
    IF to_regclass(format('public.outbox_%s', to_char(day, 'YYYYMMDD'))) IS NULL THEN
      BEGIN
        EXECUTE format('CREATE TABLE public.outbox_%s PARTITION OF public.outbox_batches FOR VALUES FROM (%L) TO (%L)',
                       to_char(day, 'YYYYMMDD'), day::timestamptz, (day + 1)::timestamptz);
        made := made + 1;
      EXCEPTION WHEN check_violation THEN
        -- The default partition already has rows for this day. Continue with the next.
        RAISE NOTICE 'events of % stay in the default partition', day;
      END;
    END IF;
  END LOOP;
  RETURN made;
END $$;
SET LOCAL TIME ZONE 'UTC';
SELECT runlane_ensure_outbox_partitions(7);

CREATE FUNCTION runlane_expand_events(template jsonb, fields text[], ids uuid[]) RETURNS jsonb
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
DECLARE
  width integer := cardinality(fields) + 1;
  texts text[] := ids;
BEGIN
  RETURN (
    SELECT jsonb_agg(jsonb_build_array(
      texts[n], template -> 1, (template ->> 2) || texts[n + 1], template -> 3,
      (template -> 4) || jsonb_object(fields, texts[n + 1 : n + width - 1])))
    FROM generate_series(1, cardinality(texts), width) AS n);
END $$;

CREATE VIEW outbox WITH (security_invoker = true) AS
SELECT b.id * 1000 + e.position AS id, b.created_at, b.workspace_id, (e.event ->> 0)::uuid AS event_id,
  e.event ->> 1 AS type, e.event ->> 2 AS subject, e.event -> 3 AS attributes, e.event -> 4 AS data,
  b.occurred_at, b.last_seq - b.size + e.position AS bus_seq,
  b.last_seq AS batch_last_seq, b.types AS batch_types
FROM outbox_batches b, jsonb_array_elements(
  CASE WHEN b.template_fields IS NULL THEN b.events::jsonb
       ELSE runlane_expand_events(b.events::jsonb -> 0, b.template_fields, b.template_ids) END
) WITH ORDINALITY AS e (event, position);
COMMENT ON VIEW outbox IS 'One row per event. Only workspace_id, created_at and batch_last_seq are indexed.';

-- An insert into the view becomes a batch of one event.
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

-- Bus positions come from this row rather than a sequence, because a rollback must not leave a gap.
CREATE TABLE bus_state (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  last_seq bigint NOT NULL DEFAULT 0,
  published_seq bigint NOT NULL DEFAULT 0,
  epoch integer NOT NULL DEFAULT 0,
  base_seq bigint NOT NULL DEFAULT 1,
  pruned_seq bigint NOT NULL DEFAULT 0,
  updated_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  -- The leading relay's lease.
  leader_id uuid,
  leader_pid integer,
  leader_until timestamptz
);
COMMENT ON COLUMN bus_state.published_seq IS 'All events up to here are on the stream.';
COMMENT ON COLUMN bus_state.epoch IS 'Incremented when an empty stream restarts at base_seq.';
COMMENT ON COLUMN bus_state.pruned_seq IS 'Outbox rows up to here may have been deleted.';
INSERT INTO bus_state DEFAULT VALUES;

CREATE TABLE lane_checkpoints (
  lane text PRIMARY KEY,
  last_seq bigint NOT NULL DEFAULT 0,
  read_seq bigint NOT NULL DEFAULT 0,
  start_seq bigint NOT NULL DEFAULT 0,
  last_entry_id text,
  lost bigint NOT NULL DEFAULT 0,
  heartbeat_at timestamptz,
  paused_at timestamptz,
  paused_by text,
  pause_reason text,
  updated_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON COLUMN lane_checkpoints.last_seq IS 'All events up to here were handled.';
COMMENT ON COLUMN lane_checkpoints.read_seq IS 'All events up to here were read; used to detect gaps.';
COMMENT ON COLUMN lane_checkpoints.start_seq IS 'Events up to here predate the lane.';
COMMENT ON COLUMN lane_checkpoints.paused_at IS 'When an operator paused it; other lanes continue.';
COMMENT ON COLUMN lane_checkpoints.heartbeat_at IS 'Expired events are kept for a lane with a recent heartbeat.';

CREATE FUNCTION runlane_drop_outbox_partition(partition text) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, public, pg_temp SET timezone = 'UTC'
SET lock_timeout = '1s' AS $$
DECLARE
  handled bigint;
  newest bigint;
  is_waiting boolean;
BEGIN
  IF partition !~ '^outbox_[0-9]{8}$' THEN
    RAISE EXCEPTION 'not a partition of one day: %', partition USING ERRCODE = 'invalid_parameter_value';
  END IF;
  IF to_date(right(partition, 8), 'YYYYMMDD') + 1 > clock_timestamp() - interval '7 days' THEN
    RETURN false;
  END IF;
  SELECT least(published_seq, (SELECT min(last_seq) FROM lane_checkpoints
                               WHERE heartbeat_at > clock_timestamp() - interval '10 minutes'))
    INTO handled FROM bus_state;
  EXECUTE format('SELECT max(last_seq), EXISTS (SELECT FROM public.%1$I WHERE last_seq IS NULL) FROM public.%1$I',
                 partition) INTO newest, is_waiting;
  IF is_waiting OR newest > handled THEN
    RETURN false;
  END IF;
  -- Lock the parent first, like all readers and writers, to avoid a deadlock.
  LOCK TABLE ONLY public.outbox_batches IN ACCESS EXCLUSIVE MODE;
  EXECUTE format('DROP TABLE public.%I', partition);
  UPDATE bus_state SET pruned_seq = greatest(pruned_seq, coalesce(newest, 0));
  RETURN true;
END $$;
COMMENT ON FUNCTION runlane_drop_outbox_partition IS
  'Drop a partition older than 7 days once published and handled by all live lanes; otherwise return false.';

CREATE TABLE lane_inbox (
  lane text NOT NULL,
  event_id uuid NOT NULL,
  received_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (lane, event_id)
);
CREATE INDEX lane_inbox_received ON lane_inbox (received_at);

CREATE TABLE lane_reports (
  lane text PRIMARY KEY,
  pending bigint,
  oldest_pending_s double precision,
  acked bigint NOT NULL DEFAULT 0,
  skipped bigint NOT NULL DEFAULT 0,
  failed bigint NOT NULL DEFAULT 0,
  dead bigint NOT NULL DEFAULT 0,
  unknown bigint NOT NULL DEFAULT 0,
  lock_conflicts bigint NOT NULL DEFAULT 0,
  locks_lost bigint NOT NULL DEFAULT 0,
  last_error text CHECK (length(last_error) <= 500),
  last_error_at timestamptz,
  reported_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON TABLE lane_reports IS 'Metrics of a lane, separate from the checkpoint row that the running lane locks.';
COMMENT ON COLUMN lane_reports.lock_conflicts IS 'Polls while another instance held the lane lock.';
COMMENT ON COLUMN lane_reports.locks_lost IS 'Locks lost because the database was unreachable.';

CREATE TABLE dead_letters (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  lane text NOT NULL,
  event_id uuid,
  bus_seq bigint,
  type text,
  subject text,
  entry_id text,
  fields jsonb NOT NULL,
  attempts integer NOT NULL CHECK (attempts >= 0),
  error text NOT NULL CHECK (length(error) <= 500),
  status text NOT NULL DEFAULT 'open' CHECK (status IN ('open', 'redrive_requested', 'redriven', 'purging')),
  first_failed_at timestamptz NOT NULL,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  requested_at timestamptz,
  requested_by text,
  redrives integer NOT NULL DEFAULT 0,
  redriven_at timestamptz,
  redrive_error text CHECK (length(redrive_error) <= 500),
  CHECK (workspace_id IS NULL
         OR (event_id IS NOT NULL AND bus_seq IS NOT NULL AND type IS NOT NULL AND subject IS NOT NULL)),
  CHECK (workspace_id IS NOT NULL OR entry_id IS NOT NULL)
);
COMMENT ON TABLE dead_letters IS 'An event that a lane gave up on, written in the transaction that advances the lane.';
COMMENT ON COLUMN dead_letters.workspace_id IS 'NULL if the workspace or event is unknown.';
COMMENT ON COLUMN dead_letters.fields IS 'The full envelope, as stream entry fields.';
COMMENT ON COLUMN dead_letters.created_at IS 'When the final attempt failed.';
CREATE UNIQUE INDEX dead_letters_unique_event ON dead_letters (lane, event_id) WHERE workspace_id IS NOT NULL;
CREATE UNIQUE INDEX dead_letters_entry ON dead_letters (entry_id) WHERE workspace_id IS NULL;
CREATE INDEX dead_letters_list ON dead_letters (workspace_id, created_at, id);
CREATE INDEX dead_letters_by_status ON dead_letters (lane, status, bus_seq);
