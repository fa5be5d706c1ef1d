"""Add received values, and the registration of workflows by their workers."""

from migrations.sql import execute

revision = "python_workflows"
down_revision = "silent_targets"


def upgrade() -> None:
    execute("""
ALTER TABLE run_steps ADD COLUMN received jsonb;
ALTER TABLE workflow_definitions ADD COLUMN registration jsonb;

CREATE TABLE workflow_registrations (
  name text NOT NULL,
  worker text NOT NULL,
  application text NOT NULL,
  modules text[] NOT NULL,
  spec jsonb NOT NULL,
  registered_at timestamptz NOT NULL,
  live_until timestamptz NOT NULL,
  PRIMARY KEY (name, worker)
);
COMMENT ON TABLE workflow_registrations IS 'A workflow that a queue worker has loaded from an application.';
GRANT SELECT, INSERT, UPDATE, DELETE ON workflow_registrations TO runlane_system;
""")
