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
    ('{vulnerabilities}', 'EXISTS (SELECT FROM finding_locations l WHERE l.finding_id = vulnerabilities.id
       AND runlane_location_applies(l.status, vulnerabilities.status))'),
    ('{finding_activity}', of_finding),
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

-- For the views in `migrations/member_views.sql`.
CREATE SCHEMA runlane_member;
GRANT USAGE ON SCHEMA runlane_member TO runlane_member;
