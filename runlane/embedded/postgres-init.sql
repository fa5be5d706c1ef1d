-- Runlane's database and roles. Roles are cluster-wide, so they are created here instead of in a migration.
-- The embedded stack and Compose run this idempotent script with psql as a superuser.
-- Passwords are read from the environment to keep them out of the process list.
\set ON_ERROR_STOP on
\getenv owner_password RUNLANE_POSTGRES_OWNER_PASSWORD
\getenv api_password RUNLANE_POSTGRES_API_PASSWORD
\getenv system_password RUNLANE_POSTGRES_SYSTEM_PASSWORD

SELECT format('CREATE ROLE %I LOGIN', name)
FROM unnest(ARRAY['runlane', 'runlane_api', 'runlane_system']) AS name
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = name) \gexec

-- Owner: migrations only. API: under row-level security. System: sees every workspace.
ALTER ROLE runlane NOSUPERUSER NOBYPASSRLS LOGIN PASSWORD :'owner_password';
ALTER ROLE runlane_api NOSUPERUSER NOBYPASSRLS NOCREATEDB NOCREATEROLE LOGIN PASSWORD :'api_password';
ALTER ROLE runlane_system NOSUPERUSER BYPASSRLS NOCREATEDB NOCREATEROLE LOGIN PASSWORD :'system_password';

SELECT 'CREATE DATABASE runlane OWNER runlane'
WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = 'runlane') \gexec

ALTER DATABASE runlane OWNER TO runlane;
ALTER DATABASE runlane SET timezone TO 'UTC';
-- Runlane sets these for its own sessions, which is not possible behind a pooler in transaction mode.
SELECT format('ALTER ROLE %I IN DATABASE runlane SET %s', name, setting)
FROM unnest(ARRAY['runlane_api', 'runlane_system']) AS name,
  unnest(ARRAY['jit = off', 'idle_in_transaction_session_timeout = 120000']) AS setting \gexec
REVOKE ALL ON DATABASE runlane FROM PUBLIC;
GRANT CONNECT ON DATABASE runlane TO runlane_api, runlane_system;
-- Lets `runlane doctor` report long-running transactions of other roles.
GRANT pg_read_all_stats TO runlane_system;
