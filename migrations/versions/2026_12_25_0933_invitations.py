"""Add invitations, single sign-on identities and notification preferences to members."""

from migrations.sql import execute

revision = "0933_invitations"
down_revision = "0932_relay_lease"

SQL = """
ALTER TABLE members
  ADD COLUMN invitation_expires_at timestamptz,
  ADD COLUMN signed_in_at timestamptz,
  ADD COLUMN oidc_issuer text,
  ADD COLUMN oidc_subject text,
  ADD COLUMN min_severity text NOT NULL DEFAULT 'info',
  ADD COLUMN muted_types text[] NOT NULL DEFAULT '{}';
ALTER TABLE sign_in_links ADD COLUMN max_scopes text[];
ALTER TABLE sessions ADD COLUMN max_scopes text[];
"""


def upgrade() -> None:
    execute(SQL)
