"""Track the purge of deleted workspaces, and index the foreign keys that deleting an asset checks per row."""

from migrations.sql import execute

revision = "1041_deletion"
down_revision = "1040_issuers"

SQL = """
ALTER TABLE workspaces ADD COLUMN purged_at timestamptz;
CREATE INDEX jobs_service ON jobs (service_id) WHERE service_id IS NOT NULL;
CREATE INDEX urls_service ON urls (service_id);
CREATE INDEX url_observations_url ON url_observations (url_id);
"""


def upgrade() -> None:
    execute(SQL)
