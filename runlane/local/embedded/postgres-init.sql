-- Runlane's database and roles. Roles are cluster-wide, so they are created here instead of in a migration.
-- Run this idempotent script with psql, as a superuser or as a role with CREATEROLE, CREATEDB and BYPASSRLS.
-- Passwords are read from the environment to keep them out of the process list.
\set ON_ERROR_STOP on
\set owner_password ''
\set api_password ''
\set system_password ''
\set backup_password ''
\getenv owner_password RUNLANE_POSTGRES_OWNER_PASSWORD
\getenv api_password RUNLANE_POSTGRES_API_PASSWORD
\getenv system_password RUNLANE_POSTGRES_SYSTEM_PASSWORD
\getenv backup_password RUNLANE_POSTGRES_BACKUP_PASSWORD

SELECT '' IN (:'owner_password', :'api_password', :'system_password') AS lacks_password,
  :'backup_password' <> '' AS has_backup_password,
  NOT (rolsuper OR rolcreaterole AND rolcreatedb AND rolbypassrls) AS lacks_privilege,
  NOT (pg_has_role('pg_read_all_stats', 'MEMBER WITH ADMIN OPTION')) AS cannot_grant_stats,
  NOT rolsuper AS is_limited
FROM pg_roles WHERE rolname = current_user \gset
\if :lacks_password
DO $$ BEGIN RAISE 'Set RUNLANE_POSTGRES_OWNER_PASSWORD, RUNLANE_POSTGRES_API_PASSWORD and '
  'RUNLANE_POSTGRES_SYSTEM_PASSWORD.'; END $$;
\elif :lacks_privilege
DO $$ BEGIN RAISE 'Role % needs CREATEROLE, CREATEDB and BYPASSRLS.', current_user; END $$;
\endif

SELECT format('CREATE ROLE %I', name)
FROM unnest(ARRAY['runlane', 'runlane_api', 'runlane_member', 'runlane_system', 'runlane_backup']) AS name
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = name) \gexec
-- Only a superuser may mention this attribute, even to leave it unchanged.
SELECT format('ALTER ROLE %I NOSUPERUSER', rolname) FROM pg_roles
WHERE rolsuper AND rolname IN ('runlane', 'runlane_api', 'runlane_member', 'runlane_system', 'runlane_backup') \gexec

-- Owner: migrations only. API: under row-level security. System: sees every workspace.
ALTER ROLE runlane NOBYPASSRLS LOGIN PASSWORD :'owner_password';
ALTER ROLE runlane_api NOBYPASSRLS NOCREATEDB NOCREATEROLE LOGIN PASSWORD :'api_password';
ALTER ROLE runlane_system BYPASSRLS NOCREATEDB NOCREATEROLE LOGIN PASSWORD :'system_password';
-- Member: the API switches to it for a member who is limited to projects. Inheriting it would combine their policies.
ALTER ROLE runlane_member NOBYPASSRLS NOCREATEDB NOCREATEROLE NOLOGIN;
GRANT runlane_member TO runlane_api WITH INHERIT FALSE, SET TRUE;
-- Backup: reads everything. It always exists, because dumps refer to it, but needs a password to log in.
ALTER ROLE runlane_backup BYPASSRLS NOCREATEDB NOCREATEROLE;
\if :has_backup_password
ALTER ROLE runlane_backup LOGIN PASSWORD :'backup_password';
\endif

\if :is_limited
GRANT runlane TO CURRENT_USER WITH INHERIT TRUE, SET TRUE;
\endif

SELECT 'CREATE DATABASE runlane OWNER runlane'
WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = 'runlane') \gexec

ALTER DATABASE runlane OWNER TO runlane;
ALTER DATABASE runlane SET timezone TO 'UTC';
-- Runlane sets these for its own sessions, which is not possible behind a pooler in transaction mode.
SELECT format('ALTER ROLE %I IN DATABASE runlane SET %s', name, setting)
FROM unnest(ARRAY['runlane_api', 'runlane_system']) AS name,
  unnest(ARRAY['jit = off', 'idle_in_transaction_session_timeout = 120000']) AS setting \gexec
REVOKE ALL ON DATABASE runlane FROM PUBLIC;
GRANT CONNECT ON DATABASE runlane TO runlane_api, runlane_system, runlane_backup;

\if :cannot_grant_stats
\warn 'This role cannot grant pg_read_all_stats. `runlane doctor` will not see long transactions of other roles.'
\else
GRANT pg_read_all_stats TO runlane_system;
\endif

\connect runlane
ALTER DEFAULT PRIVILEGES FOR ROLE runlane GRANT SELECT ON TABLES TO runlane_backup;
ALTER DEFAULT PRIVILEGES FOR ROLE runlane GRANT SELECT ON SEQUENCES TO runlane_backup;
SELECT format('GRANT SELECT ON %s TO runlane_backup', oid::regclass) FROM pg_class
WHERE relowner = 'runlane'::regrole AND relkind IN ('r', 'p', 'S')
  AND NOT has_table_privilege('runlane_backup', oid, 'SELECT') \gexec
