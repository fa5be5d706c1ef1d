-- Findings, their locations and their history. An exposure is a finding with a `verdict`.

CREATE TABLE vulnerabilities (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  asset_id uuid NOT NULL,
  service_id uuid,
  run_id uuid,
  tool_id text,
  check_id text NOT NULL,
  name text NOT NULL,
  severity text NOT NULL CHECK (severity IN ('info', 'low', 'medium', 'high', 'critical')),
  url text,
  fingerprint bytea NOT NULL CHECK (length(fingerprint) = 32),
  description text,
  evidence text,
  remediation text,
  reference_urls text[] NOT NULL DEFAULT '{}',
  cwe text[] NOT NULL DEFAULT '{}',
  status text NOT NULL DEFAULT 'open'
    CHECK (status IN ('open', 'confirmed', 'accepted', 'false_positive', 'resolved', 'closed')),
  status_reason text,
  triage jsonb CHECK (jsonb_typeof(triage) = 'object'),
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  missed integer NOT NULL DEFAULT 0,
  rechecked_at timestamptz,
  fix_reported_at timestamptz,
  changed_at timestamptz,
  reopened_at timestamptz,
  ended_at timestamptz,
  judged_servers text[] NOT NULL DEFAULT '{}',
  port integer CHECK (port BETWEEN 1 AND 65535),
  protocol text CHECK (protocol IN ('tcp', 'udp')),
  discriminator text,
  matched_at text,
  reproduction text,
  matches jsonb NOT NULL DEFAULT '[]',
  cve text[] NOT NULL DEFAULT '{}',
  cvss_score double precision CHECK (cvss_score BETWEEN 0 AND 10),
  cvss_vector text,
  epss_score double precision CHECK (epss_score BETWEEN 0 AND 1),
  cpe text[] NOT NULL DEFAULT '{}',
  tags text[] NOT NULL DEFAULT '{}',
  stale_at timestamptz,
  severity_rank integer NOT NULL GENERATED ALWAYS AS (
    array_position('{info,low,medium,high,critical}'::text[], coalesce(severity_override, severity))) STORED,
  verdict text CHECK (verdict IN ('confirmed', 'affected', 'possible', 'disputed', 'fixed')),
  is_exploited boolean NOT NULL DEFAULT false,
  upgrade text,
  product text,
  version text,
  fixed_in text,
  citations jsonb NOT NULL DEFAULT '[]',
  assignee_id uuid,
  assigned_by text CHECK (assigned_by IN ('project', 'user')),
  due_on date,
  dated_by text CHECK (dated_by IN ('project', 'user')),
  due_from date,
  project_due_on date,
  last_reminder text,
  accepted_until date,
  severity_override text
    CHECK (severity_override IN ('info', 'low', 'medium', 'high', 'critical')),
  last_open_severity text,
  effective_severity text NOT NULL
    GENERATED ALWAYS AS (coalesce(severity_override, severity)) STORED,
  group_key text NOT NULL GENERATED ALWAYS AS (left(coalesce(upgrade, check_id), 250)) STORED,
  is_alerted boolean NOT NULL DEFAULT false,
  risk integer NOT NULL GENERATED ALWAYS AS (
    (status IN ('open', 'confirmed'))::int * 10000000 + (verdict IS DISTINCT FROM 'possible')::int * 2000000
    + is_exploited::int * 1000000
    + array_position('{info,low,medium,high,critical}'::text[], coalesce(severity_override, severity)) * 100000
    + (coalesce(epss_score, 0) * 10000)::int) STORED,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, fingerprint),
  CHECK (first_seen <= last_seen),
  CHECK ((status IN ('resolved', 'closed')) = (ended_at IS NOT NULL)),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id)
    ON DELETE SET NULL (service_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE SET NULL (run_id),
  FOREIGN KEY (workspace_id, assignee_id) REFERENCES members (workspace_id, id)
    ON DELETE SET NULL (assignee_id)
);
COMMENT ON COLUMN vulnerabilities.triage IS 'Manual triage (by, reason, at); NULL if scans set the status.';
COMMENT ON COLUMN vulnerabilities.changed_at IS 'When the status last changed.';
COMMENT ON COLUMN vulnerabilities.judged_servers IS 'The addresses and sites to which its dismissal applies.';
COMMENT ON COLUMN vulnerabilities.fingerprint IS 'SHA-256 of the check and of where it was first seen.';
COMMENT ON COLUMN vulnerabilities.asset_id IS 'The host that it is named after. `finding_locations` has all of them.';
COMMENT ON COLUMN vulnerabilities.is_alerted IS 'Whether an event has reported this exposure as open.';
COMMENT ON COLUMN vulnerabilities.assigned_by IS 'Who set or cleared the assignee. `dated_by` is for the due date.';
COMMENT ON COLUMN vulnerabilities.due_from IS 'The day from which a project counts its days to fix.';
COMMENT ON COLUMN vulnerabilities.project_due_on IS 'The date that those days give. Moving the due date does not change it.';
COMMENT ON COLUMN vulnerabilities.last_reminder IS 'The kind, due date and assignee of the last reminder.';
CREATE INDEX vulnerabilities_asset ON vulnerabilities (workspace_id, asset_id);
CREATE INDEX vulnerabilities_by_risk ON vulnerabilities (workspace_id, risk, id, severity_rank);
CREATE INDEX vulnerabilities_by_severity ON vulnerabilities (workspace_id, severity_rank, risk, id);
-- The totals of groups read only this index, and a group's most urgent finding is its first entry of that risk.
CREATE INDEX vulnerabilities_by_group
  ON vulnerabilities (group_key, workspace_id, risk, coalesce(project_due_on, due_on), id, assignee_id)
  INCLUDE (severity_rank, is_exploited, due_on, project_due_on, asset_id, status);
CREATE INDEX vulnerabilities_service ON vulnerabilities (service_id);
CREATE INDEX vulnerabilities_exploited ON vulnerabilities (workspace_id, risk, id) WHERE is_exploited;
CREATE INDEX vulnerabilities_run ON vulnerabilities (run_id);
CREATE INDEX vulnerabilities_first_seen ON vulnerabilities (first_seen);
CREATE INDEX vulnerabilities_assigned ON vulnerabilities (assignee_id, risk, id) WHERE assignee_id IS NOT NULL;
CREATE INDEX vulnerabilities_due ON vulnerabilities (workspace_id, risk, id)
  WHERE coalesce(project_due_on, due_on) IS NOT NULL;
CREATE INDEX vulnerabilities_reported ON vulnerabilities (id) WHERE fix_reported_at IS NOT NULL;
CREATE INDEX vulnerabilities_accepted ON vulnerabilities (accepted_until) WHERE accepted_until IS NOT NULL;

CREATE TABLE finding_locations (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  finding_id uuid NOT NULL,
  asset_id uuid NOT NULL,
  service_id uuid,
  address inet,
  port integer,
  key bytea NOT NULL,
  site bytea,
  url text,
  tool_id text,
  profile_key bytea,
  witness jsonb CHECK (jsonb_typeof(witness) = 'object'),
  siblings inet[] NOT NULL DEFAULT '{}',
  observed_id uuid NOT NULL,
  status text NOT NULL DEFAULT 'open' CHECK (status IN ('open', 'resolved', 'closed')),
  status_reason text,
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  missed integer NOT NULL DEFAULT 0,
  missed_at timestamptz,
  unseen_days integer NOT NULL DEFAULT 0,
  rechecked_at timestamptz,
  ended_at timestamptz,
  UNIQUE NULLS NOT DISTINCT (workspace_id, asset_id, key, address),
  CHECK ((status = 'open') = (ended_at IS NULL)),
  FOREIGN KEY (workspace_id, finding_id) REFERENCES vulnerabilities (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE finding_locations IS 'A host that has or had a finding, on one address and port.';
COMMENT ON COLUMN finding_locations.address IS 'NULL if it is unknown, or if the finding is about no port.';
COMMENT ON COLUMN finding_locations.key IS 'SHA-256 of the check, port, path and discriminator.';
COMMENT ON COLUMN finding_locations.site IS 'Identifies the site. Empty if no name matters, and may be NULL for an exposure.';
COMMENT ON COLUMN finding_locations.siblings IS 'The addresses that the host had when the finding was last seen here.';
COMMENT ON COLUMN finding_locations.observed_id IS 'Its entry in `run_observations`: for an exposure, the service.';
CREATE INDEX finding_locations_finding ON finding_locations (finding_id);
CREATE INDEX finding_locations_service ON finding_locations (workspace_id, address, site, key) WHERE site IS NOT NULL;
CREATE INDEX finding_locations_port ON finding_locations (workspace_id, address, port);
CREATE INDEX finding_locations_observed ON finding_locations (observed_id);

-- The one rule for a finding's hosts, and so for its projects and the members who see it: an open finding is on the
-- hosts of its open locations, and any other on all of them. It is here because row-level security needs it too.
CREATE FUNCTION runlane_location_applies(location_status text, finding_status text) RETURNS boolean
  IMMUTABLE PARALLEL SAFE RETURN location_status = 'open' OR finding_status NOT IN ('open', 'confirmed');

CREATE TABLE finding_activity (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  finding_id uuid NOT NULL,
  actor text,
  changes jsonb NOT NULL,
  comment text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  cause text CHECK (cause IN ('scan', 'person', 'ticket', 'advisory', 'move', 'time')),
  previous_status text,
  status text,
  opened_at timestamptz,
  due_on date,
  CHECK (num_nulls(previous_status, status, opened_at) IN (0, 3)),
  FOREIGN KEY (workspace_id, finding_id) REFERENCES vulnerabilities (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE finding_activity IS 'The timeline of a finding. Progress counts the entries that have a `status`.';
COMMENT ON COLUMN finding_activity.opened_at IS 'When the finding was first seen, or last returned.';
CREATE INDEX finding_activity_reopened ON finding_activity (workspace_id, finding_id) WHERE status = 'open' AND cause = 'scan';
CREATE INDEX finding_activity_finding ON finding_activity (finding_id, id);
