"""Record who issued each credential."""

from migrations.sql import execute

revision = "1040_issuers"
down_revision = "1036_limit_waiter_fairness"

SQL = """
ALTER TABLE api_keys ADD COLUMN issuers uuid[] NOT NULL DEFAULT '{}';
ALTER TABLE members ADD COLUMN issuers uuid[] NOT NULL DEFAULT '{}';
ALTER TABLE sessions ADD COLUMN issuers uuid[] NOT NULL DEFAULT '{}';
ALTER TABLE sign_in_links ADD COLUMN issuers uuid[] NOT NULL DEFAULT '{}';
ALTER TABLE workers ADD COLUMN key_id uuid REFERENCES api_keys;
ALTER TABLE audit_events ADD COLUMN actor_issuers text;
"""


def upgrade() -> None:
    execute(SQL)
