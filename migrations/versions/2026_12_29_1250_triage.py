# ruff: noqa: S608  # SQL interpolates only constants.
"""Add the columns for triage and exposures to findings, with their timeline and their counts."""

from migrations.sql import execute, execute_across_tenants, secure_tenant

revision = "1250_triage"
down_revision = "1240_single_use_keys"

RANK = "array_position('{info,low,medium,high,critical}'::text[], coalesce(severity_override, severity))"
KEY = "workspace_id, group_key, risk, status, severity_rank, is_exploited, verdict, assignee_id, due_on"

SQL = f"""
ALTER TABLE vulnerabilities
  ADD COLUMN verdict text CHECK (verdict IN ('confirmed', 'affected', 'possible', 'disputed', 'fixed')),
  ADD COLUMN is_exploited boolean NOT NULL DEFAULT false,
  ADD COLUMN upgrade text,
  ADD COLUMN product text,
  ADD COLUMN version text,
  ADD COLUMN fixed_in text,
  ADD COLUMN sources jsonb NOT NULL DEFAULT '[]',
  ADD COLUMN assignee_id uuid,
  ADD COLUMN due_on date,
  ADD COLUMN accepted_until date,
  ADD COLUMN severity_override text
    CHECK (severity_override IN ('info', 'low', 'medium', 'high', 'critical')),
  ADD FOREIGN KEY (workspace_id, assignee_id) REFERENCES members (workspace_id, id)
    ON DELETE SET NULL (assignee_id);
DROP INDEX vulnerabilities_by_severity;
ALTER TABLE vulnerabilities
  ALTER COLUMN severity_rank SET EXPRESSION AS ({RANK}),
  ADD COLUMN effective_severity text NOT NULL
    GENERATED ALWAYS AS (coalesce(severity_override, severity)) STORED,
  ADD COLUMN group_key text NOT NULL GENERATED ALWAYS AS (left(coalesce(upgrade, check_id), 250)) STORED,
  ADD COLUMN observed_id uuid
    GENERATED ALWAYS AS (CASE WHEN verdict IS NULL THEN id WHEN status <> 'resolved' THEN service_id END) STORED,
  ADD COLUMN risk integer NOT NULL GENERATED ALWAYS AS (
    (status IN ('open', 'confirmed'))::int * 10000000 + (verdict IS DISTINCT FROM 'possible')::int * 2000000
    + is_exploited::int * 1000000 + {RANK} * 100000 + (coalesce(epss_score, 0) * 10000)::int) STORED;
CREATE INDEX vulnerabilities_by_risk ON vulnerabilities (workspace_id, risk, id, severity_rank);
CREATE INDEX vulnerabilities_by_severity ON vulnerabilities (workspace_id, severity_rank, risk, id);
CREATE INDEX vulnerabilities_by_group ON vulnerabilities (group_key, workspace_id, risk, id);
CREATE INDEX vulnerabilities_observed ON vulnerabilities (observed_id);
CREATE INDEX vulnerabilities_exploited ON vulnerabilities (workspace_id, risk, id) WHERE is_exploited;
CREATE INDEX vulnerabilities_first_seen ON vulnerabilities (first_seen);
CREATE INDEX vulnerabilities_assigned ON vulnerabilities (assignee_id, risk, id) WHERE assignee_id IS NOT NULL;
CREATE INDEX vulnerabilities_due ON vulnerabilities (workspace_id, risk, id) WHERE due_on IS NOT NULL;
CREATE INDEX vulnerabilities_accepted ON vulnerabilities (accepted_until) WHERE accepted_until IS NOT NULL;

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
               WHEN OLD.status = 'resolved' THEN 'Detected again.'
               ELSE 'The risk was accepted until ' || OLD.accepted_until || '.' END);
  RETURN NULL;
END $$;
CREATE TRIGGER record_status AFTER UPDATE OF status ON vulnerabilities FOR EACH ROW
  WHEN (NEW.status <> OLD.status AND NEW.triage IS NULL) EXECUTE FUNCTION runlane_record_finding_status();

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
GRANT SELECT, INSERT, UPDATE, DELETE ON finding_activity, finding_counts TO runlane_api, runlane_system;
"""

# A statement replaces the counts that it changes. It skips those that another transaction is replacing and adds
# a row instead, so writers never wait for each other. The next writer combines the rows.
COUNT = """
CREATE FUNCTION runlane_count_findings_on_{event}() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  WITH delta AS (
    SELECT {key}, sum(n) AS findings FROM ({rows}) changed GROUP BY {key} HAVING sum(n) <> 0
  ), replaced AS (
    DELETE FROM finding_counts WHERE ctid = ANY (ARRAY(
      SELECT c.ctid FROM delta d CROSS JOIN LATERAL (
        SELECT ctid FROM finding_counts
        WHERE workspace_id = d.workspace_id AND group_key = d.group_key AND risk = d.risk
        FOR UPDATE SKIP LOCKED) c))
    RETURNING {key}, findings
  )
  INSERT INTO finding_counts ({key}, findings)
  SELECT {key}, sum(findings) FROM (TABLE delta UNION ALL TABLE replaced) parts
  GROUP BY {key} HAVING sum(findings) <> 0;
  RETURN NULL;
{handler}
END $$ SET enable_seqscan = off SET jit = off;  -- The cached plan outlives the time when the table was small.
CREATE TRIGGER count_on_{event} AFTER {event} ON vulnerabilities REFERENCING {tables}
  FOR EACH STATEMENT EXECUTE FUNCTION runlane_count_findings_on_{event}();
"""
ON_DELETE = "EXCEPTION WHEN foreign_key_violation THEN RETURN NULL;  -- The workspace itself was deleted."
SIGNS = {"insert": {"new": 1}, "update": {"old": -1, "new": 1}, "delete": {"old": -1}}


def upgrade() -> None:
    execute(SQL)
    execute_across_tenants(
        f"INSERT INTO finding_counts ({KEY}, findings) SELECT {KEY}, count(*) FROM vulnerabilities GROUP BY {KEY}",
        "vulnerabilities",
    )
    execute(secure_tenant("finding_activity") + secure_tenant("finding_counts"))
    # The triggers of a cascaded deletion run as the tables' owner.
    execute("CREATE POLICY cascades ON finding_counts TO CURRENT_USER USING (pg_trigger_depth() > 0)")
    for event, signs in SIGNS.items():
        rows = " UNION ALL ".join(f"SELECT {KEY}, {n} AS n FROM {age}_rows" for age, n in signs.items())
        tables = " ".join(f"{age} TABLE AS {age}_rows" for age in signs)
        handler = ON_DELETE if event == "delete" else ""
        execute(COUNT.format(event=event, key=KEY, rows=rows, tables=tables, handler=handler))
