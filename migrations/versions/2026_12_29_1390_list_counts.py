"""Index the severities that each run reported, and the expiry of certificates."""

from migrations.sql import execute

revision = "1390_list_counts"
down_revision = "1320_asset_identity"

# Under row-level security, a condition on a JSON field cannot use an expression index.
SQL = """
ALTER TABLE run_observations ADD COLUMN severity text GENERATED ALWAYS AS (attributes ->> 'severity') STORED;
CREATE INDEX run_observations_severity ON run_observations (workspace_id, run_id, severity, observed_at)
  WHERE severity IS NOT NULL;
ALTER TABLE asset_services ADD COLUMN tls_not_after text GENERATED ALWAYS AS (tls ->> 'not_after') STORED;
CREATE INDEX asset_services_by_expiry ON asset_services (workspace_id, tls_not_after, id)
  WHERE tls_not_after IS NOT NULL;
"""


def upgrade() -> None:
    execute(SQL)
