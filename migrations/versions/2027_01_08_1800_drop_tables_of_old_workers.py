"""Drop what let the workers of 0.2.0 and 0.3.0 outlive an upgrade, and record upgrades.

Earlier migrations have copied the dropped rows to `workspace_releases`, `worker_releases` and `declaration`.
"""

from migrations.sql import execute

revision = "upgrades"
down_revision = "failure_causes"

_OLD_WORKERS = """
DROP TRIGGER fence_registration ON workflow_definitions;
DROP TRIGGER copy_release ON releases;
DROP TRIGGER copy_release_worker ON release_workers;
DROP FUNCTION runlane_fence_registration, runlane_copy_release, runlane_copy_release_worker,
  runlane_adopt_release;

-- A worker of 0.2.0 can have registered a new workflow after the rows were converted.
UPDATE workflow_definitions SET declaration = registration WHERE registration IS NOT NULL;
ALTER TABLE workflow_definitions DROP registration;

-- A worker of 0.3.0 announced no code. Its row still tells to which release its tasks belong.
UPDATE release_workers
SET code = '', live_until = least(live_until, clock_timestamp()), answered_at = clock_timestamp()
WHERE code IS NULL;
ALTER TABLE release_workers DROP release, DROP digests, ALTER code SET NOT NULL;
DROP TABLE releases, workflow_registrations;

-- The postgres-init.sql of 0.4.0 took this sequence for a user's, and copied its grant.
REVOKE ALL ON SEQUENCE notifications_seq FROM runlane_worker;
"""

# No worker computes this digest, so the first one that loads the workflow saves it again.
_DIGESTS = """
UPDATE workflow_definitions
SET declaration = declaration || jsonb_build_object('digest', md5(declaration::text))
WHERE NOT declaration ? 'digest'
"""

_UPGRADES = """
CREATE TABLE upgrades (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  version text NOT NULL,
  migrated_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  workflows_replaced_at timestamptz
);
COMMENT ON TABLE upgrades IS 'An upgrade of the installation, and whether Temporal has its workflows yet.';
GRANT SELECT, UPDATE ON upgrades TO runlane_system;

-- A new installation's first migration grants these, because it grants all tables.
REVOKE ALL ON schema_revision, alembic_version FROM runlane_system;
GRANT SELECT ON alembic_version TO runlane_system;
"""


def upgrade() -> None:
    for statements in (_OLD_WORKERS, _DIGESTS, _UPGRADES):
        execute(statements)
