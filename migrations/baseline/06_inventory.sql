-- The current inventory, and what each run observed.
-- Inventory rows outlive the run that discovered them: deleting the run sets their `run_id` to NULL. Observations
-- are deleted with their run.
-- Source: job registry specification, "What is recorded".

CREATE TABLE assets (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  target_id uuid NOT NULL,
  run_id uuid,
  value text NOT NULL CHECK (length(value) BETWEEN 1 AND 253),
  enabled boolean NOT NULL DEFAULT true,
  records jsonb NOT NULL DEFAULT '{}',
  addresses inet[] NOT NULL DEFAULT '{}',
  tags text[] NOT NULL DEFAULT '{}',
  note text NOT NULL DEFAULT '',
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  missed integer NOT NULL DEFAULT 0,
  gone_at timestamptz,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  stale_at timestamptz,
  network_id uuid,
  deleted_at timestamptz,
  path text COLLATE "C"
    GENERATED ALWAYS AS (CASE WHEN deleted_at IS NULL THEN runlane_path(network_id, value) END) STORED,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, path),
  CHECK (first_seen <= last_seen),
  FOREIGN KEY (workspace_id, target_id) REFERENCES targets (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE SET NULL (run_id),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
    ON DELETE SET NULL (network_id)
);
COMMENT ON COLUMN assets.run_id IS 'The run that discovered it.';
COMMENT ON COLUMN assets.missed IS 'Consecutive complete scans that covered but did not find it.';
CREATE INDEX assets_by_value ON assets (workspace_id, value, id);
CREATE INDEX assets_target ON assets (target_id);
CREATE INDEX assets_tagged ON assets (workspace_id) WHERE tags <> '{}';
CREATE INDEX assets_gone ON assets (workspace_id, gone_at) WHERE gone_at IS NOT NULL;

-- The current addresses of each host, as rows, because no index on `assets.addresses` would serve a range or work under
-- row-level security. A name that is only resolved when it is scanned, such as an alias, has those of its open ports.
CREATE TABLE asset_addresses (
  workspace_id uuid NOT NULL,
  asset_id uuid NOT NULL,
  address inet NOT NULL,
  moved_at timestamptz,
  PRIMARY KEY (asset_id, address),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON COLUMN asset_addresses.moved_at IS 'When the name got this address, if it had others before.';
CREATE INDEX asset_addresses_by_address ON asset_addresses (workspace_id, address, asset_id);
CREATE INDEX asset_addresses_moved ON asset_addresses (workspace_id, moved_at) WHERE moved_at IS NOT NULL;

CREATE FUNCTION runlane_insert_addresses() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO asset_addresses (workspace_id, asset_id, address)
  SELECT DISTINCT workspace_id, id,
    unnest(CASE WHEN pg_input_is_valid(value, 'inet') THEN ARRAY[value::inet] ELSE addresses END)
  FROM new_rows;
  RETURN NULL;
END $$;
CREATE TRIGGER insert_addresses AFTER INSERT ON assets REFERENCING NEW TABLE AS new_rows
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_insert_addresses();

CREATE TABLE asset_origins (
  workspace_id uuid NOT NULL,
  asset_id uuid NOT NULL,
  kind text NOT NULL CHECK (
    kind IN ('guess', 'zone_transfer', 'dns_record', 'certificate', 'redirect', 'link', 'tool', 'import', 'source')),
  reference text NOT NULL,
  first_via text NOT NULL,
  last_via text NOT NULL,
  records jsonb NOT NULL DEFAULT '{}',
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  withdrawn_at timestamptz,
  PRIMARY KEY (workspace_id, asset_id, kind, reference),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON COLUMN asset_origins.reference IS 'The ID of the source or tool; empty for other kinds.';
COMMENT ON COLUMN asset_origins.first_via IS 'The host, zone, tool, file or source that first named the asset.';
COMMENT ON COLUMN asset_origins.records IS 'The DNS records that a source lists.';
CREATE INDEX asset_origins_by_source ON asset_origins (workspace_id, reference) WHERE kind = 'source';

CREATE TABLE host_marks (
  workspace_id uuid NOT NULL,
  asset_id uuid NOT NULL,
  mark text NOT NULL CHECK (mark IN ('unlisted', 'dangling', 'released')),
  PRIMARY KEY (asset_id, mark),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX host_marks_by_mark ON host_marks (workspace_id, mark, asset_id);

CREATE TABLE related_domains (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  network_id uuid,
  value text NOT NULL CHECK (length(value) BETWEEN 1 AND 253),
  status text NOT NULL DEFAULT 'pending' CHECK (status IN ('pending', 'accepted', 'rejected')),
  kind text NOT NULL CHECK (kind IN ('certificate', 'redirect')),
  host text NOT NULL,
  name text NOT NULL,
  doubt text,
  domain_count integer NOT NULL,
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  decided_by text,
  decided_at timestamptz,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, value),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
    ON DELETE SET NULL (network_id)
);
COMMENT ON TABLE related_domains IS 'A domain outside the targets. The certificate or redirect of `host` has `name`.';
CREATE INDEX related_domains_pending ON related_domains (workspace_id, host) WHERE status = 'pending';

CREATE TABLE project_assets (
  workspace_id uuid NOT NULL,
  project_id uuid NOT NULL,
  asset_id uuid NOT NULL,
  since timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (project_id, asset_id),
  FOREIGN KEY (workspace_id, project_id) REFERENCES projects (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX project_assets_by_asset ON project_assets (workspace_id, asset_id);

-- Whether the `hosts` of a scope name a host, its domain as `*.DOMAIN`, or a range that contains it.
CREATE FUNCTION runlane_is_listed(hosts jsonb, host text) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE AS $$
DECLARE
  address inet;
BEGIN
  IF hosts IS NULL OR host IS NULL THEN
    RETURN false;
  ELSIF pg_input_is_valid(host, 'inet') THEN
    address := host;
  END IF;
  RETURN hosts ? host OR EXISTS (
    SELECT FROM jsonb_array_elements_text(hosts) entry
    WHERE CASE WHEN entry ^@ '*.' THEN right('.' || host, length(entry) - 1) = substr(entry, 2)
               WHEN entry LIKE '%/%' THEN address <<= entry::inet END);
END $$;

-- Whether a host, or a target's value, is in a resolved scope now. See `runlane/inventory/scopes.py`.
CREATE FUNCTION runlane_in_scope(scope jsonb, workspace uuid, network uuid, host text) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
DECLARE
  host_path text COLLATE "C";
BEGIN
  IF NOT scope @? '$.*[*]' OR runlane_is_listed(scope -> 'hosts', host) THEN
    RETURN true;
  ELSIF host IS NULL THEN
    RETURN false;
  END IF;
  host_path := runlane_path(network, host);
  RETURN scope ?| '{targets,tags}' AND EXISTS (
      SELECT FROM unnest(runlane_path_prefixes(host_path)) AS prefix,
        LATERAL (SELECT id, tags FROM targets WHERE workspace_id = workspace AND path = prefix OFFSET 0) t
      WHERE scope -> 'targets' ? t.id::text OR scope -> 'tags' ?| t.tags)
    OR scope ? 'tags' AND EXISTS (
      SELECT FROM (SELECT tags FROM assets WHERE workspace_id = workspace AND path = host_path OFFSET 0) a
      WHERE scope -> 'tags' ?| a.tags)
    OR scope ? 'projects' AND EXISTS (
      SELECT FROM (SELECT id FROM assets WHERE workspace_id = workspace AND path = host_path OFFSET 0) a,
        LATERAL (SELECT project_id FROM project_assets WHERE workspace_id = workspace AND asset_id = a.id OFFSET 0) m
      WHERE scope -> 'projects' ? m.project_id::text);
END $$;

CREATE TABLE ports (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  asset_id uuid NOT NULL,
  run_id uuid,
  address inet NOT NULL,
  port integer NOT NULL CHECK (port BETWEEN 1 AND 65535),
  protocol text NOT NULL CHECK (protocol IN ('tcp', 'udp')),
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  missed integer NOT NULL DEFAULT 0,
  closed_at timestamptz,
  service text,
  is_tls boolean,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, asset_id, address, port, protocol),
  CHECK (first_seen <= last_seen),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE SET NULL (run_id)
);
CREATE INDEX ports_by_address ON ports (workspace_id, address, port, id);
COMMENT ON TABLE ports IS 'A service, which is a port of an address, as one host reaches it.';

-- Sequential scans are off because a cached plan outlives the time when the table was small.
CREATE FUNCTION runlane_sync_addresses(ids uuid[], has_moved boolean) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  WITH name AS MATERIALIZED (
    SELECT workspace_id, id, last_seen, CASE WHEN addresses <> '{}' OR missed > 0 OR stale_at IS NOT NULL THEN addresses
      ELSE ARRAY(SELECT DISTINCT address FROM ports p
                 WHERE p.workspace_id = a.workspace_id AND p.asset_id = a.id AND p.missed = 0 AND p.closed_at IS NULL
                   AND p.asset_id BETWEEN a.id AND a.id)  -- See `of_asset_sql`.
      END AS addresses
    FROM unnest(ids) AS wanted, LATERAL (SELECT * FROM assets WHERE id = wanted OFFSET 0) a
    WHERE NOT pg_input_is_valid(value, 'inet')
  ), removed AS (
    DELETE FROM asset_addresses WHERE ctid = ANY (ARRAY(
      SELECT d.ctid FROM name, LATERAL (
        SELECT ctid FROM asset_addresses WHERE asset_id = name.id AND address <> ALL (name.addresses) OFFSET 0) d))
  )
  INSERT INTO asset_addresses (workspace_id, asset_id, address, moved_at)
  SELECT workspace_id, id, unnest(addresses), CASE WHEN has_moved THEN last_seen END FROM name ORDER BY 2, 3
  ON CONFLICT DO NOTHING;
END $$ SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan;

CREATE FUNCTION runlane_update_addresses() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF TG_TABLE_NAME = 'assets' THEN
    PERFORM runlane_sync_addresses(ARRAY[NEW.id], OLD.addresses <> '{}');
  ELSIF TG_OP = 'UPDATE' THEN
    PERFORM runlane_sync_addresses(ARRAY[NEW.asset_id], false);
  ELSE
    PERFORM runlane_sync_addresses(ARRAY(SELECT DISTINCT asset_id FROM new_rows), false);
  END IF;
  RETURN NULL;
END $$;
CREATE TRIGGER update_addresses AFTER UPDATE ON assets FOR EACH ROW
  WHEN (NEW.addresses <> OLD.addresses
        OR NEW.addresses = '{}' AND (NEW.missed, NEW.stale_at) IS DISTINCT FROM (OLD.missed, OLD.stale_at))
  EXECUTE FUNCTION runlane_update_addresses();
CREATE TRIGGER insert_addresses AFTER INSERT ON ports REFERENCING NEW TABLE AS new_rows
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_update_addresses();
CREATE TRIGGER update_addresses AFTER UPDATE ON ports FOR EACH ROW
  WHEN ((NEW.missed = 0 AND NEW.closed_at IS NULL) <> (OLD.missed = 0 AND OLD.closed_at IS NULL))
  EXECUTE FUNCTION runlane_update_addresses();

CREATE TABLE asset_services (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  asset_id uuid NOT NULL,
  run_id uuid,
  port integer NOT NULL CHECK (port BETWEEN 1 AND 65535),
  protocol text NOT NULL CHECK (protocol IN ('tcp', 'udp')),
  address inet,
  banner text,
  is_tls boolean,
  scheme text CHECK (scheme IN ('http', 'https')),
  url text,
  status integer,
  title text,
  server text,
  tls jsonb,
  web_seen_at timestamptz,
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  missed integer NOT NULL DEFAULT 0,
  closed_at timestamptz,
  service text,
  product text,
  version text,
  cpe text[] NOT NULL DEFAULT '{}',
  stale_at timestamptz,
  -- The tool that identified the product.
  identified_by text,
  -- Under row-level security, a condition on a JSON field cannot use an expression index.
  tls_not_after text GENERATED ALWAYS AS (tls ->> 'not_after') STORED,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, asset_id, port, protocol),
  CHECK (first_seen <= last_seen),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE SET NULL (run_id)
);
COMMENT ON COLUMN asset_services.web_seen_at IS 'Last HTTP response; NULL if there never was one.';
CREATE INDEX asset_services_by_expiry ON asset_services (workspace_id, tls_not_after, id)
  WHERE tls_not_after IS NOT NULL;
CREATE INDEX asset_services_shared ON asset_services (workspace_id, address, port, id)
  WHERE web_seen_at IS NULL AND tls IS NULL;
-- Only for sorting. Without statistics, lookups of one host's port could pick an index of the plain column.
CREATE INDEX asset_services_by_port ON asset_services (workspace_id, (port + 0), id);
CREATE INDEX asset_services_closed ON asset_services (workspace_id, closed_at) WHERE closed_at IS NOT NULL;

CREATE TABLE service_checks (
  workspace_id uuid NOT NULL,
  service_id uuid,
  asset_id uuid,
  tool_id text NOT NULL,
  options text NOT NULL,
  address inet,
  network_id uuid,
  port integer,
  state text,
  tried_at timestamptz NOT NULL,
  settled_at timestamptz,
  checked_at timestamptz,
  reason text,
  UNIQUE NULLS NOT DISTINCT (service_id, tool_id, options, address, asset_id),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON COLUMN service_checks.asset_id IS 'Set instead of service_id and port for a port scan.';
COMMENT ON COLUMN service_checks.options IS 'A digest of the options of the step.';
COMMENT ON COLUMN service_checks.state IS 'A digest of the service at settled_at. Empty if a later job was inconclusive.';
COMMENT ON COLUMN service_checks.settled_at IS 'The last job that a repetition would not have improved.';
COMMENT ON COLUMN service_checks.checked_at IS 'The last job that completed its checks.';
COMMENT ON COLUMN service_checks.reason IS 'Why the job at tried_at did not finish its scan.';
CREATE INDEX service_checks_by_asset ON service_checks (asset_id) WHERE asset_id IS NOT NULL;
CREATE INDEX service_checks_by_address ON service_checks (workspace_id, address, port);

CREATE TABLE urls (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  asset_id uuid NOT NULL,
  service_id uuid,
  run_id uuid,
  url text NOT NULL,
  url_sha256 bytea NOT NULL CHECK (length(url_sha256) = 32),
  status integer,
  content_type text,
  found_in text,
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  missed integer NOT NULL DEFAULT 0,
  gone_at timestamptz,
  stale_at timestamptz,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, asset_id, url_sha256),
  CHECK (first_seen <= last_seen),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id)
    ON DELETE SET NULL (service_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE SET NULL (run_id)
);
-- Deleting an asset checks this foreign key per row.
CREATE INDEX urls_service ON urls (service_id);

CREATE TABLE technologies (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  service_id uuid NOT NULL,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 200),
  version text,
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  tool_id text,
  missed integer NOT NULL DEFAULT 0,
  gone_at timestamptz,
  UNIQUE (workspace_id, service_id, name),
  CHECK (first_seen <= last_seen),
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id) ON DELETE CASCADE
);

CREATE TABLE run_observations (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  entry_id uuid NOT NULL,
  asset_id uuid NOT NULL,
  kind text NOT NULL CHECK (kind IN ('host', 'service', 'finding')),
  is_present boolean NOT NULL,
  attributes jsonb NOT NULL DEFAULT '{}',
  observed_at timestamptz NOT NULL,
  -- Under row-level security, a condition on a JSON field cannot use an expression index.
  severity text GENERATED ALWAYS AS (attributes ->> 'severity') STORED,
  PRIMARY KEY (run_id, entry_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE run_observations IS 'An asset, service or finding that a run saw, or was the first to miss.';
CREATE INDEX run_observations_asset ON run_observations (asset_id);
CREATE INDEX run_observations_entry ON run_observations (entry_id, observed_at);
CREATE INDEX run_observations_severity ON run_observations (workspace_id, run_id, severity, observed_at)
  WHERE severity IS NOT NULL;

CREATE TABLE http_responses (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  service_id uuid NOT NULL,
  job_id uuid NOT NULL,
  url text NOT NULL,
  status integer,
  response jsonb NOT NULL,
  observed_at timestamptz NOT NULL,
  UNIQUE (run_id, service_id, job_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX http_responses_service ON http_responses (service_id, observed_at);

CREATE TABLE url_observations (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  url_id uuid NOT NULL,
  job_id uuid NOT NULL,
  status integer,
  depth integer,
  found_in text,
  observed_at timestamptz NOT NULL,
  PRIMARY KEY (run_id, url_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, url_id) REFERENCES urls (workspace_id, id) ON DELETE CASCADE
);
-- Deleting an asset checks this foreign key per row.
CREATE INDEX url_observations_url ON url_observations (url_id);

CREATE TABLE screenshots (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  service_id uuid NOT NULL,
  job_id uuid NOT NULL,
  url text NOT NULL,
  object_key text NOT NULL UNIQUE,
  size_bytes integer NOT NULL,
  sha256 bytea NOT NULL CHECK (length(sha256) = 32),
  width integer NOT NULL,
  height integer NOT NULL,
  observed_at timestamptz NOT NULL,
  UNIQUE (run_id, service_id, job_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX screenshots_list ON screenshots (workspace_id, id);
CREATE INDEX screenshots_service ON screenshots (service_id, observed_at);
