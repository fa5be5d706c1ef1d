-- Pauses, rate limits, exclusions and blackout windows.

CREATE TABLE pauses (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  level text NOT NULL CHECK (level IN ('run', 'toolset', 'workspace', 'platform', 'restore')),
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  run_id uuid,
  toolset text,
  scope jsonb NOT NULL DEFAULT '{}',
  reason text,
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  resumed_at timestamptz,
  resumed_by text,
  CHECK ((level = 'platform') = (workspace_id IS NULL)),
  CHECK ((level = 'run') = (run_id IS NOT NULL)),
  CHECK ((level = 'toolset') = (toolset IS NOT NULL)),
  CHECK (level = 'workspace' OR scope = '{}'),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX pauses_active ON pauses (workspace_id, run_id, toolset) WHERE resumed_at IS NULL;

CREATE TABLE rates (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  scope jsonb NOT NULL DEFAULT '{}',
  network_id uuid,
  per_second integer NOT NULL CHECK (per_second BETWEEN 1 AND 1000000),
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  CHECK (workspace_id IS NOT NULL OR scope = '{}' AND network_id IS NULL),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
);
COMMENT ON TABLE rates IS
  'A per-second rate limit that the hosts of a scope share, or (no workspace) one for every target.';
CREATE INDEX rates_workspace ON rates (workspace_id);

CREATE TABLE rate_shares (
  job_id uuid NOT NULL,
  attempt integer NOT NULL,
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  per_second integer NOT NULL CHECK (per_second > 0),
  PRIMARY KEY (job_id, attempt)
);
COMMENT ON TABLE rate_shares IS 'The rate granted to a job attempt, counted while the attempt is in progress.';
CREATE INDEX rate_shares_workspace ON rate_shares (workspace_id);

CREATE TABLE rate_waiters (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  run_id uuid NOT NULL,
  step_id text NOT NULL,
  key uuid NOT NULL,
  times_bypassed integer NOT NULL DEFAULT 0,
  since timestamptz NOT NULL DEFAULT clock_timestamp(),
  checked_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (workspace_id, run_id, step_id, key),
  FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps (workspace_id, run_id, step_id)
    ON DELETE CASCADE
);
COMMENT ON TABLE rate_waiters IS
  'A step waiting for a share of the rate limit with the ID, target or workspace in `key`.';
COMMENT ON COLUMN rate_waiters.times_bypassed IS 'Shares granted to other steps while this one waited.';

CREATE TABLE exclusions (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  scope jsonb NOT NULL DEFAULT '{}',
  network_id uuid,
  port integer CHECK (port BETWEEN 1 AND 65535),
  reason text,
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  CHECK (scope <> '{}' OR port IS NOT NULL),
  CHECK (workspace_id IS NOT NULL OR scope - 'hosts' = '{}' AND network_id IS NULL),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
);
COMMENT ON TABLE exclusions IS 'The hosts of a scope, or one of their ports, that a workspace or the platform never scans.';
CREATE INDEX exclusions_workspace ON exclusions (workspace_id);

CREATE FUNCTION runlane_effective_address(place inet) RETURNS inet LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN CASE
  WHEN family(place) = 4 OR masklen(place) < 128 THEN place
  WHEN place << '::ffff:0:0/96' OR place << '64:ff9b::/96' THEN '0.0.0.0'::inet + (
    get_byte(inet_send(place), 16)::bigint * 16777216 + get_byte(inet_send(place), 17) * 65536
    + get_byte(inet_send(place), 18) * 256 + get_byte(inet_send(place), 19))
  WHEN place << '2002::/16' THEN '0.0.0.0'::inet + (
    get_byte(inet_send(place), 6)::bigint * 16777216 + get_byte(inet_send(place), 7) * 65536
    + get_byte(inet_send(place), 8) * 256 + get_byte(inet_send(place), 9))
  ELSE place END;
COMMENT ON FUNCTION runlane_effective_address IS 'Return the IPv4 address embedded in an IPv4-mapped, NAT64 or 6to4 address.';

CREATE FUNCTION runlane_is_in_network(place text, network text) RETURNS boolean LANGUAGE sql STABLE PARALLEL SAFE
RETURN CASE WHEN pg_input_is_valid(place, 'inet')
  THEN place::inet <<= network::inet OR runlane_effective_address(place::inet) <<= network::inet
  ELSE false END;
COMMENT ON FUNCTION runlane_is_in_network IS 'Check that a text is an address or network fully contained in a network.';

-- The targets, tags and projects that select a job's host or address, each as a scope such as {"tags": ["shop"]}.
CREATE FUNCTION runlane_job_entries(workspace uuid, network uuid, spec jsonb) RETURNS jsonb[]
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
DECLARE
  host text := spec ->> 'host';
  address text := coalesce(spec ->> 'address', host);
  root text := coalesce(network::text, '');
  paths text[] := ARRAY[runlane_path(network, host)];
BEGIN
  -- An address takes a lookup per prefix, which is wasted in a network without address targets.
  IF address <> host AND (
    SELECT path FROM targets WHERE workspace_id = workspace AND path >= root || ':' ORDER BY path LIMIT 1
  ) ^@ (root || ':') THEN
    paths := paths || runlane_path(network, address);
  END IF;
  RETURN ARRAY(
    WITH owners AS (
      SELECT t.* FROM unnest(runlane_path_prefixes(paths[1]) || runlane_path_prefixes(paths[2])) AS prefix,
        LATERAL (SELECT id, tags FROM targets WHERE workspace_id = workspace AND path = prefix OFFSET 0) t
    ), hosts AS (
      SELECT a.* FROM unnest(paths) AS wanted,
        LATERAL (SELECT id, tags FROM assets WHERE workspace_id = workspace AND path = wanted OFFSET 0) a
    ), tagged (tag) AS (
      SELECT unnest(tags) FROM owners UNION ALL SELECT unnest(tags) FROM hosts
    )
    SELECT jsonb_build_object('targets', ARRAY[id]) FROM owners
    UNION ALL SELECT jsonb_build_object('tags', ARRAY[tag]) FROM tagged
    UNION ALL SELECT jsonb_build_object('projects', ARRAY[m.project_id]) FROM hosts a,
      LATERAL (SELECT project_id FROM project_assets WHERE workspace_id = workspace AND asset_id = a.id OFFSET 0) m
    -- A new host becomes a member only after a delay, in which it could already be scanned.
    UNION ALL SELECT jsonb_build_object('projects', ARRAY[r.project_id]) FROM project_rules r
    WHERE r.workspace_id = workspace AND CASE r.kind
      WHEN 'domain' THEN right('.' || host, length(r.value) + 1) = '.' || r.value
      WHEN 'cidr' THEN runlane_is_in_network(address, r.value)
      WHEN 'target' THEN r.value IN (SELECT id::text FROM owners)
      WHEN 'tag' THEN r.value IN (SELECT tag FROM tagged) END);
END $$ SET plan_cache_mode = force_generic_plan;

CREATE TABLE blackout_windows (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  scope jsonb NOT NULL DEFAULT '{}',
  network_id uuid,
  starts_at timestamptz,
  ends_at timestamptz,
  weekdays smallint[],
  begins time,
  ends time,
  time_zone text,
  reason text,
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  CHECK (starts_at < ends_at),
  CHECK (num_nonnulls(starts_at, ends_at) IN (0, 2) AND num_nonnulls(weekdays, begins, ends, time_zone) IN (0, 4)),
  CHECK ((starts_at IS NULL) <> (weekdays IS NULL)),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
);
