"""Store what proves a fix: a finding's claimable names and places, and why its ticket was closed."""

from migrations.sql import execute

revision = "evidence"
down_revision = "former_coverage"

COLUMNS = """
ALTER TABLE finding_locations
  ADD COLUMN claimable text[] NOT NULL DEFAULT '{}',
  ADD COLUMN claimed_at timestamptz,
  ADD COLUMN places text[] NOT NULL DEFAULT '{}';
ALTER TABLE tickets ADD COLUMN unfixed_reason text, ADD COLUMN link text;
"""

# Earlier versions named the claimable names only in the evidence, before its transcript.
CLAIMABLE_NAMES = r"""
UPDATE finding_locations l SET claimable = ARRAY(
  SELECT DISTINCT lower(coalesce(m[1], m[2]))
  FROM regexp_matches(split_part(v.evidence, E'\n\n', 1), c.pattern, 'g') m ORDER BY 1)
FROM vulnerabilities v JOIN (VALUES
  ('dangling-cname', '(\S+) \(NXDOMAIN\)'),
  ('dangling-mx', '(\S+) \(NXDOMAIN\)'),
  ('dangling-ns', '(\S+) \(NXDOMAIN\)|(\S+) does not serve'),
  ('dkim-claimable-key', '(\S+) \(NXDOMAIN\)'),
  ('dmarc-claimable-reports', '(\S+) \(NXDOMAIN\)|(\S+),'),
  ('spf-allows-anyone', '[:=]([^\s/]+)\S*, a name that anyone'),
  ('claimable-script', 'script from (\S+), whose')) c (check_id, pattern) USING (check_id)
WHERE l.finding_id = v.id AND l.status = 'open';

UPDATE finding_locations l SET claimable = CASE
  WHEN a.records ? 'CNAME' THEN ARRAY[lower(rtrim(a.records -> 'CNAME' ->> 0, '.'))]
  ELSE array_remove(ARRAY[host(l.address)], NULL) END
FROM vulnerabilities v, assets a
WHERE v.id = l.finding_id AND a.id = l.asset_id AND l.status = 'open'
  AND v.check_id IN ('unclaimed-site', 'unclaimed-bucket');
"""

# A program behind a webhook gets no type of event that it did not ask for.
ALERTS = """
UPDATE integrations SET filter = jsonb_set(filter, '{types}', filter -> 'types' || '"vulnerability.claimed"')
WHERE kind <> 'webhook' AND filter -> 'types' ?& '{vulnerability.detected,vulnerability.reopened}'
  AND NOT filter -> 'types' ? 'vulnerability.claimed';
"""


def upgrade() -> None:
    execute(COLUMNS)
    execute(CLAIMABLE_NAMES)
    execute(ALERTS)
