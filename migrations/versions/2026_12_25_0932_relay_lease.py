"""Store the outbox relay's leadership as a lease."""

from migrations.sql import execute

revision = "0932_relay_lease"
down_revision = "0931_severity_rank"


def upgrade() -> None:
    execute("ALTER TABLE bus_state ADD leader_id uuid, ADD leader_pid integer, ADD leader_until timestamptz;")
