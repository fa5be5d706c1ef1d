"""Store the error with which a schedule's run was refused as a code, beside its sentence."""

from migrations.sql import execute

revision = "firing_error_codes"
down_revision = "retest_steps"


def upgrade() -> None:
    execute("""
ALTER TABLE schedule_firings ADD COLUMN IF NOT EXISTS error_code text;
UPDATE schedule_firings SET error_code = split_part(reason, ':', 1) WHERE reason ~ '^[a-z_.]+: '
  -- expand-only: it fills the new column, and only in the few rows of refused starts
""")
