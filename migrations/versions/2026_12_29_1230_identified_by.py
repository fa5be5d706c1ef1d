"""Record which tool identified a service's product."""

from migrations.sql import execute

revision = "1230_identified_by"
down_revision = "1200_run_scope"


def upgrade() -> None:
    execute("ALTER TABLE asset_services ADD COLUMN identified_by text")
