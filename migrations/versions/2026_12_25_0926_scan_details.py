"""Store finding and service details, staleness, removed technologies and the reasons for job outcomes."""

from migrations.sql import execute_across_tenants

revision = "0926_scan_details"
down_revision = "0925_standard_values"

SQL = r"""
ALTER TABLE assets ADD COLUMN stale_at timestamptz;
ALTER TABLE urls ADD COLUMN stale_at timestamptz;

ALTER TABLE asset_services
  ADD COLUMN service text,
  ADD COLUMN product text,
  ADD COLUMN version text,
  ADD COLUMN cpe text[] NOT NULL DEFAULT '{}',
  ADD COLUMN stale_at timestamptz;

ALTER TABLE technologies
  ADD COLUMN tool_id text,
  ADD COLUMN missed integer NOT NULL DEFAULT 0,
  ADD COLUMN gone_at timestamptz;

ALTER TABLE vulnerabilities
  ADD COLUMN port integer CHECK (port BETWEEN 1 AND 65535),
  ADD COLUMN protocol text CHECK (protocol IN ('tcp', 'udp')),
  ADD COLUMN discriminator text,
  ADD COLUMN matched_at text,
  ADD COLUMN reproduction text,
  ADD COLUMN matches jsonb NOT NULL DEFAULT '[]',
  ADD COLUMN cve text[] NOT NULL DEFAULT '{}',
  ADD COLUMN cvss_score double precision CHECK (cvss_score BETWEEN 0 AND 10),
  ADD COLUMN cvss_vector text,
  ADD COLUMN epss_score double precision CHECK (epss_score BETWEEN 0 AND 1),
  ADD COLUMN cpe text[] NOT NULL DEFAULT '{}',
  ADD COLUMN tags text[] NOT NULL DEFAULT '{}',
  ADD COLUMN profile_key bytea,
  ADD COLUMN stale_at timestamptz;

ALTER TABLE job_attempts ADD COLUMN staged_reason text, ADD COLUMN staged_rejections jsonb;

UPDATE vulnerabilities
SET protocol = 'tcp', matched_at = url,
    port = coalesce(substring(url FROM '^https?://[^/]*:(\d+)/')::int,
                    CASE WHEN starts_with(url, 'https:') THEN 443 ELSE 80 END),
    matches = jsonb_build_array(
      jsonb_build_object('matched_at', url, 'evidence', evidence, 'reproduction', NULL))
WHERE url IS NOT NULL;

-- The query is no longer part of a finding's identity. Of rows that now share one, a triaged row or else the
-- latest takes it over, and later scans resolve the others.
WITH renamed AS (
  SELECT DISTINCT ON (new.fingerprint) v.id, new.fingerprint
  FROM vulnerabilities v, decode('00', 'hex') AS nul,
    regexp_match(v.url, '^https?://(\[[^/]*\]|[^/:]*)[^/]*([^?]*)') AS part,
    sha256(convert_to(v.check_id, 'UTF8') || nul || convert_to(btrim(part[1], '[]'), 'UTF8') || nul
           || v.port::text::bytea || nul || convert_to(part[2], 'UTF8') || nul) AS key,
    sha256(v.asset_id::text::bytea || nul || encode(key, 'hex')::bytea) AS new (fingerprint)
  WHERE strpos(v.url, '?') > 0
  ORDER BY new.fingerprint, v.triage IS NULL, v.last_seen DESC
)
UPDATE vulnerabilities v SET fingerprint = r.fingerprint
FROM renamed r
WHERE v.id = r.id AND NOT EXISTS (
  SELECT FROM vulnerabilities o WHERE o.workspace_id = v.workspace_id AND o.fingerprint = r.fingerprint);

UPDATE ports o SET closed_at = a.gone_at
FROM assets a WHERE a.id = o.asset_id AND o.closed_at IS NULL AND o.last_seen < a.gone_at;

UPDATE asset_services o SET closed_at = a.gone_at
FROM assets a WHERE a.id = o.asset_id AND o.closed_at IS NULL AND o.last_seen < a.gone_at;

UPDATE urls o SET gone_at = s.closed_at
FROM asset_services s WHERE s.id = o.service_id AND o.gone_at IS NULL AND o.last_seen < s.closed_at;

UPDATE vulnerabilities v SET status = 'resolved', resolved_at = GREATEST(a.gone_at, s.closed_at)
FROM vulnerabilities o JOIN assets a ON a.id = o.asset_id LEFT JOIN asset_services s ON s.id = o.service_id
WHERE v.id = o.id AND v.status = 'open' AND v.triage IS NULL
  AND v.last_seen < GREATEST(a.gone_at, s.closed_at);

UPDATE job_attempts
SET summary = (
  SELECT summary - '{records,updated,outside,quarantined}'::text[] || jsonb_build_object(
    'read', records + coalesce(quarantined, 0), 'merged', records - coalesce(outside, 0), 'duplicate', 0,
    'rejected', coalesce(quarantined, 0) + coalesce(outside, 0), 'reasons', '{}'::jsonb)
  FROM jsonb_to_record(summary) AS counts (records int, outside int, quarantined int))
WHERE summary ? 'records';
"""


def upgrade() -> None:
    """Add the columns, convert findings and attempt summaries, and cascade earlier closures."""
    execute_across_tenants(
        SQL, "assets", "ports", "asset_services", "urls", "vulnerabilities", "job_attempts"
    )
