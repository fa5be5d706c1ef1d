-- Grants and row-level security.
-- `runlane_api` sees only the workspace selected with `SET LOCAL runlane.workspace`. `runlane_system` bypasses
-- row-level security. The owner only runs migrations.

GRANT USAGE ON SCHEMA public TO runlane_api, runlane_system;
GRANT USAGE ON SEQUENCE audit_events_audit_id_seq, commands_id_seq, outbox_batches_id_seq, pending_triggers_id_seq
  TO runlane_api, runlane_system;
GRANT SELECT, INSERT ON outbox TO runlane_api, runlane_system;
GRANT SELECT, INSERT, UPDATE, DELETE ON finding_activity TO runlane_api, runlane_system;
GRANT SELECT ON work_kinds TO runlane_api, runlane_system;
GRANT EXECUTE ON FUNCTION runlane_expand_events TO runlane_api, runlane_system;

-- The system role.
GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO runlane_system;
REVOKE UPDATE, DELETE ON audit_events, outbox FROM runlane_system;
REVOKE INSERT, UPDATE, DELETE ON audit_archives FROM runlane_system;
REVOKE INSERT, DELETE ON notification_state FROM runlane_system;
GRANT USAGE ON SEQUENCE notifications_seq TO runlane_system;
-- Merges and feed loads analyze the tables that they fill.
GRANT MAINTAIN ON finding_locations, finding_activity TO runlane_system;
GRANT MAINTAIN ON assets, ports, asset_services, technologies, urls, vulnerabilities, run_observations, feeds,
  asset_addresses, advisories, advisory_ranges, source_records TO runlane_system;

-- No other role gets the TEMPORARY privilege, with which it could also create functions.
CREATE FUNCTION runlane_probe_disk() RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  CREATE TEMPORARY TABLE probe ON COMMIT DROP AS SELECT repeat('x', 1000) FROM generate_series(1, 1000);
END $$;
COMMENT ON FUNCTION runlane_probe_disk IS 'Write about 1 MB, which fails if the disk is full.';

-- Functions that run as the owner. An operator grants `runlane_enqueue` to an application's role.
REVOKE ALL ON FUNCTION runlane_ensure_outbox_partitions, runlane_drop_outbox_partition, runlane_drop_archived_audit,
  runlane_enqueue, runlane_probe_disk FROM PUBLIC;
GRANT EXECUTE ON FUNCTION runlane_ensure_outbox_partitions, runlane_drop_outbox_partition,
  runlane_drop_archived_audit, runlane_probe_disk TO runlane_system;

-- The owner sees all rows only in a migration: `migrations/env.py` sets `runlane.migrating`. The policy does not apply to
-- other roles, whatever they set, even inside a function that runs as the owner.
CREATE PROCEDURE runlane_enable_row_security(name text) LANGUAGE plpgsql AS $$
BEGIN
  EXECUTE format('ALTER TABLE %I ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY', name);
  EXECUTE format($sql$CREATE POLICY migrations ON %I TO CURRENT_USER
                      USING (current_setting('runlane.migrating', true) = 'on' AND session_user = current_user)$sql$, name);
END $$;
REVOKE ALL ON PROCEDURE runlane_enable_row_security FROM PUBLIC;

-- The API role.
DO $$
DECLARE
  -- It reads and writes its workspace's rows, within the restrictions after this block.
  tenant text[] := '{
    workspaces, permission_groups, members, sessions, sign_in_links, passwords, second_factors, internal_networks,
    api_keys, secrets, idempotency_keys, workers,
    targets, projects, project_rules, sources, source_records,
    definition_versions, schedules, schedule_firings, pending_triggers,
    job_histories, run_targets, run_hosts, run_steps, step_hosts, run_needs, run_shards, dispatches, commands,
    assets, asset_addresses, asset_origins, host_marks, related_domains,
    project_assets, ports, asset_services, urls, technologies, http_responses,
    url_observations, screenshots, vulnerabilities, finding_locations, finding_activity,
    jobs, job_results, uploads, job_attempts, job_error_logs, operations,
    rate_shares, rate_waiters, blackout_windows,
    outbox_batches, audit_events, notification_rules, notification_mutes, notifications,
    integrations, integration_secrets, deliveries, delivery_attempts, delivery_windows, tickets,
    work_items, work_item_edges, work_item_details, work_attempts, work_starts, work_dead_letters, work_item_archive,
    knowledge_settings, knowledge_publications, knowledge_docs, knowledge_revisions, knowledge_nodes, knowledge_artifacts,
    knowledge_subjects, knowledge_names, knowledge_slots, knowledge_claims, knowledge_articles, service_coverage,
    pending_matches}';
  -- It also reads the platform's rows, which have no workspace.
  shared text[] := '{tools, connectors, workflow_definitions, rates, pauses, exclusions}';
  -- It only reads its workspace's rows.
  read_only text[] := '{
    pending_scan_events, run_observations, service_checks, daily_statistics, target_summaries, pending_summary_runs,
    run_outcomes, compacted_jobs}';
  name text;
  own text;
BEGIN
  FOREACH name IN ARRAY tenant || shared || read_only LOOP
    own := CASE name WHEN 'workspaces' THEN 'id' ELSE 'workspace_id' END
      || $sql$ = nullif(current_setting('runlane.workspace', true), '')::uuid$sql$;
    CALL runlane_enable_row_security(name);
    EXECUTE format('GRANT SELECT ON %I TO runlane_api', name);
    EXECUTE format('CREATE POLICY tenant_read ON %I FOR SELECT TO runlane_api USING (%s)', name,
                   CASE WHEN name = ANY (shared) THEN 'workspace_id IS NULL OR ' || own ELSE own END);
    CONTINUE WHEN name = ANY (read_only);
    EXECUTE format('GRANT INSERT, UPDATE, DELETE ON %I TO runlane_api', name);
    EXECUTE format('CREATE POLICY tenant_write ON %I TO runlane_api USING (%2$s) WITH CHECK (%2$s)', name, own);
  END LOOP;
END $$;

GRANT SELECT ON bus_state, feeds, advisories, advisory_ranges TO runlane_api;
REVOKE INSERT, UPDATE, DELETE ON workspaces, audit_events, notifications FROM runlane_api;
REVOKE UPDATE, DELETE ON outbox_batches FROM runlane_api;
GRANT UPDATE (read_at), DELETE ON notifications TO runlane_api;
GRANT UPDATE (requires_second_factor) ON workspaces TO runlane_api;

-- It may read the metadata of secrets, but no ciphertext or password hash.
REVOKE SELECT ON secrets, integration_secrets, passwords, second_factors FROM runlane_api;
GRANT SELECT (id, workspace_id, name, key_id, created_at, rotated_at) ON secrets TO runlane_api;
GRANT SELECT (workspace_id, integration_id, name, key_id, created_at, expires_at) ON integration_secrets
  TO runlane_api;
GRANT SELECT (id, workspace_id, member_id, issuers) ON passwords TO runlane_api;
GRANT SELECT (id, workspace_id, member_id, recovery_digests) ON second_factors TO runlane_api;

-- Deleting a target requests a recount. The API role cannot write the counts.
GRANT INSERT (workspace_id, target_id), UPDATE (stale_since, invalidations) ON target_summaries TO runlane_api;
CREATE POLICY tenant_write ON target_summaries TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);

GRANT SELECT, UPDATE ON dead_letters TO runlane_api;
CALL runlane_enable_row_security('dead_letters');
CREATE POLICY tenant ON dead_letters TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid)
  WITH CHECK (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);

-- Row-level security also applies to the owner, as whom `runlane_drop_archived_audit`, `runlane_enqueue` and the
-- triggers of a cascaded deletion run.
CREATE POLICY archive ON audit_events TO CURRENT_USER USING (true);
CREATE POLICY enqueue ON work_items FOR INSERT TO CURRENT_USER WITH CHECK (true);
CREATE POLICY enqueue ON work_item_details FOR INSERT TO CURRENT_USER WITH CHECK (true);
CREATE POLICY enqueue ON workspaces FOR SELECT TO CURRENT_USER
  USING (current_setting('runlane.enqueue_in', true) IN (id::text, name));
