"""Add email, Teams and Discord integrations, and store the titles of notifications."""

from migrations.sql import execute

revision = "1310_messages"
down_revision = "1250_triage"

SQL = """
ALTER TABLE integrations DROP CONSTRAINT integrations_kind_check, ADD CONSTRAINT integrations_kind_check
  CHECK (kind IN ('webhook', 'slack', 'teams', 'discord', 'telegram', 'email', 'github', 'jira', 'linear'))
  NOT VALID;
ALTER TABLE integrations VALIDATE CONSTRAINT integrations_kind_check;
ALTER TABLE notifications ADD COLUMN title text NOT NULL DEFAULT '';
"""


def upgrade() -> None:
    execute(SQL)
