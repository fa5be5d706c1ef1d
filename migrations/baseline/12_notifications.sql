-- Notifications, rules and mutes.

CREATE TABLE notification_rules (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 100),
  filter jsonb NOT NULL DEFAULT '{}',
  recipients text[] NOT NULL DEFAULT '{}' CHECK (cardinality(recipients) <= 100),
  enabled boolean NOT NULL DEFAULT true,
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  updated_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  UNIQUE (workspace_id, name)
);
COMMENT ON COLUMN notification_rules.recipients IS 'API key names; empty means all readers.';

CREATE TABLE notification_mutes (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  rule text CHECK (length(rule) BETWEEN 1 AND 100),
  filter jsonb NOT NULL DEFAULT '{}',
  until timestamptz NOT NULL,
  reason text,
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  CHECK (rule IS NOT NULL OR filter <> '{}')
);
COMMENT ON COLUMN notification_mutes.rule IS 'Rule name, because the default rule has no row.';
CREATE INDEX notification_mutes_list ON notification_mutes (workspace_id, until);

-- An API key receives notifications under its name, so an inbox survives key rotation. Only the lane assigns `seq`,
-- under its lock, so values become visible in order.
CREATE SEQUENCE notifications_seq;
CREATE TABLE notifications (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  recipient text NOT NULL CHECK (length(recipient) BETWEEN 1 AND 100),
  seq bigint NOT NULL DEFAULT nextval('notifications_seq'),
  type text NOT NULL,
  severity text NOT NULL CHECK (severity IN ('info', 'low', 'medium', 'high', 'critical')),
  subject text NOT NULL,
  run_id uuid,
  target_id uuid,
  data jsonb NOT NULL,
  digest_key text NOT NULL,
  is_digest boolean NOT NULL,
  events integer NOT NULL CHECK (events > 0),
  event_ids uuid[] NOT NULL,
  entries jsonb NOT NULL DEFAULT '[]',
  occurred_at timestamptz NOT NULL,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  updated_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  read_at timestamptz,
  title text NOT NULL DEFAULT '',
  CHECK (is_digest OR events = 1)
);
COMMENT ON COLUMN notifications.data IS 'Payload of the first event.';
COMMENT ON COLUMN notifications.event_ids IS 'The first events of a digest.';
COMMENT ON COLUMN notifications.occurred_at IS 'Time of the newest event.';
CREATE UNIQUE INDEX notifications_changes ON notifications (seq);
CREATE INDEX notifications_list ON notifications (workspace_id, recipient, id);
CREATE INDEX notifications_unread ON notifications (workspace_id, recipient, id) WHERE read_at IS NULL;
CREATE INDEX notifications_by_digest_key ON notifications (workspace_id, recipient, digest_key, created_at);
ALTER SEQUENCE notifications_seq OWNED BY notifications.seq;

CREATE TABLE notification_state (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  pruned_seq bigint NOT NULL
);
COMMENT ON COLUMN notification_state.pruned_seq IS 'Notifications up to here may have been deleted.';
INSERT INTO notification_state (pruned_seq) VALUES (0);
