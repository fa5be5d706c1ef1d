-- Gives Alembic its table `schema_revision`. It can be repeated.
--
-- Up to 0.4.0, that table was `alembic_version`. Those versions read it when a process starts, and accept a revision
-- that they do not know. A view of that name therefore stops them, with the reason.

CREATE OR REPLACE FUNCTION runlane_refuse_version() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  -- Processes take this error for a failover, so they keep logging it, and an API answers with 503.
  RAISE read_only_sql_transaction USING MESSAGE =
    'This database belongs to another version of Runlane, so this process runs nothing. '
    'Install that version here or rebuild this image with it. To roll back, restore the backup.';
END $$;

DO $$
BEGIN
  IF to_regclass('schema_revision') IS NOT NULL THEN
    RETURN;
  END IF;
  CREATE TABLE schema_revision (version_num varchar(32) CONSTRAINT schema_revision_pkc PRIMARY KEY);
  IF to_regclass('alembic_version') IS NOT NULL THEN
    INSERT INTO schema_revision TABLE alembic_version;
    DROP TABLE alembic_version;
  END IF;
  CREATE VIEW alembic_version AS SELECT runlane_refuse_version() AS version_num;
  GRANT SELECT ON alembic_version TO runlane_api, runlane_system, runlane_worker;
END $$;
