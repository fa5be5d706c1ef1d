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
  NOT (pg_has_role('pg_signal_backend', 'MEMBER WITH ADMIN OPTION')) AS cannot_grant_signals,
  NOT rolsuper AS is_limited
FROM pg_roles WHERE rolname = current_user \gset
\if :lacks_password
DO $$ BEGIN RAISE 'Set RUNLANE_POSTGRES_OWNER_PASSWORD, RUNLANE_POSTGRES_API_PASSWORD and '
  'RUNLANE_POSTGRES_SYSTEM_PASSWORD.'; END $$;
\elif :lacks_privilege
DO $$ BEGIN RAISE 'Role % needs CREATEROLE, CREATEDB and BYPASSRLS.', current_user; END $$;
\endif

SELECT format('CREATE ROLE %I', name)
FROM unnest(ARRAY['runlane', 'runlane_api', 'runlane_member', 'runlane_system', 'runlane_backup', 'runlane_worker']) AS name
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = name) \gexec
-- Only a superuser may mention this attribute, even to leave it unchanged.
SELECT format('ALTER ROLE %I NOSUPERUSER', rolname) FROM pg_roles
WHERE rolsuper AND rolname IN ('runlane', 'runlane_api', 'runlane_member', 'runlane_system', 'runlane_backup', 'runlane_worker')
\gexec

-- Owner: migrations and worker credentials only. API: under row-level security. System: sees every workspace.
ALTER ROLE runlane NOBYPASSRLS CREATEROLE LOGIN PASSWORD :'owner_password';
ALTER ROLE runlane_api NOBYPASSRLS NOCREATEDB NOCREATEROLE LOGIN PASSWORD :'api_password';
ALTER ROLE runlane_system BYPASSRLS NOCREATEDB NOCREATEROLE LOGIN PASSWORD :'system_password';
-- Member: the API switches to it for a member who is limited to projects. Inheriting it would combine their policies.
ALTER ROLE runlane_member NOBYPASSRLS NOCREATEDB NOCREATEROLE NOLOGIN;
GRANT runlane_member TO runlane_api WITH INHERIT FALSE, SET TRUE;
-- Worker: the privileges of applications' workers. The owner creates a member with a login for each credential.
ALTER ROLE runlane_worker NOBYPASSRLS NOCREATEDB NOCREATEROLE NOLOGIN;
GRANT runlane_worker TO runlane WITH ADMIN TRUE, INHERIT FALSE, SET FALSE;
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
GRANT CONNECT ON DATABASE runlane TO runlane_api, runlane_system, runlane_backup, runlane_worker;

\if :cannot_grant_stats
\warn 'This role cannot grant pg_read_all_stats. `runlane doctor` will not see long transactions of other roles.'
\else
GRANT pg_read_all_stats TO runlane_system;
\endif

\if :cannot_grant_signals
\warn 'This role cannot grant pg_signal_backend. An upgrade will name a transaction that blocks it, but cannot end it.'
\else
GRANT pg_signal_backend TO runlane;
\endif

\connect runlane
ALTER DEFAULT PRIVILEGES FOR ROLE runlane GRANT SELECT ON TABLES TO runlane_backup;
ALTER DEFAULT PRIVILEGES FOR ROLE runlane GRANT SELECT ON SEQUENCES TO runlane_backup;
SELECT format('GRANT SELECT ON %s TO runlane_backup', oid::regclass) FROM pg_class
WHERE relowner = 'runlane'::regrole AND relkind IN ('r', 'p', 'S')
  AND NOT has_table_privilege('runlane_backup', oid, 'SELECT') \gexec

-- Until 0.3.0, `commit` ran as runlane_system. What users have granted to that role outside Runlane's own tables goes to
-- runlane_worker too. This happens only before the upgrade's migration, so that a later REVOKE lasts.
SELECT to_regclass('public.work_kinds') IS NOT NULL AND to_regclass('public.worker_credentials') IS NULL
  AND to_regproc('public.runlane_version') IS NULL AS is_upgrade \gset
\if :is_upgrade
WITH own AS (
  -- A user's table may be in the schema public too, and have the same owner. So only this list tells them apart.
  SELECT unnest('{
    advisories, advisory_ranges, alembic_version, api_keys, api_replicas, asset_addresses, asset_origins, asset_services,
    assets, audit_archives, audit_events, audit_events_audit_id_seq, blackout_windows, bus_state, commands, commands_id_seq,
    compacted_jobs, connectors, daily_statistics, dead_letters, definition_versions, deliveries, delivery_attempts,
    delivery_windows, dispatches, exclusions, feeds, finding_activity, finding_locations, gateway_replicas, host_marks,
    host_summaries, http_responses, idempotency_keys, integration_secrets, integrations, internal_networks, job_attempts,
    job_error_logs, job_histories, job_results, jobs, knowledge_articles, knowledge_artifacts, knowledge_claims, knowledge_docs,
    knowledge_names, knowledge_nodes, knowledge_publications, knowledge_revisions, knowledge_settings, knowledge_slots,
    knowledge_subjects, lane_checkpoints, lane_inbox, lane_reports, members, notification_mutes, notification_rules,
    notification_state, notifications, notifications_seq, operations,
    outages, outbox, outbox_batches, outbox_batches_id_seq, outbox_default,
    parked_units, passwords, pauses, pending_evidence, pending_matches, pending_scan_events, pending_summary_hosts,
    pending_summary_runs, pending_triggers, pending_triggers_id_seq, permission_groups, ports, process_heartbeats,
    project_assets, project_rules, projects, rate_shares, rate_waiters, rates, related_domains, release_tasks, release_workers,
    releases, run_hosts, run_needs, run_observations, run_operation_items, run_operations, run_outcomes, run_search_texts,
    run_shards, run_steps, run_targets, run_triggers, schedule_firings, schedules, screenshots, second_factors, secrets,
    sent_values, service_checks, service_coverage, sessions, sign_in_links, silent_targets, source_records, sources, step_hosts,
    target_summaries, targets, technologies, tickets, tools, uploads, url_observations, urls, vulnerabilities, work_attempts,
    work_dead_letters, work_item_archive, work_item_details, work_item_edges, work_items, work_kinds, work_starts,
    worker_losses, worker_polls, workers, workflow_definitions, workflow_registrations, workspaces}'::name[]) AS name
), relations AS (
  SELECT oid, relacl, relkind FROM pg_class
  WHERE relnamespace <> 'runlane_member'::regnamespace
    AND NOT (relnamespace = 'public'::regnamespace AND (relname IN (TABLE own) OR relname ~ '^outbox_(default|\d{8})$'))
), granted (object, columns, acl) AS (
  SELECT format('SCHEMA %I', nspname), '', nspacl FROM pg_namespace WHERE nspname <> 'public'
  UNION ALL
  SELECT format('%s %s', CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, oid::regclass), '', relacl FROM relations
  UNION ALL
  SELECT format('TABLE %s', r.oid::regclass), format('(%I)', attname), attacl
  FROM relations r JOIN pg_attribute ON attrelid = r.oid AND NOT attisdropped
  UNION ALL
  SELECT format('ROUTINE %s', oid::regprocedure), '', proacl FROM pg_proc
  WHERE pronamespace <> 'pg_catalog'::regnamespace AND NOT (pronamespace = 'public'::regnamespace AND proname ^@ 'runlane_')
  UNION ALL
  SELECT format('TYPE %s', oid::regtype), '', typacl FROM pg_type
)
SELECT format('GRANT %s %s ON %s TO runlane_worker', privilege_type, columns, object)
FROM granted, aclexplode(acl) WHERE grantee = 'runlane_system'::regrole
UNION ALL
SELECT format('ALTER DEFAULT PRIVILEGES FOR ROLE %s IN SCHEMA %s GRANT %s ON %s TO runlane_worker',
  defaclrole::regrole, defaclnamespace::regnamespace, privilege_type,
  CASE defaclobjtype WHEN 'r' THEN 'TABLES' WHEN 'S' THEN 'SEQUENCES' WHEN 'f' THEN 'ROUTINES' ELSE 'TYPES' END)
FROM pg_default_acl, aclexplode(defaclacl)
WHERE grantee = 'runlane_system'::regrole AND defaclnamespace NOT IN (0, 'public'::regnamespace)
UNION ALL
-- A role of the user's own, unless it could reach Runlane's tables.
SELECT format('GRANT %s TO runlane_worker', roleid::regrole) FROM pg_auth_members
WHERE member = 'runlane_system'::regrole AND inherit_option AND NOT EXISTS (
  SELECT FROM pg_roles WHERE pg_has_role(roleid, oid, 'MEMBER') AND (rolsuper OR rolbypassrls OR rolcreaterole
    OR rolname ^@ 'pg_' OR rolname IN ('runlane', 'runlane_api', 'runlane_member', 'runlane_worker')
    OR EXISTS (SELECT FROM pg_proc WHERE proname = 'runlane_enqueue' AND has_function_privilege(pg_roles.oid, pg_proc.oid, 'EXECUTE'))
    OR EXISTS (SELECT FROM pg_class c WHERE relnamespace = 'public'::regnamespace AND relname IN (TABLE own) AND relkind <> 'S'
               AND (has_any_column_privilege(pg_roles.oid, c.oid, 'SELECT, INSERT, UPDATE')
                    OR has_table_privilege(pg_roles.oid, c.oid, 'DELETE, TRUNCATE'))))) \gexec
\endif
