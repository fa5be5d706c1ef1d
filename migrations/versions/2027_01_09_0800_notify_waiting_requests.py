"""Notify the API when a work item or a run ends, and when a step starts or ends."""

from migrations.sql import execute

revision = "waiting_requests"
down_revision = "earlier_deadlines"

# The functions are SECURITY DEFINER because workers end items, but must not learn the channel's name.
# 200 IDs stay below the limit of 8,000 bytes for a payload.
TRIGGERS = """
CREATE FUNCTION runlane_notify_ended_items() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, public, pg_temp AS $$
DECLARE
  ids uuid[] := ARRAY(SELECT id FROM changed WHERE ended_at >= statement_timestamp());
BEGIN
  FOR n IN 1..cardinality(ids) BY 200 LOOP
    PERFORM pg_notify('runlane_waits_' || secret, array_to_string(ids[n:n + 199], ' '))
    FROM channel_secret;
  END LOOP;
  RETURN NULL;
END $$;

CREATE FUNCTION runlane_notify_run_change() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, public, pg_temp AS $$
BEGIN
  IF TG_TABLE_NAME = 'run_steps' THEN
    PERFORM pg_notify('runlane_waits_' || secret, NEW.run_id || '/' || NEW.step_id) FROM channel_secret;
  ELSE
    PERFORM pg_notify('runlane_waits_' || secret, NEW.id::text) FROM channel_secret;
  END IF;
  RETURN NULL;
END $$;

REVOKE ALL ON FUNCTION runlane_notify_ended_items, runlane_notify_run_change FROM PUBLIC;

CREATE TRIGGER notify_waits AFTER UPDATE ON work_items REFERENCING NEW TABLE AS changed
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_notify_ended_items();
CREATE TRIGGER notify_waits AFTER UPDATE OF closed_at ON job_histories
  FOR EACH ROW WHEN (OLD.closed_at IS NULL AND NEW.closed_at IS NOT NULL)
  EXECUTE FUNCTION runlane_notify_run_change();
CREATE TRIGGER notify_waits AFTER UPDATE OF status ON run_steps
  FOR EACH ROW WHEN (OLD.status <> NEW.status) EXECUTE FUNCTION runlane_notify_run_change();
"""


def upgrade() -> None:
    execute(TRIGGERS)
