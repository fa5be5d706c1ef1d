"""${message}."""

from migrations.sql import execute

revision = "${up_revision}"
down_revision = "${down_revision}"


def upgrade() -> None:
    execute("")
