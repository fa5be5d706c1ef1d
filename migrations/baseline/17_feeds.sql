-- Public advisory feeds, which all workspaces share, and their coverage of each workspace's services.

CREATE TABLE feeds (
  name text PRIMARY KEY,
  uri text NOT NULL,
  is_scheduled boolean NOT NULL,
  is_replacement boolean NOT NULL,
  status text NOT NULL CHECK (status IN ('queued', 'running', 'loaded', 'failed')),
  item_id uuid,
  error text,
  requested_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  synced_at timestamptz,
  baseline_at timestamptz,
  published_at timestamptz,
  records integer NOT NULL DEFAULT 0,
  active_serial bigint NOT NULL DEFAULT 0,
  digest text,
  position integer NOT NULL DEFAULT 0,
  skipped integer NOT NULL DEFAULT 0,
  warning text
);

CREATE TABLE advisories (
  feed text NOT NULL,
  serial bigint NOT NULL,
  key text NOT NULL,
  subject text NOT NULL,
  modified_at timestamptz NOT NULL,
  title text NOT NULL,
  severity text,
  cvss_vector text,
  is_exploited boolean NOT NULL,
  epss_score double precision,
  is_rejected boolean NOT NULL,
  fingerprint text,
  PRIMARY KEY (feed, serial)
);
CREATE INDEX advisories_subject ON advisories (subject);

CREATE TABLE advisory_ranges (
  feed text NOT NULL,
  serial bigint NOT NULL,
  vendor text NOT NULL,
  product text NOT NULL,
  publisher text NOT NULL,
  status text NOT NULL,
  versions text NOT NULL,
  fixes text NOT NULL,
  platforms text NOT NULL,
  release text NOT NULL,
  edition text NOT NULL
);
CREATE INDEX advisory_ranges_record ON advisory_ranges (feed, serial);
CREATE INDEX advisory_ranges_product ON advisory_ranges (product);

CREATE TABLE service_coverage (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  service_id uuid NOT NULL,
  products jsonb NOT NULL,
  digest text NOT NULL,
  PRIMARY KEY (workspace_id, service_id),
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id) ON DELETE CASCADE
);

-- Rows are only added and deleted, so that a merge never waits for matching and no change is lost.
-- Source: docs/adr/0052-let-background-work-follow-changes.md.
CREATE TABLE pending_matches (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  asset_id uuid NOT NULL,
  is_urgent boolean NOT NULL,
  due_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON TABLE pending_matches IS 'A host whose services must be matched with advisories again.';
COMMENT ON COLUMN pending_matches.is_urgent IS 'Whether a run of the host waits for that before it ends.';
CREATE INDEX pending_matches_asset ON pending_matches (asset_id);
CREATE INDEX pending_matches_urgent ON pending_matches (workspace_id, due_at) WHERE is_urgent;

-- Notes a change to anything that matching reads. The first advisories of a workspace request all of its hosts.
CREATE FUNCTION runlane_request_match() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
  host uuid;
  is_urgent boolean := true;
BEGIN
  IF NOT EXISTS (SELECT FROM feeds)
     AND NOT EXISTS (SELECT FROM knowledge_settings WHERE workspace_id = NEW.workspace_id) THEN
    RETURN NULL;
  ELSIF TG_TABLE_NAME = 'assets' THEN
    host := NEW.id;
  ELSIF TG_TABLE_NAME = 'technologies' THEN
    host := (SELECT asset_id FROM asset_services WHERE id = NEW.service_id);
  ELSE
    host := NEW.asset_id;
  END IF;
  -- Seeing an unchanged service matters only to its exposures, and only moves `last_seen` of those that are settled.
  IF TG_NAME = 'match_seen' THEN
    SELECT bool_or(coalesce(v.changed_at >= OLD.last_seen, false) OR v.ended_at IS NULL AND num_nonnulls(
             v.status_reason, v.fix_reported_at, v.stale_at, l.status_reason) > 0) INTO is_urgent
    FROM finding_locations l, LATERAL (SELECT * FROM vulnerabilities WHERE id = l.finding_id OFFSET 0) v
    WHERE l.observed_id = NEW.id AND (v.ended_at IS NULL OR v.ended_at >= OLD.last_seen OR v.changed_at >= OLD.last_seen);
  -- A scanner's finding about a CVE can confirm an exposure, and gets KEV and EPSS data.
  ELSIF TG_NAME = 'match_finding' THEN
    SELECT asset_id, (run_id = NEW.run_id OR changed_at >= NEW.observed_at) IS TRUE INTO host, is_urgent
    FROM vulnerabilities WHERE id = NEW.entry_id AND cve <> '{}';
  END IF;
  IF is_urgent IS NOT NULL THEN
    INSERT INTO pending_matches (workspace_id, asset_id, is_urgent) VALUES (NEW.workspace_id, host, is_urgent);
  END IF;
  RETURN NULL;
END $$ SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan;

CREATE TRIGGER match_seen AFTER UPDATE ON asset_services FOR EACH ROW WHEN (NEW.last_seen <> OLD.last_seen)
  EXECUTE FUNCTION runlane_request_match();

DO $$
DECLARE
  name text;
  columns text;
BEGIN
  FOR name, columns IN VALUES
    ('asset_services', 'product, version, cpe, server, banner, status, title, missed, closed_at'),
    ('technologies', 'version, gone_at'),
    ('ports', 'missed'),
    ('assets', 'addresses, gone_at, target_id')
  LOOP
    EXECUTE format('CREATE TRIGGER match_changed AFTER UPDATE ON %I FOR EACH ROW
                    WHEN (ROW(%s) IS DISTINCT FROM ROW(%s)) EXECUTE FUNCTION runlane_request_match()', name,
                   regexp_replace(columns, '\w+', 'NEW.\&', 'g'), regexp_replace(columns, '\w+', 'OLD.\&', 'g'));
    CONTINUE WHEN name = 'assets';  -- A new host has no services yet.
    EXECUTE format('CREATE TRIGGER match_new AFTER INSERT ON %I FOR EACH ROW
                    EXECUTE FUNCTION runlane_request_match()', name);
  END LOOP;
END $$;

CREATE TRIGGER match_finding AFTER INSERT ON run_observations FOR EACH ROW WHEN (NEW.kind = 'finding')
  EXECUTE FUNCTION runlane_request_match();
