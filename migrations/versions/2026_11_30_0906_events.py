"""Create the outbox, bus state, lane checkpoints and the audit log.

The outbox is partitioned by day so that retention can drop partitions. `bus_seq` comes from `bus_state`
rather than a sequence, because a rollback must not leave a gap.
"""

from migrations.sql import execute

revision = "0007_events"
down_revision = "0006_controls"

SQL = """
CREATE TABLE outbox (
  id bigint GENERATED ALWAYS AS IDENTITY,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  workspace_id uuid NOT NULL,
  event_id uuid NOT NULL,
  type text NOT NULL,
  subject text NOT NULL,
  attributes jsonb NOT NULL DEFAULT '{}',
  data jsonb NOT NULL,
  occurred_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  bus_seq bigint,
  PRIMARY KEY (created_at, id)
) PARTITION BY RANGE (created_at);
COMMENT ON COLUMN outbox.id IS 'Assigned under the row lock of the subject, which orders its events.';
COMMENT ON COLUMN outbox.attributes IS 'CloudEvents extension attributes.';
COMMENT ON COLUMN outbox.bus_seq IS 'Gapless bus position, assigned by the leading relay.';
CREATE INDEX outbox_unsequenced ON outbox (id) WHERE bus_seq IS NULL;
CREATE INDEX outbox_unsequenced_of_workspace ON outbox (workspace_id, id) WHERE bus_seq IS NULL;
CREATE INDEX outbox_bus_seq ON outbox (bus_seq) WHERE bus_seq IS NOT NULL;
CREATE INDEX outbox_of_workspace ON outbox (workspace_id, bus_seq) WHERE bus_seq IS NOT NULL;
CREATE TABLE outbox_default PARTITION OF outbox DEFAULT;

CREATE FUNCTION runlane_ensure_outbox_partitions(days integer) RETURNS integer
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, public AS $$
DECLARE
  day date;
  made integer := 0;
BEGIN
  FOR day IN SELECT generate_series(current_date, current_date + days, interval '1 day')::date LOOP
    IF to_regclass(format('public.outbox_%s', to_char(day, 'YYYYMMDD'))) IS NULL THEN
      BEGIN
        EXECUTE format('CREATE TABLE public.outbox_%s PARTITION OF public.outbox FOR VALUES FROM (%L) TO (%L)',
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

CREATE TABLE bus_state (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  last_seq bigint NOT NULL DEFAULT 0,
  published_seq bigint NOT NULL DEFAULT 0,
  epoch integer NOT NULL DEFAULT 0,
  base_seq bigint NOT NULL DEFAULT 1,
  pruned_seq bigint NOT NULL DEFAULT 0,
  updated_at timestamptz NOT NULL DEFAULT clock_timestamp()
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
  live_at timestamptz,
  paused_at timestamptz,
  paused_by text,
  pause_reason text,
  updated_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON COLUMN lane_checkpoints.last_seq IS 'All events up to here were handled.';
COMMENT ON COLUMN lane_checkpoints.read_seq IS 'All events up to here were read; used to detect gaps.';
COMMENT ON COLUMN lane_checkpoints.start_seq IS 'Events up to here predate the lane.';
COMMENT ON COLUMN lane_checkpoints.paused_at IS 'When an operator paused it; other lanes continue.';
COMMENT ON COLUMN lane_checkpoints.live_at IS 'A lane with a stale heartbeat exerts no backpressure.';

CREATE FUNCTION runlane_drop_outbox_partition(partition text) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, public SET timezone = 'UTC'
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
                               WHERE live_at > clock_timestamp() - interval '10 minutes'))
    INTO handled FROM bus_state;
  EXECUTE format('SELECT max(bus_seq), EXISTS (SELECT FROM public.%1$I WHERE bus_seq IS NULL) FROM public.%1$I',
                 partition) INTO newest, is_waiting;
  IF is_waiting OR newest > handled THEN
    RETURN false;
  END IF;
  -- Lock the parent first, like all readers and writers, to avoid a deadlock.
  LOCK TABLE ONLY public.outbox IN ACCESS EXCLUSIVE MODE;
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

CREATE TABLE audit_events (
  audit_id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  workspace_id uuid NOT NULL,
  event_id uuid NOT NULL UNIQUE,
  bus_seq bigint NOT NULL,
  type text NOT NULL,
  subject text NOT NULL,
  actor_id text,
  actor_type text,
  outcome text,
  severity text NOT NULL,
  data jsonb NOT NULL,
  occurred_at timestamptz NOT NULL,
  recorded_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON TABLE audit_events IS 'An append-only audit log entry. It outlives its workspace.';
CREATE INDEX audit_events_list ON audit_events (workspace_id, audit_id DESC);
CREATE INDEX audit_events_bus ON audit_events (workspace_id, bus_seq);
CREATE INDEX audit_events_all ON audit_events (bus_seq);

CREATE TABLE audit_archives (
  first_id bigint PRIMARY KEY,
  last_id bigint NOT NULL CHECK (last_id >= first_id),
  events integer NOT NULL CHECK (events > 0),
  object_key text NOT NULL UNIQUE,
  sha256 bytea NOT NULL CHECK (length(sha256) = 32),
  archived_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON TABLE audit_archives IS 'A range of audit events that was moved to object storage.';

CREATE FUNCTION runlane_refuse_change() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  -- The two roles differ only inside a SECURITY DEFINER function of the owner.
  IF TG_OP = 'DELETE' AND current_user <> session_user THEN
    RETURN NULL;
  END IF;
  RAISE EXCEPTION 'audit_events is append-only' USING ERRCODE = 'insufficient_privilege';
END $$;
CREATE TRIGGER audit_events_append_only BEFORE UPDATE OR DELETE OR TRUNCATE ON audit_events
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_refuse_change();

CREATE FUNCTION runlane_drop_archived_audit(first bigint, last bigint, count integer, key text, digest bytea)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, public AS $$
DECLARE
  gone integer;
BEGIN
  IF EXISTS (SELECT FROM audit_events WHERE audit_id BETWEEN first AND last
             AND recorded_at > clock_timestamp() - interval '90 days') THEN
    RAISE EXCEPTION 'audit events stay for 90 days' USING ERRCODE = 'insufficient_privilege';
  END IF;
  DELETE FROM audit_events WHERE audit_id BETWEEN first AND last;
  GET DIAGNOSTICS gone = ROW_COUNT;
  IF gone <> count THEN
    RAISE EXCEPTION 'the archive has % events, the table %', count, gone USING ERRCODE = 'data_exception';
  END IF;
  INSERT INTO audit_archives (first_id, last_id, events, object_key, sha256)
  VALUES (first, last, count, key, digest);
END $$;
COMMENT ON FUNCTION runlane_drop_archived_audit IS 'Delete archived audit events older than 90 days. There is no other way to delete them.';
"""


def upgrade() -> None:
    execute(SQL)
