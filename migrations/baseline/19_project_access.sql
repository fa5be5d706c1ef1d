-- What a member who is limited to projects can read. Source: docs/adr/0047-limit-members-with-a-database-role.md.
-- Their transactions switch to the role `runlane_member`, so these policies add nothing to anybody else's queries.
-- The role cannot write, and a table that is not listed here refuses it.

GRANT USAGE ON SCHEMA public TO runlane_member;

DO $$
DECLARE
  own_projects text := $sql$nullif(current_setting('runlane.projects', true), '')::uuid[]$sql$;
  -- A subquery sees only the rows that its own table's policy admits.
  of_host text := 'EXISTS (SELECT FROM project_assets m WHERE m.asset_id = %1$I.asset_id)';
  of_service text := 'EXISTS (SELECT FROM asset_services s WHERE s.id = %1$I.service_id)';
  of_finding text := 'EXISTS (SELECT FROM vulnerabilities v WHERE v.id = %1$I.finding_id)';
  names text[];
  name text;
  condition text;
BEGIN
  FOR names, condition IN VALUES
    ('{projects}'::text[], 'id = ANY (' || own_projects || ')'),
    ('{project_assets}', 'project_id = ANY (' || own_projects || ')'),
    ('{assets}', 'EXISTS (SELECT FROM project_assets m WHERE m.asset_id = assets.id)'),
    ('{targets}', 'EXISTS (SELECT FROM assets a WHERE a.target_id = targets.id)
       OR EXISTS (SELECT FROM assets a WHERE a.path >= targets.path AND a.path < targets.path_end)'),
    ('{asset_addresses, host_marks, ports, asset_services, urls, run_observations, finding_locations}', of_host),
    ('{technologies, http_responses, screenshots, service_checks, service_coverage}', of_service),
    ('{url_observations}', 'EXISTS (SELECT FROM urls u WHERE u.id = url_id)'),
    -- As in the findings list's filter by project, an open finding does not count where it is clear.
    ('{vulnerabilities}', $sql$EXISTS (SELECT FROM finding_locations l WHERE l.finding_id = vulnerabilities.id
       AND (l.status = 'open' OR vulnerabilities.status NOT IN ('open', 'confirmed')))$sql$),
    ('{finding_activity, finding_transitions}', of_finding),
    ('{members}', 'project_ids IS NULL OR project_ids && ' || own_projects || '
       OR EXISTS (SELECT FROM vulnerabilities v WHERE v.assignee_id = members.id)'),
    -- Advisories describe products, not hosts.
    ('{knowledge_subjects, knowledge_names, knowledge_slots, knowledge_claims}', 'true')
  LOOP
    FOREACH name IN ARRAY names LOOP
      EXECUTE format('GRANT SELECT ON %I TO runlane_member', name);
      EXECUTE format(
        $sql$CREATE POLICY project_read ON %1$I FOR SELECT TO runlane_member
             USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid AND ($sql$
          || condition || '))', name);
    END LOOP;
  END LOOP;
END $$;

GRANT SELECT ON feeds, advisories, advisory_ranges TO runlane_member;

-- For this role, these views come before the tables of the same name in the search path.
CREATE SCHEMA runlane_member;
GRANT USAGE ON SCHEMA runlane_member TO runlane_member;

-- A finding that several projects share is named after one of the member's own hosts. Its evidence is withheld if it
-- was recorded on another. A migration that changes the table's columns must create both views again.
DO $$
BEGIN
  EXECUTE format($sql$
    CREATE VIEW runlane_member.vulnerabilities WITH (security_invoker) AS
    SELECT %s FROM public.vulnerabilities v LEFT JOIN LATERAL (
      SELECT asset_id, service_id, url FROM finding_locations
      WHERE finding_id = v.id AND NOT EXISTS (SELECT FROM project_assets m WHERE m.asset_id = v.asset_id)
      ORDER BY status <> 'open', id LIMIT 1) own ON true
    -- Redundant, but unlike a policy it lets the planner start from the hosts of a small project.
    WHERE v.id IN (SELECT finding_id FROM finding_locations JOIN project_assets USING (workspace_id, asset_id))
  $sql$, (
    SELECT string_agg(format(CASE
      WHEN attname IN ('asset_id', 'service_id', 'url') THEN 'CASE WHEN %2$s THEN v.%1$I ELSE own.%1$I END AS %1$I'
      WHEN attname IN ('evidence', 'reproduction', 'matched_at') THEN 'CASE WHEN %2$s THEN v.%1$I END AS %1$I'
      WHEN attname = 'matches' THEN $sql$CASE WHEN %2$s THEN v.%1$I ELSE '[]' END AS %1$I$sql$
      ELSE 'v.%1$I' END, attname, 'own.asset_id IS NULL'), ', ' ORDER BY attnum)
    FROM pg_attribute WHERE attrelid = 'public.vulnerabilities'::regclass AND attnum > 0 AND NOT attisdropped));

  EXECUTE format('CREATE VIEW runlane_member.finding_counts WITH (security_invoker) AS
                  SELECT %s, 1 AS findings FROM runlane_member.vulnerabilities', (
    SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) FROM pg_attribute
    WHERE attrelid = 'public.finding_counts'::regclass AND attnum > 0 AND NOT attisdropped AND attname <> 'findings'));
END $$;
GRANT SELECT ON ALL TABLES IN SCHEMA runlane_member TO runlane_member;
