# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Inventory details that are passed to scanners when a worker claims their jobs."""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory.findings.locations import ended_recently_sql
from runlane.scanning.tools import Tool
from runlane.scanning.tools.finding_identity import PER_FOLDER, PER_SITE
from runlane.scanning.tools.intent import LOGIN_CHECK
from runlane.scanning.tools.paths import MAX_KNOWN_FINDINGS
from runlane.scanning.tools.records import MAX_REVERSE_LOOKUPS, MAX_ZONES

_IS_KNOWN: Final = f"""l.workspace_id = $workspace_id AND l.asset_id = j.asset_id
  AND l.port IS NOT DISTINCT FROM s.port AND l.tool_id = j.tool_id
  AND (v.ended_at IS NULL OR {ended_recently_sql("l")}
       OR v.id = (SELECT rescan_of FROM job_histories WHERE id = j.run_id))"""

_CONTEXT: Final = f"""
SELECT j.id, jsonb_strip_nulls(jsonb_build_object(
  'domain', CASE WHEN 'domain' = ANY ($keys) AND t.kind = 'domain' THEN t.value END,
  'url', CASE WHEN 'url' = ANY ($keys) AND s.web_seen_at IS NOT NULL THEN s.url END,
  'was_web', CASE WHEN 'was_web' = ANY ($keys) THEN s.web_seen_at IS NOT NULL END,
  'known_findings', CASE WHEN 'known_findings' = ANY ($keys) THEN ARRAY(
    SELECT DISTINCT concat_ws(' ', v.check_id, place.url) FROM finding_locations l
    JOIN vulnerabilities v ON v.id = l.finding_id
    CROSS JOIN LATERAL (
      SELECT unnest(l.places || l.url) AS url
      UNION
      SELECT m ->> 'matched_at' FROM jsonb_array_elements(v.matches) m
      WHERE ('{PER_FOLDER}' = ANY (v.tags) OR v.check_id = '{LOGIN_CHECK}')
        AND m ->> 'host_id' = l.asset_id::text) place
    WHERE {_IS_KNOWN}
    ORDER BY 1 LIMIT {MAX_KNOWN_FINDINGS}
  ) END,
  'known_secrets', CASE WHEN 'known_secrets' = ANY ($keys) THEN nullif(ARRAY(
    SELECT DISTINCT v.check_id || ' ' || v.discriminator FROM finding_locations l
    JOIN vulnerabilities v ON v.id = l.finding_id
    WHERE {_IS_KNOWN} AND '{PER_SITE}' = ANY (v.tags) AND v.discriminator IS NOT NULL
    ORDER BY 1 LIMIT {MAX_KNOWN_FINDINGS}
  ), '{{}}') END,
  'zones', CASE WHEN 'zones' = ANY ($keys) AND (s.port = 53 OR s.service = 'domain') THEN ARRAY(
    SELECT z.value FROM targets z
    WHERE z.workspace_id = $workspace_id AND z.kind = 'domain' AND z.deleted_at IS NULL
      AND z.network_id IS NOT DISTINCT FROM t.network_id
    ORDER BY NOT EXISTS (SELECT FROM run_targets r WHERE r.run_id = j.run_id AND r.target_id = z.id), 1
    LIMIT {MAX_ZONES + 1}
  ) END,
  'ranges', CASE WHEN 'ranges' = ANY ($keys) AND t.kind = 'domain' THEN ARRAY(
    SELECT z.value FROM targets z, concat(t.network_id) root
    WHERE z.workspace_id = $workspace_id AND z.path > root || ':' AND z.path < root || ';'
      AND EXISTS (SELECT FROM run_targets WHERE (run_id, target_id) = (j.run_id, z.id) {AS_LOOKUP})
    ORDER BY z.path LIMIT {MAX_REVERSE_LOOKUPS + 1}
  ) END
)) AS context
FROM jobs j
JOIN targets t ON t.workspace_id = $workspace_id AND t.id = j.target_id
LEFT JOIN asset_services s ON s.workspace_id = $workspace_id AND s.id = j.service_id
WHERE j.workspace_id = $workspace_id AND j.id = ANY ($job_ids)
"""


async def get_web_context(
    conn: Connection, workspace_id: UUID, tool: Tool, job_ids: Sequence[UUID]
) -> dict[UUID, dict[str, object]]:
    """Return, by job id, the inventory's details about the service that each web scan job will scan.

    A job's details have at most those of these keys that its tool lists in `Tool.web_context`:

    - `domain`: the target's domain.
    - `url`: the port's URL, if it speaks HTTP.
    - `was_web`: whether the port is known to speak HTTP.
    - `known_findings`: the open and recently ended findings of the service, or of the name if the job has no
      port, each as `CHECK` or `CHECK URL`. A folder's finding has an entry for each file or folder in it.
    - `known_secrets`: the secrets among them, if any, each as `CHECK DISCRIMINATOR`.
    - `zones`: for a DNS server, the domain targets of its network, with the run's own first.
    - `ranges`: for a domain, the run's address and CIDR targets in its network.
    """
    if not (keys := tool.web_context):
        return {}
    rows = await query.fetch_records(conn, _CONTEXT, workspace_id=workspace_id, job_ids=job_ids, keys=keys)
    return {row["id"]: row["context"] for row in rows}
