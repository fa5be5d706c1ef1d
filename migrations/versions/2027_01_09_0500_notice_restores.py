"""Keep what shows that the database is a copy, or has gone back in time."""

from migrations.sql import execute

revision = "restores"
down_revision = "secret_bindings"

# A dump has only the query of a materialized view, so loading one draws another ID. pg_upgrade keeps the row.
TABLES = """
CREATE MATERIALIZED VIEW database_copy AS SELECT gen_random_uuid() AS id;
COMMENT ON MATERIALIZED VIEW database_copy IS 'An ID that changes when a dump is loaded. Never refresh it.';
GRANT SELECT ON database_copy TO runlane_system;

CREATE TABLE database_progress (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  copy_id uuid NOT NULL,
  checked_at timestamptz NOT NULL,
  marked_at jsonb NOT NULL DEFAULT '{}',
  restored_at timestamptz,
  is_access_held boolean NOT NULL DEFAULT false,
  lost_commits_at timestamptz
);
COMMENT ON TABLE database_progress IS 'The last check for a restore.';
COMMENT ON COLUMN database_progress.marked_at IS 'By server, the latest time that its mark may show.';
GRANT SELECT, INSERT, UPDATE ON database_progress TO runlane_system;
"""

# After a long stop, only a server can tell a reboot from a base backup. Workers do not wait for one for ever.
IS_UNCHECKED = """
CREATE FUNCTION runlane_is_unchecked() RETURNS boolean
LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  RETURN EXISTS (
    SELECT FROM public.database_progress p, public.database_copy c
    WHERE p.copy_id <> c.id OR p.checked_at < pg_postmaster_start_time() - interval '1 minute'
      AND statement_timestamp() < pg_postmaster_start_time() + interval '5 minutes');
END $$;
COMMENT ON FUNCTION runlane_is_unchecked IS 'Whether it may have been restored since the last check.';
REVOKE ALL ON FUNCTION runlane_is_unchecked FROM PUBLIC;
GRANT EXECUTE ON FUNCTION runlane_is_unchecked TO runlane_system, runlane_api, runlane_worker, runlane_member;
"""


def upgrade() -> None:
    execute(TABLES)
    execute(IS_UNCHECKED)
