# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The division of a step's checks into jobs: one per service, and one per site and address.

Only HTTP and TLS tell a server which name was used. All other checks run once per address and port, in a job
whose `spec.shared_with` lists the other hosts. Where the name matters, these hosts get a job with
`spec.site_only` too.

Source: `docs/concepts/inventory.md`, "Duplicate findings across names and addresses".
"""

from typing import Any, Final

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory import intents
from runlane.registry.lifecycle.new_jobs import Subject
from runlane.registry.scan_jobs import port_jobs
from runlane.scanning.tools import FanOut, Tool
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.intent import LOGIN_CHECK
from runlane.scanning.tools.products import NON_WEB_SERVICES, may_receive_name

MAX_SITE_ADDRESSES: Final = 4
"""Addresses on which one run checks a site. Later runs check the others in turn."""

# An alias stores no addresses, so it gets those that this run scanned.
# A retest begins with the addresses that have its finding.
_ADDRESSES: Final = f"""
SELECT s.id, ARRAY(
  SELECT jsonb_build_object('address', host(p.address), 'service', p.service, 'tls', p.is_tls) FROM ports p
  WHERE (p.workspace_id, p.asset_id, p.port, p.protocol) = (s.workspace_id, s.asset_id, s.port, s.protocol)
    AND p.closed_at IS NULL AND p.missed = 0
    AND CASE WHEN a.addresses <> '{{}}'
      THEN p.address = ANY (a.addresses) ELSE p.last_seen >= h.created_at END
  ORDER BY NOT EXISTS (SELECT FROM finding_locations l WHERE l.finding_id = h.rescan_of AND l.asset_id = a.id
                         AND l.address = p.address AND l.status <> 'resolved' {AS_LOOKUP}),
    (SELECT max(tried_at) FROM service_checks
     WHERE (service_id, tool_id, address) = (s.id, $tool_id::text, p.address)) NULLS FIRST,
    p.address) AS addresses
FROM job_histories h, unnest($service_ids::uuid[]) wanted,
  {lookup_sql("asset_services", "id = wanted")} s,
  {lookup_sql("assets", "id = s.asset_id")} a
WHERE h.workspace_id = $workspace_id AND h.id = $run_id
"""

_CHECKED: Final = """
SELECT DISTINCT network_id, spec ->> 'address', (spec ->> 'port')::int FROM jobs
WHERE workspace_id = $1 AND run_id = $2 AND step_id = $3 AND spec ->> 'address' = ANY ($4)
  AND status = 'completed' AND NOT spec ? 'site_only'
"""


async def split_checks(conn: Connection, step: Record, tool: Tool, subjects: list[Subject]) -> list[Subject]:
    """Return one copy of each host or service per address on which a check tool runs."""
    if tool.ignores_names:
        return port_jobs.split_by_address(port_jobs.follow_aliases(subjects))
    if tool.fans_out not in (FanOut.SERVICES, FanOut.WEB_SERVICES):
        return subjects
    context = {name: step[name] for name in ("workspace_id", "run_id", "tool_id")}
    ids = [each["service_id"] for each in subjects]
    rows = await query.fetch_records(conn, _ADDRESSES, service_ids=ids, **context)
    ports = {row["id"]: row["addresses"] for row in rows}
    return [job for each in subjects for job in _split_service(tool, each, ports[each["service_id"]])]


async def share_checks(conn: Connection, step: Record, tool: Tool, jobs: list[Subject]) -> list[Subject]:
    """Combine the results of `split_checks` where no name matters."""
    if tool.ignores_names:
        return await _share_unchecked(conn, step, jobs)
    if tool.fans_out is not FanOut.SERVICES:
        return jobs
    first = await _share_unchecked(conn, step, jobs)
    keys = {(each["subject_id"], each["spec"]["address"]) for each in first}
    others = (
        each | {"spec": each["spec"] | {"site_only": True}}
        for each in jobs
        if _is_site(tool, each) and (each["subject_id"], each["spec"]["address"]) not in keys
    )
    return first + [each for each in others if tool.accepts(each["spec"], step["config"])]


async def add_intents(conn: Connection, step: Record, tool: Tool, jobs: list[Subject]) -> None:
    """Tell the jobs that look for a missing login where it is expected, in `spec.intent`."""
    if tool.name != builtin_checks()[LOGIN_CHECK].tool:
        return
    rules = await intents.load_rules(conn, ((step["workspace_id"], each["asset_id"]) for each in jobs))
    for each in jobs:
        intent = rules[each["asset_id"]].get_intent(each["spec"]["port"])
        if intent.public_paths or intent.login_port:
            expected = {"public_paths": intent.public_paths, "login_port": intent.login_port}
            each["spec"] = each["spec"] | {"intent": expected}


async def _share_unchecked(conn: Connection, step: Record, jobs: list[Subject]) -> list[Subject]:
    """Return one job per service, unless a late name leads to one that the step has already checked."""
    shared = await port_jobs.share_jobs(conn, step, jobs)
    if step["late_since"] is None:
        return shared
    keys = [(each["network_id"], each["spec"]["address"], each["spec"].get("port")) for each in shared]
    ids = (step["workspace_id"], step["run_id"], step["step_id"])
    checked = set(map(tuple, await conn.fetch(_CHECKED, *ids, [key[1] for key in keys])))
    return [each for each, key in zip(shared, keys, strict=True) if key not in checked]


def _is_site(tool: Tool, subject: Subject) -> bool:
    spec = subject["spec"]
    return tool.fans_out is FanOut.WEB_SERVICES or may_receive_name(spec["service"], is_tls=spec["tls"])


def _split_service(tool: Tool, subject: Subject, ports: list[dict[str, Any]]) -> list[Subject]:
    spec = subject["spec"]
    # One name can lead to different protocols on the same port.
    others = {each["address"]: each for each in ports if each["service"] not in (None, spec["service"])}
    if tool.fans_out is FanOut.WEB_SERVICES:
        ports = [each for each in ports if each["service"] not in NON_WEB_SERVICES]
    addresses = [each["address"] for each in ports]
    if addresses[MAX_SITE_ADDRESSES:] and _is_site(tool, subject):
        spec = spec | {"deferred": addresses[MAX_SITE_ADDRESSES:]}
        addresses = addresses[:MAX_SITE_ADDRESSES]
    jobs = port_jobs.split_by_address([subject | {"addresses": addresses, "spec": spec}])
    if tool.fans_out is FanOut.WEB_SERVICES or not ports[1:]:
        return jobs
    return [job | {"spec": job["spec"] | others.get(job["spec"]["address"], {})} for job in jobs]
