"""Let an enrollment key expire when its first scan worker joins."""

from migrations.sql import execute

revision = "1240_single_use_keys"
down_revision = "1230_identified_by"


def upgrade() -> None:
    execute("ALTER TABLE api_keys ADD COLUMN is_single_use boolean NOT NULL DEFAULT false")
