"""Record the units of background work that keep failing."""

from migrations.sql import execute

revision = "parked_units"
down_revision = "suppliers"


def upgrade() -> None:
    execute("""
CREATE TABLE parked_units (
  loop text NOT NULL,
  unit text NOT NULL,
  error text NOT NULL,
  attempts integer NOT NULL,
  retry_at timestamptz NOT NULL,
  expires_at timestamptz NOT NULL,
  PRIMARY KEY (loop, unit)
);
COMMENT ON TABLE parked_units IS 'A unit of background work whose latest attempt raised an unexpected error.';
GRANT SELECT, INSERT, UPDATE, DELETE ON parked_units TO runlane_system;
""")
