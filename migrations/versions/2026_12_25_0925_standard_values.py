"""Rename stored values to standard terms. Stop all processes first: older code uses the old values."""

from migrations.sql import execute

revision = "0925_standard_values"
down_revision = "0924_schedule_firings"

SQL = """
-- Forced row-level security would hide every row from the owner role.
ALTER TABLE delivery_attempts NO FORCE ROW LEVEL SECURITY, DROP CONSTRAINT delivery_attempts_outcome_check;
UPDATE delivery_attempts SET outcome = 'transient_failure' WHERE outcome = 'troubled';
ALTER TABLE delivery_attempts FORCE ROW LEVEL SECURITY,
  ADD CHECK (outcome IN ('accepted', 'transient_failure', 'refused', 'gone', 'lost'));

ALTER TABLE dead_letters NO FORCE ROW LEVEL SECURITY, DROP CONSTRAINT dead_letters_status_check;
UPDATE dead_letters SET status = 'redrive_requested' WHERE status = 'asked';
ALTER TABLE dead_letters FORCE ROW LEVEL SECURITY,
  ADD CHECK (status IN ('open', 'redrive_requested', 'redriven', 'purging'));

ALTER TABLE integrations NO FORCE ROW LEVEL SECURITY, DROP CONSTRAINT integrations_disabled_reason_check;
UPDATE integrations SET disabled_reason = 'manual' WHERE disabled_reason = 'person';
ALTER TABLE integrations FORCE ROW LEVEL SECURITY,
  ADD CHECK (disabled_reason IN ('manual', 'gone', 'failing'));

ALTER TABLE connectors NO FORCE ROW LEVEL SECURITY;
UPDATE connectors SET manifest = replace(manifest::text, '"type": "whole"', '"type": "integer"')::jsonb;
ALTER TABLE connectors FORCE ROW LEVEL SECURITY;
"""


def upgrade() -> None:
    """Rewrite the values and their check constraints."""
    execute(SQL)
