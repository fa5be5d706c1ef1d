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
