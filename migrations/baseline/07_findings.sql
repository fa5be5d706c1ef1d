-- Findings, their timeline and their counts. An exposure is a finding with a `verdict`.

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
    CHECK (status IN ('open', 'confirmed', 'unreachable', 'resolved', 'closed', 'accepted', 'false_positive')),
  status_reason text,
  triage jsonb CHECK (jsonb_typeof(triage) = 'object'),
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  missed integer NOT NULL DEFAULT 0,
  rechecked_at timestamptz,
  unreachable_at timestamptz,
  resolved_at timestamptz,
  closed_at timestamptz,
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
  CHECK ((status = 'resolved') = (resolved_at IS NOT NULL)),
  CHECK ((status = 'unreachable') = (unreachable_at IS NOT NULL)),
  CHECK ((status = 'closed') = (closed_at IS NOT NULL)),
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id)
    ON DELETE SET NULL (service_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE SET NULL (run_id),
  FOREIGN KEY (workspace_id, assignee_id) REFERENCES members (workspace_id, id)
    ON DELETE SET NULL (assignee_id)
);
COMMENT ON COLUMN vulnerabilities.triage IS 'Manual triage (by, reason, at); NULL if scans set the status.';
COMMENT ON COLUMN vulnerabilities.fingerprint IS 'SHA-256 of the check and of where it was first seen.';
COMMENT ON COLUMN vulnerabilities.asset_id IS 'The host that it is named after. `finding_locations` has all of them.';
COMMENT ON COLUMN vulnerabilities.is_alerted IS 'Whether an event has reported this exposure as open.';
COMMENT ON COLUMN vulnerabilities.assigned_by IS 'Who set or cleared the assignee. `dated_by` is for the due date.';
COMMENT ON COLUMN vulnerabilities.due_from IS 'The day from which a project counts its days to fix.';
COMMENT ON COLUMN vulnerabilities.last_reminder IS 'The kind, due date and assignee of the last reminder.';
CREATE INDEX vulnerabilities_asset ON vulnerabilities (workspace_id, asset_id);
CREATE INDEX vulnerabilities_by_risk ON vulnerabilities (workspace_id, risk, id, severity_rank);
CREATE INDEX vulnerabilities_by_severity ON vulnerabilities (workspace_id, severity_rank, risk, id);
CREATE INDEX vulnerabilities_by_group ON vulnerabilities (group_key, workspace_id, risk, id);
CREATE INDEX vulnerabilities_exposures ON vulnerabilities (service_id) WHERE verdict IS NOT NULL;
CREATE INDEX vulnerabilities_exploited ON vulnerabilities (workspace_id, risk, id) WHERE is_exploited;
CREATE INDEX vulnerabilities_first_seen ON vulnerabilities (first_seen);
CREATE INDEX vulnerabilities_assigned ON vulnerabilities (assignee_id, risk, id) WHERE assignee_id IS NOT NULL;
CREATE INDEX vulnerabilities_due ON vulnerabilities (workspace_id, risk, id) WHERE due_on IS NOT NULL;
CREATE INDEX vulnerabilities_unreachable ON vulnerabilities (unreachable_at) WHERE unreachable_at IS NOT NULL;
CREATE INDEX vulnerabilities_accepted ON vulnerabilities (accepted_until) WHERE accepted_until IS NOT NULL;

CREATE TABLE finding_locations (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  finding_id uuid NOT NULL,
  asset_id uuid NOT NULL,
  service_id uuid,
  address inet,
  key bytea NOT NULL,
  site bytea,
  url text,
  tool_id text,
  profile_key bytea,
  witness jsonb CHECK (jsonb_typeof(witness) = 'object'),
  siblings inet[] NOT NULL DEFAULT '{}',
  observed_id uuid NOT NULL,
  status text NOT NULL DEFAULT 'open' CHECK (status IN ('open', 'unreachable', 'resolved')),
  status_reason text,
  first_seen timestamptz NOT NULL,
  last_seen timestamptz NOT NULL,
  missed integer NOT NULL DEFAULT 0,
  missed_at timestamptz,
  rechecked_at timestamptz,
  ended_at timestamptz,
  UNIQUE NULLS NOT DISTINCT (workspace_id, asset_id, key, address),
  CHECK ((status = 'open') = (ended_at IS NULL)),
  FOREIGN KEY (workspace_id, finding_id) REFERENCES vulnerabilities (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE finding_locations IS 'A host that has or had a finding, on one of its addresses.';
COMMENT ON COLUMN finding_locations.address IS 'NULL if it is unknown, or if the finding is about no port.';
COMMENT ON COLUMN finding_locations.key IS 'SHA-256 of the check, port, path and discriminator.';
COMMENT ON COLUMN finding_locations.site IS 'Identifies the site. Empty if no name matters, NULL for an exposure.';
COMMENT ON COLUMN finding_locations.siblings IS 'The addresses that the host had when the finding was last seen here.';
COMMENT ON COLUMN finding_locations.observed_id IS 'Its entry in `run_observations`: for an exposure, the service.';
CREATE INDEX finding_locations_finding ON finding_locations (finding_id);
CREATE INDEX finding_locations_service ON finding_locations (workspace_id, address, site, key) WHERE site IS NOT NULL;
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
  FOREIGN KEY (workspace_id, finding_id) REFERENCES vulnerabilities (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX finding_activity_finding ON finding_activity (finding_id, id);

-- Manual changes set `triage` and write their own entries.
CREATE FUNCTION runlane_record_finding_status() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO finding_activity (workspace_id, finding_id, changes, comment)
  VALUES (NEW.workspace_id, NEW.id, jsonb_build_object('status', NEW.status),
          CASE WHEN NEW.status = 'resolved' THEN 'No longer detected.'
               WHEN NEW.status = 'unreachable'
                 OR NEW.status = 'closed' AND NEW.status_reason IS DISTINCT FROM OLD.status_reason THEN NEW.status_reason
               WHEN NEW.status = 'closed' THEN 'It stayed unreachable. No fix was verified.'
               WHEN OLD.status = 'unreachable' THEN 'Reachable again.'
               WHEN OLD.status IN ('resolved', 'closed') THEN 'Detected again.'
               ELSE 'The risk was accepted until ' || OLD.accepted_until || '.' END);
  RETURN NULL;
END $$;
CREATE TRIGGER record_status AFTER UPDATE OF status ON vulnerabilities FOR EACH ROW
  WHEN (NEW.status <> OLD.status AND NEW.triage IS NULL) EXECUTE FUNCTION runlane_record_finding_status();

CREATE TABLE finding_transitions (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  finding_id uuid NOT NULL,
  previous_status text,
  status text NOT NULL,
  is_manual boolean NOT NULL DEFAULT false,
  is_fix boolean NOT NULL DEFAULT false,
  changed_at timestamptz NOT NULL,
  detected_at timestamptz NOT NULL,
  due_on date,
  FOREIGN KEY (workspace_id, finding_id) REFERENCES vulnerabilities (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON COLUMN finding_transitions.previous_status IS 'NULL for a new finding.';
COMMENT ON COLUMN finding_transitions.is_fix IS 'Whether a scan has verified a fix.';
COMMENT ON COLUMN finding_transitions.detected_at IS 'When it was first seen, or seen again after a verified fix.';
CREATE INDEX finding_transitions_finding ON finding_transitions (finding_id, workspace_id, changed_at);

CREATE FUNCTION runlane_record_new_findings() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO finding_transitions (workspace_id, finding_id, status, changed_at, detected_at)
  SELECT workspace_id, id, status, first_seen, first_seen FROM new_rows;
  RETURN NULL;
END $$;
CREATE TRIGGER record_new AFTER INSERT ON vulnerabilities REFERENCING new TABLE AS new_rows
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_record_new_findings();

-- A scan's change is dated by its observation, but never before the previous change, so late results keep the order.
-- An exposure also resolves when its advisory is corrected. That is no fix, unless its service was scanned again.
CREATE FUNCTION runlane_record_finding_transition() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF NEW.first_seen <> OLD.first_seen THEN  -- An older result was imported.
    UPDATE finding_transitions
    SET detected_at = NEW.first_seen, changed_at = CASE WHEN previous_status IS NULL THEN NEW.first_seen ELSE changed_at END
    WHERE finding_id = NEW.id AND detected_at = OLD.first_seen;
  END IF;
  INSERT INTO finding_transitions (workspace_id, finding_id, previous_status, status, is_manual, is_fix, changed_at,
                                   detected_at, due_on)
  SELECT NEW.workspace_id, NEW.id, OLD.status, NEW.status, NEW.triage IS NOT NULL,
    NEW.status = 'resolved' AND NEW.triage IS NULL AND OLD.status IN ('open', 'confirmed', 'unreachable') AND (
      NEW.verdict IS NULL OR EXISTS (SELECT FROM asset_services WHERE id = NEW.service_id AND last_seen > OLD.last_seen)),
    changed.at,
    CASE WHEN previous.is_fix OR previous.previous_status IS NULL AND previous.status = 'resolved' THEN changed.at
         ELSE previous.detected_at END,
    NEW.due_on
  FROM (SELECT * FROM finding_transitions WHERE finding_id = NEW.id ORDER BY changed_at DESC, id DESC LIMIT 1) previous,
    greatest(previous.changed_at, coalesce(
      NEW.resolved_at, NEW.unreachable_at, NEW.closed_at, nullif(NEW.last_seen, OLD.last_seen), clock_timestamp()))
    AS changed (at)
  WHERE NEW.status <> OLD.status;
  RETURN NULL;
END $$ SET enable_seqscan = off SET jit = off;
CREATE TRIGGER record_transition AFTER UPDATE OF status, first_seen ON vulnerabilities FOR EACH ROW
  WHEN (NEW.status <> OLD.status OR NEW.first_seen <> OLD.first_seen)
  EXECUTE FUNCTION runlane_record_finding_transition();

-- A reopened finding counts its days to fix anew, and its project may fill in what a user had cleared.
CREATE FUNCTION runlane_reset_assignment() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF NEW.dated_by = 'project' OR num_nonnulls(OLD.due_on, NEW.due_on) = 0 THEN
    NEW.due_on := NULL;
    NEW.due_from := NULL;
    NEW.dated_by := NULL;
  END IF;
  IF num_nonnulls(OLD.assignee_id, NEW.assignee_id) = 0 THEN
    NEW.assigned_by := NULL;
  END IF;
  NEW.last_reminder := NULL;
  RETURN NEW;
END $$;
CREATE TRIGGER reset_assignment BEFORE UPDATE OF status ON vulnerabilities FOR EACH ROW
  WHEN (NEW.status IN ('open', 'confirmed', 'unreachable') AND OLD.status NOT IN ('open', 'confirmed', 'unreachable'))
  EXECUTE FUNCTION runlane_reset_assignment();

CREATE TABLE finding_counts (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  group_key text NOT NULL,
  risk integer NOT NULL,
  status text NOT NULL,
  severity_rank integer NOT NULL,
  is_exploited boolean NOT NULL,
  verdict text,
  assignee_id uuid,
  due_on date,
  findings integer NOT NULL
);
CREATE INDEX finding_counts_group ON finding_counts (workspace_id, group_key, risk);

-- A statement replaces the counts that it changes. It skips those that another transaction is replacing and adds a
-- row instead, so writers never wait for each other. The next writer combines the rows.
-- Sequential scans are off because a cached plan outlives the time when the table was small.
CREATE FUNCTION runlane_count_findings_on_insert() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  WITH delta AS (
    SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, sum(n) AS findings FROM (SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, 1 AS n FROM new_rows) changed GROUP BY workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on HAVING sum(n) <> 0
  ), replaced AS (
    DELETE FROM finding_counts WHERE ctid = ANY (ARRAY(
      SELECT c.ctid FROM delta d CROSS JOIN LATERAL (
        SELECT ctid FROM finding_counts
        WHERE workspace_id = d.workspace_id AND group_key = d.group_key AND risk = d.risk
        FOR UPDATE SKIP LOCKED) c))
    RETURNING workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, findings
  )
  INSERT INTO finding_counts (workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, findings)
  SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, sum(findings) FROM (TABLE delta UNION ALL TABLE replaced) parts
  GROUP BY workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on HAVING sum(findings) <> 0;
  RETURN NULL;

END $$ SET enable_seqscan = off SET jit = off;
CREATE TRIGGER count_on_insert AFTER insert ON vulnerabilities REFERENCING new TABLE AS new_rows
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_count_findings_on_insert();

CREATE FUNCTION runlane_count_findings_on_update() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  WITH delta AS (
    SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, sum(n) AS findings FROM (SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, -1 AS n FROM old_rows UNION ALL SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, 1 AS n FROM new_rows) changed GROUP BY workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on HAVING sum(n) <> 0
  ), replaced AS (
    DELETE FROM finding_counts WHERE ctid = ANY (ARRAY(
      SELECT c.ctid FROM delta d CROSS JOIN LATERAL (
        SELECT ctid FROM finding_counts
        WHERE workspace_id = d.workspace_id AND group_key = d.group_key AND risk = d.risk
        FOR UPDATE SKIP LOCKED) c))
    RETURNING workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, findings
  )
  INSERT INTO finding_counts (workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, findings)
  SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, sum(findings) FROM (TABLE delta UNION ALL TABLE replaced) parts
  GROUP BY workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on HAVING sum(findings) <> 0;
  RETURN NULL;

END $$ SET enable_seqscan = off SET jit = off;
CREATE TRIGGER count_on_update AFTER update ON vulnerabilities REFERENCING old TABLE AS old_rows new TABLE AS new_rows
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_count_findings_on_update();

CREATE FUNCTION runlane_count_findings_on_delete() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  WITH delta AS (
    SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, sum(n) AS findings FROM (SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, -1 AS n FROM old_rows) changed GROUP BY workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on HAVING sum(n) <> 0
  ), replaced AS (
    DELETE FROM finding_counts WHERE ctid = ANY (ARRAY(
      SELECT c.ctid FROM delta d CROSS JOIN LATERAL (
        SELECT ctid FROM finding_counts
        WHERE workspace_id = d.workspace_id AND group_key = d.group_key AND risk = d.risk
        FOR UPDATE SKIP LOCKED) c))
    RETURNING workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, findings
  )
  INSERT INTO finding_counts (workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, findings)
  SELECT workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on, sum(findings) FROM (TABLE delta UNION ALL TABLE replaced) parts
  GROUP BY workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on HAVING sum(findings) <> 0;
  RETURN NULL;
EXCEPTION WHEN foreign_key_violation THEN RETURN NULL;  -- The workspace itself was deleted.
END $$ SET enable_seqscan = off SET jit = off;
CREATE TRIGGER count_on_delete AFTER delete ON vulnerabilities REFERENCING old TABLE AS old_rows
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_count_findings_on_delete();
