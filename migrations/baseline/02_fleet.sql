-- Scan workers, and the evidence that decides whether one is lost.

CREATE TABLE workers (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  tenancy text NOT NULL CHECK (tenancy IN ('workspace', 'shared')),
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  network_id uuid,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 100),
  token_digest bytea NOT NULL CHECK (length(token_digest) = 32),
  token_issued_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  next_digest bytea CHECK (length(next_digest) = 32),
  previous_digest bytea CHECK (length(previous_digest) = 32),
  previous_expires_at timestamptz,
  rotation_requested_at timestamptz,
  drained_at timestamptz,
  incarnation uuid,
  status text NOT NULL DEFAULT 'offline' CHECK (status IN ('offline', 'online', 'draining', 'revoked')),
  toolsets text[] NOT NULL DEFAULT '{}',
  slots jsonb NOT NULL DEFAULT '{}',
  tools jsonb NOT NULL DEFAULT '{}',
  container_mode boolean NOT NULL GENERATED ALWAYS AS ('container' = ANY (toolsets)) STORED,
  version text,
  refusal text CHECK (refusal IN ('outdated', 'wrong_clock')),
  heartbeat_at timestamptz,
  stream_seen_at timestamptz,
  stream_replica text,
  joined_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  left_at timestamptz,
  not_polling text[] NOT NULL DEFAULT '{}',
  not_polling_since timestamptz,
  deleted_at timestamptz,
  key_id uuid REFERENCES api_keys,
  UNIQUE (workspace_id, id),
  CHECK ((not_polling = '{}') = (not_polling_since IS NULL)),
  CHECK ((tenancy = 'workspace') = (workspace_id IS NOT NULL)),
  CHECK (network_id IS NULL OR tenancy = 'workspace'),
  CHECK ((previous_digest IS NULL) = (previous_expires_at IS NULL)),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
);
COMMENT ON COLUMN workers.next_digest IS 'Newly issued token; its first use replaces the old one.';
COMMENT ON COLUMN workers.previous_digest IS 'Replaced token, briefly valid for work in progress.';
COMMENT ON COLUMN workers.drained_at IS 'When an operator drained it; survives restarts.';
COMMENT ON COLUMN workers.incarnation IS 'Identifies one process start; changes with every join.';
COMMENT ON COLUMN workers.slots IS 'Concurrency per toolset.';
COMMENT ON COLUMN workers.tools IS 'Versions of the third-party tools on the host.';
COMMENT ON COLUMN workers.stream_seen_at IS 'Last control stream activity; NULL if disconnected.';
COMMENT ON COLUMN workers.not_polling IS 'Toolsets it is not polling despite waiting work.';
COMMENT ON COLUMN workers.deleted_at IS 'Soft delete, because attempts refer to the row.';
CREATE INDEX workers_live ON workers (workspace_id) WHERE status IN ('online', 'draining');

CREATE TABLE api_replicas (
  replica text PRIMARY KEY,
  healthy_since timestamptz NOT NULL,
  seen_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON TABLE api_replicas IS 'An API process. Silent workers are declared lost only while one is healthy.';

CREATE TABLE gateway_replicas (
  replica text PRIMARY KEY,
  healthy_since timestamptz NOT NULL,
  seen_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON TABLE gateway_replicas IS
  'A gateway process. Missing polls count against a worker only while one is healthy.';

CREATE TABLE worker_polls (
  worker_id uuid NOT NULL REFERENCES workers ON DELETE CASCADE,
  toolset text NOT NULL,
  polled_at timestamptz NOT NULL,
  PRIMARY KEY (worker_id, toolset)
);
COMMENT ON TABLE worker_polls IS 'The last poll of a worker for a toolset, accurate to a few seconds.';

CREATE TABLE worker_losses (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  worker_id uuid NOT NULL REFERENCES workers ON DELETE CASCADE,
  live_workers integer NOT NULL,
  lost_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON COLUMN worker_losses.live_workers IS 'Live workers of its class at the time, including itself.';
CREATE INDEX worker_losses_time ON worker_losses (lost_at);

CREATE TABLE outages (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  server text NOT NULL CHECK (server IN ('postgresql', 'temporal')),
  started_at timestamptz NOT NULL,
  ended_at timestamptz,
  CHECK (started_at <= ended_at)
);
COMMENT ON TABLE outages IS 'A period when a server was unavailable. Jobs are not blamed for losses near it.';
CREATE INDEX outages_open ON outages (server) WHERE ended_at IS NULL;
