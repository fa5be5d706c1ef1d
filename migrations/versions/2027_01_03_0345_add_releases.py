"""Add the releases of applications, and bind the functions of steps to their workflows."""

from migrations.sql import execute

revision = "releases"
down_revision = "snapshots"


def upgrade() -> None:
    execute("""
CREATE TABLE releases (
  name text PRIMARY KEY,
  application text NOT NULL,
  revision text NOT NULL,
  modules text[] NOT NULL,
  workflows jsonb NOT NULL,
  previous text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  current_since timestamptz
);
COMMENT ON TABLE releases IS 'One version of an application, with its workflows, triggers and schedules.';
CREATE UNIQUE INDEX releases_current ON releases (application) WHERE current_since IS NOT NULL;

CREATE TABLE release_workers (
  worker text PRIMARY KEY,
  release text NOT NULL REFERENCES releases ON DELETE CASCADE,
  digests text[] NOT NULL,
  live_until timestamptz NOT NULL,
  reload_notice text
);
COMMENT ON TABLE release_workers IS 'A queue worker that has loaded a release.';

GRANT SELECT, INSERT, UPDATE, DELETE ON releases, release_workers TO runlane_system;
GRANT SELECT (name, previous) ON releases TO runlane_api;
GRANT SELECT ON release_workers TO runlane_api;

ALTER TABLE workflow_definitions ADD COLUMN release text, ADD COLUMN declaration jsonb;
ALTER TABLE job_histories ADD COLUMN release text;
ALTER TABLE work_kinds ADD COLUMN workflow text NOT NULL DEFAULT '';

-- A worker of 0.2.0 leaves a definition without `registration` alone, but would bring back a removed one.
CREATE FUNCTION runlane_fence_registration() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF EXISTS (SELECT FROM releases WHERE application = NEW.registration ->> 'application') THEN
    RAISE 'A worker of Runlane 0.2.0 cannot register the workflow %. Upgrade or stop that worker.', NEW.name;
  END IF;
  RETURN NEW;
END $$;
CREATE TRIGGER fence_registration BEFORE UPDATE OF registration ON workflow_definitions FOR EACH ROW
  WHEN (NEW.registration IS NOT NULL) EXECUTE FUNCTION runlane_fence_registration()
  -- expand-only: it only stops a worker of 0.2.0 from replacing what a newer worker has deployed
;
""")
