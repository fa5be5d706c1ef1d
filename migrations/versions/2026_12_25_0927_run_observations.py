"""Record what each run saw. Open entries are attributed to the run that first found them."""

from migrations.sql import execute, execute_across_tenants

revision = "0927_run_observations"
down_revision = "0926_scan_details"

CURRENT = "nullif(current_setting('runlane.workspace', true), '')::uuid"

SQL = f"""
CREATE TABLE run_observations (
  workspace_id uuid NOT NULL,
  run_id uuid NOT NULL,
  entry_id uuid NOT NULL,
  asset_id uuid NOT NULL,
  kind text NOT NULL CHECK (kind IN ('asset', 'service', 'finding')),
  is_present boolean NOT NULL,
  attributes jsonb NOT NULL DEFAULT '{{}}',
  observed_at timestamptz NOT NULL,
  PRIMARY KEY (run_id, entry_id),
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, asset_id) REFERENCES assets (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE run_observations IS 'An asset, service or finding that a run saw, or was the first to miss.';
CREATE INDEX run_observations_entry ON run_observations (entry_id, observed_at);
CREATE INDEX http_responses_service ON http_responses (service_id, observed_at);

GRANT SELECT, INSERT, UPDATE, DELETE ON run_observations TO runlane_system;
GRANT SELECT ON run_observations TO runlane_api;
ALTER TABLE run_observations ENABLE ROW LEVEL SECURITY;
ALTER TABLE run_observations FORCE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON run_observations FOR SELECT TO runlane_api USING (workspace_id = {CURRENT});
"""

BACKFILL = """
INSERT INTO run_observations (workspace_id, run_id, entry_id, asset_id, kind, is_present, observed_at)
SELECT * FROM (
  SELECT workspace_id, run_id, id, id, 'asset', true, first_seen FROM assets WHERE gone_at IS NULL
  UNION ALL SELECT workspace_id, run_id, id, asset_id, 'service', true, first_seen FROM asset_services WHERE closed_at IS NULL
  UNION ALL SELECT workspace_id, run_id, id, asset_id, 'finding', true, first_seen FROM vulnerabilities WHERE resolved_at IS NULL
) entries WHERE run_id IS NOT NULL
"""


def upgrade() -> None:
    execute(SQL)
    execute_across_tenants(BACKFILL, "run_observations", "assets", "asset_services", "vulnerabilities")
