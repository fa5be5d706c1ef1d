"""Store the work kinds of applications and the results of work items."""

from migrations.sql import execute

revision = "0928_work_kinds_and_results"
down_revision = "0927_run_observations"


def upgrade() -> None:
    execute("""
    CREATE TABLE work_kinds (
      name text PRIMARY KEY,
      spec jsonb NOT NULL,
      registered_at timestamptz NOT NULL
    );
    COMMENT ON TABLE work_kinds IS 'A work kind that a queue worker has loaded from an application.';
    GRANT SELECT ON work_kinds TO runlane_api;
    GRANT SELECT, INSERT, UPDATE, DELETE ON work_kinds TO runlane_system;

    ALTER TABLE work_item_details ADD COLUMN result jsonb;
    COMMENT ON COLUMN work_item_details.result IS 'The value that the handler returned.';
    """)
