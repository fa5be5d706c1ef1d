"""Let merges analyze the inventory tables that they fill."""

from migrations.sql import execute

revision = "0960_merge_statistics"
down_revision = "0940_outbox_batches"

SQL = """
GRANT MAINTAIN ON assets, ports, asset_services, technologies, urls, vulnerabilities, run_observations
  TO runlane_system;
"""


def upgrade() -> None:
    execute(SQL)
