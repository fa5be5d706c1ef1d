# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The division of a port scan into jobs: one per IP address and range of ports.

Assets with the same address share a job. It belongs to the first of them, and `spec.shared_with` lists the
IDs of the others, to which the inventory merge copies the result.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import batched
from typing import Final

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.lifecycle.new_jobs import Subject
from runlane.registry.policies import coverage, exclusions
from runlane.scanning.tools import Tool
from runlane.scanning.tools.harmless import LISTEN_ONLY_PORTS
from runlane.scanning.tools.portlists import format_ports, parse_ports
from runlane.scanning.tools.workloads import PORTS_PER_JOB, scans_port_list

MAX_SHARING_ASSETS: Final = 5_000
MAX_SHARING_TARGETS: Final = 250
"""Targets per job. Its merge takes an advisory lock on each, and PostgreSQL's lock table is small."""
_MAX_BATCHED_TARGETS: Final = 10
"""A job with more targets gets a batch of its own, because a batch is merged in one transaction."""
_MAX_ALIAS_LINKS: Final = 8

# A job obeys only its own host's policies, and an excluded name must neither block nor receive a scan.
_RESTRICTIONS: Final = f"""
WITH policies AS MATERIALIZED (
  SELECT * FROM (
    SELECT id, scope, network_id FROM exclusions WHERE workspace_id = $1 OR workspace_id IS NULL
    UNION ALL SELECT id, scope, network_id FROM rates WHERE workspace_id = $1
    UNION ALL SELECT id, scope, NULL FROM pauses WHERE workspace_id = $1 AND resumed_at IS NULL
    UNION ALL SELECT id, scope, network_id FROM blackout_windows WHERE workspace_id = $1) p
  WHERE scope <> '{{}}'
)
SELECT CASE WHEN {exclusions.is_excluded_sql("j")} THEN j.asset_id::text
            ELSE (SELECT string_agg(p.id::text, ' ' ORDER BY p.id) FROM policies p
                  WHERE {coverage.covers_sql("j", "p.scope", "p.network_id")}) END
FROM (SELECT $1::uuid AS workspace_id, $2::uuid AS run_id, *
      FROM unnest($3::uuid[], $4::uuid[], $5::uuid[], $6::jsonb[])
        WITH ORDINALITY AS u (asset_id, target_id, network_id, spec, position)) j
ORDER BY j.position
"""

# The row without an address is for a name that the worker resolves. Unless the scan is intrusive, the tool
# gets only the ports whose protocol is known, because it would probe the others blindly.
_OPEN_PORTS: Final = f"""
SELECT asset_id, host(address) AS address, array_agg(DISTINCT port ORDER BY port) AS ports FROM ports p
WHERE workspace_id = $workspace_id AND asset_id = ANY ($asset_ids) AND protocol = 'tcp' AND closed_at IS NULL
  AND ($is_intrusive OR EXISTS (
    SELECT FROM asset_services s
    WHERE (s.workspace_id, s.asset_id, s.port, s.protocol) = ($workspace_id, p.asset_id, p.port, 'tcp')
      AND s.service IS NOT NULL AND (s.port <> ALL ($listen_only) OR s.banner IS NOT NULL) {AS_LOOKUP}))
GROUP BY asset_id, ROLLUP (p.address)
"""

# Older addresses do not count, because an alias may since have moved.
_SCANNED_ADDRESSES: Final = """
SELECT asset_id, array_agg(DISTINCT address) AS addresses FROM ports
WHERE workspace_id = $workspace_id AND asset_id = ANY ($ids) AND closed_at IS NULL
  AND last_seen >= (SELECT created_at FROM job_histories WHERE workspace_id = $workspace_id AND id = $run_id)
GROUP BY asset_id
"""


async def plan_port_jobs(conn: Connection, step: Record, tool: Tool, assets: list[Subject]) -> list[Subject]:
    """Return the jobs of a port scanner for a chunk of assets."""
    if tool.needs_open_ports:  # Assets without an address, such as CNAMEs, get those that the run scanned.
        asset_ids = [each["asset_id"] for each in assets if not each["addresses"]]
        rows = await query.fetch_records(
            conn, _SCANNED_ADDRESSES, ids=asset_ids, workspace_id=step["workspace_id"], run_id=step["run_id"]
        )
        scanned = {row["asset_id"]: row["addresses"] for row in rows}
        assets = [each | {"addresses": scanned.get(each["asset_id"], each["addresses"])} for each in assets]
    jobs = await share_jobs(conn, step, split_by_address(follow_aliases(assets, max_addresses=1)))
    if tool.needs_open_ports:
        jobs = await _add_open_ports(conn, step, jobs)
    return _split_ports(jobs, step["config"]) if scans_port_list(tool) else jobs


def split_by_address(subjects: Sequence[Subject]) -> list[Subject]:
    """Return one copy of each subject per IP address, or the subject itself if it has no known address."""
    jobs: list[Subject] = []
    for each in subjects:
        addresses = sorted(dict.fromkeys(map(str, each["addresses"])), key=lambda address: ":" in address)
        jobs += [
            dict(each, ordinal=ordinal, spec={**each["spec"], "address": address})
            for ordinal, address in enumerate(addresses)
        ] or [each]
    return jobs


async def _add_open_ports(conn: Connection, step: Record, subjects: list[Subject]) -> list[Subject]:
    """Keep the subjects whose address has open ports, and list those in `spec.open_ports`."""
    rows = await query.fetch_records(
        conn,
        _OPEN_PORTS,
        workspace_id=step["workspace_id"],
        asset_ids=[each["asset_id"] for each in subjects],
        is_intrusive=bool(step["config"].get("intrusive")),
        listen_only=list(LISTEN_ONLY_PORTS),
    )
    open_ports = {(row["asset_id"], row["address"]): format_ports(row["ports"]) for row in rows}
    return [
        dict(each, spec={**each["spec"], "open_ports": ports})
        for each in subjects
        if (ports := open_ports.get((each["asset_id"], each["spec"]["address"])))
    ]


async def share_jobs(conn: Connection, step: Record, subjects: Sequence[Subject]) -> list[Subject]:
    """Combine the subjects that have the same address, port, internal network and policies."""
    columns = ([each[name] for each in subjects] for name in ("asset_id", "target_id", "network_id", "spec"))
    restrictions = await conn.fetch(_RESTRICTIONS, step["workspace_id"], step["run_id"], *columns)
    jobs: list[Subject] = []
    latest: dict[object, Subject] = {}
    for subject, (restriction,) in zip(subjects, restrictions, strict=True):
        destination = subject["spec"]["address"] or subject.get("cname") or subject["asset_id"]
        key = (destination, subject["spec"].get("port"), subject["network_id"], restriction)
        job = latest.get(key)
        if job is None or len(job["targets"]) == MAX_SHARING_TARGETS:
            latest[key] = subject | {"targets": {subject["target_id"]}}
            jobs.append(latest[key])
        else:
            job["spec"].setdefault("shared_with", []).append(str(subject["asset_id"]))
            job["targets"].add(subject["target_id"])
            job["isolated"] = len(job["targets"]) > _MAX_BATCHED_TARGETS
    return jobs


def follow_aliases(subjects: Sequence[Subject], *, max_addresses: float = math.inf) -> list[Subject]:
    """Give each alias its canonical name in `cname`, and that name's addresses unless it has too many.

    Several port scans of an alias would close each other's ports, because it stores no addresses.
    """
    by_name = {(each["network_id"], each["spec"]["host"]): each for each in subjects}

    def follow(alias: Subject) -> Subject:
        canonical = alias
        for _ in range(_MAX_ALIAS_LINKS):
            canonical = by_name.get((alias["network_id"], canonical["cname"]), canonical)
        addresses = canonical["addresses"] if len(canonical["addresses"]) <= max_addresses else []
        return alias | {"cname": canonical["cname"] or canonical["spec"]["host"], "addresses": addresses}

    return [follow(each) if each["cname"] and not each["addresses"] else each for each in subjects]


def _split_ports(subjects: list[Subject], config: Mapping[str, object]) -> list[Subject]:
    """Give each subject one job per `PORTS_PER_JOB` of the step's ports, named in `spec.ports`.

    Each such job gets a batch of its own, so that it is stored as it ends and a crash repeats few of them.
    """
    ports = parse_ports(config.get("ports"))
    if len(ports) <= PORTS_PER_JOB:
        return subjects
    parts = [format_ports(part) for part in batched(ports, PORTS_PER_JOB, strict=False)]
    return [
        dict(
            subject,
            ordinal=subject.get("ordinal", 0) * len(parts) + number,
            spec=subject["spec"] | {"ports": part},
            isolated=True,
        )
        for number, part in enumerate(parts)
        for subject in subjects
    ]
