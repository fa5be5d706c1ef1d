"""Remember what an exposed file held, so that its dismissal hides no later secret."""

from migrations.sql import execute

revision = "file_contents"
down_revision = "input_digest"


def upgrade() -> None:
    execute("ALTER TABLE finding_locations ADD COLUMN contents text[]")
