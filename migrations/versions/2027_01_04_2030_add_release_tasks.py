"""Store the types of each release's tasks, and the release that has run an attempt or written a result."""

from migrations.sql import execute

revision = "release_tasks"
down_revision = "converted_rows"


def upgrade() -> None:
    execute("""
CREATE TABLE release_tasks (
  release text NOT NULL REFERENCES releases ON DELETE CASCADE,
  name text NOT NULL,
  types jsonb NOT NULL,
  modules text[] NOT NULL,
  queues text[] NOT NULL,
  PRIMARY KEY (release, name)
);
COMMENT ON TABLE release_tasks IS 'A task or step function that a worker of a release has loaded.';
CREATE INDEX release_tasks_name ON release_tasks (name);

CALL runlane_enable_row_security('release_tasks');
CREATE POLICY tenant_read ON release_tasks FOR SELECT TO runlane_api
  USING (release IN (SELECT name FROM releases));
GRANT SELECT, INSERT, UPDATE, DELETE ON release_tasks TO runlane_system;
GRANT SELECT ON release_tasks TO runlane_api;
GRANT SELECT (application, created_at, current_since) ON releases TO runlane_api;

ALTER TABLE work_items ADD COLUMN release text;
ALTER TABLE work_attempts ADD COLUMN release text;
ALTER TABLE jobs ADD COLUMN release text;
ALTER TABLE job_histories ADD COLUMN added_defaults jsonb;
""")
