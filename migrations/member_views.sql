-- The findings as a member who is limited to projects reads them. For the role `runlane_member`, this view comes
-- before the table of the same name in the search path.
-- A column that it does not list reads as its default or NULL, so a new one is hidden until someone adds it.
--
-- Edit this file in place. It runs at the end of each migration's transaction, and whenever `runlane admin migrate`
-- runs. It must therefore also work on older schemas, so it ignores listed columns that do not exist.

DROP VIEW IF EXISTS runlane_member.vulnerabilities CASCADE;

DO $$
DECLARE
  -- A column that is in neither list is hidden: it reads as its default, or as NULL if it has none.
  -- These describe the finding as a whole.
  shown text[] := '{
    id, workspace_id, run_id, tool_id, check_id, name, fingerprint, port, protocol, discriminator, group_key,
    description, remediation, reference_urls, cwe, cve, cpe, tags, cvss_score, cvss_vector, epss_score, is_exploited,
    severity, severity_override, effective_severity, last_open_severity, severity_rank, risk,
    status, status_reason, triage, accepted_until, is_alerted,
    first_seen, last_seen, missed, stale_at, rechecked_at, fix_reported_at, changed_at, reopened_at, ended_at,
    verdict, upgrade, product, version, fixed_in, citations,
    assignee_id, assigned_by, due_on, dated_by, due_from, project_due_on, last_reminder}';
  -- These were recorded on single hosts. They show only what was recorded in the member's projects.
  shown_for_own_host text[] := '{evidence, reproduction, matched_at}';
  own_matches text := $sql$(SELECT coalesce(jsonb_agg(m), '[]') FROM jsonb_array_elements(v.matches) m
    WHERE CASE WHEN m ? 'host_id' THEN EXISTS (SELECT FROM project_assets WHERE asset_id = (m ->> 'host_id')::uuid)
               ELSE own.asset_id IS NULL END)$sql$;
  col record;
  expressions text[];
BEGIN
  FOR col IN
    SELECT attname AS name, attnotnull AND value IS NULL AS needs_value,
      format('(%s)::%s', coalesce(value, 'NULL'), format_type(atttypid, atttypmod)) AS hidden
    FROM pg_attribute LEFT JOIN LATERAL (
      -- A generated value would reveal its inputs, and the role cannot use sequences.
      SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef
      WHERE (adrelid, adnum) = (attrelid, attnum) AND attgenerated = '' AND pg_get_expr(adbin, adrelid) !~ 'nextval'
    ) defaults (value) ON true
    WHERE attrelid = 'public.vulnerabilities'::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum
  LOOP
    expressions := expressions || format(CASE
      WHEN col.name = ANY (shown) THEN 'v.%1$I'
      -- A finding that several projects share is named after one of the member's own hosts.
      WHEN col.name IN ('asset_id', 'service_id', 'url') THEN 'CASE WHEN own.asset_id IS NULL THEN v.%1$I ELSE own.%1$I END'
      WHEN col.name = 'matches' THEN '%3$s'
      WHEN col.name = ANY (shown_for_own_host)
        THEN 'CASE WHEN own.asset_id IS NULL AND %3$s = v.matches THEN v.%1$I ELSE %3$s -> 0 ->> %1$L END'
      ELSE '%2$s' END || ' AS %1$I', col.name, col.hidden, own_matches);
    IF col.needs_value AND col.name <> ALL (shown || 'asset_id'::text) THEN
      RAISE 'The column vulnerabilities.% is NOT NULL and has no default to show in its place.', col.name
        USING HINT = 'Give it a default, allow NULL, or add it to `shown` in migrations/member_views.sql.';
    END IF;
  END LOOP;

  EXECUTE format($sql$
    CREATE VIEW runlane_member.vulnerabilities WITH (security_invoker) AS
    SELECT %s FROM public.vulnerabilities v LEFT JOIN LATERAL (
      SELECT asset_id, service_id, url FROM finding_locations
      WHERE finding_id = v.id AND NOT EXISTS (SELECT FROM project_assets m WHERE m.asset_id = v.asset_id)
      ORDER BY status <> 'open', id LIMIT 1) own ON true
    -- Redundant, but unlike a policy it lets the planner start from the hosts of a small project.
    WHERE v.id IN (SELECT finding_id FROM finding_locations JOIN project_assets USING (workspace_id, asset_id))
  $sql$, array_to_string(expressions, ', '));
END $$;

GRANT SELECT ON runlane_member.vulnerabilities TO runlane_member;
