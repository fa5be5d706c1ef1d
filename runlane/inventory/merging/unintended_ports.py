"""The findings about open ports that a host's declared exposure does not allow.

They follow from the port scan itself, because the checks leave out the ports of printers and other devices.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from uuid import UUID

from runlane.db import locks
from runlane.db.connection import Connection
from runlane.inventory import intents
from runlane.inventory.merging.findings import store_sightings
from runlane.inventory.merging.observations import MergeJob, MergeTracker
from runlane.inventory.merging.sightings import CheckJob, Sighting
from runlane.inventory.merging.subjects import fetch_runs, find_services, pin_assets
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import Proof
from runlane.scanning.tools.intent import PORT_CHECK
from runlane.scanning.tools.records import FindingRecord, PortRecord, parse_finding_record


async def report_unintended_ports(
    conn: Connection, seen: Sequence[tuple[MergeJob, PortRecord]], tracker: MergeTracker
) -> None:
    """Store a finding for each of these stored ports that must be closed, and end those now allowed."""
    declaring = await intents.select_declaring(conn, {job.workspace_id for job, _ in seen})
    ports = [
        (job.asset_id, job, port)
        for job, port in seen
        if job.asset_id and job.workspace_id in declaring and port.protocol == "tcp"
    ]
    if not ports:
        return
    await locks.lock_findings(conn, declaring)
    rules = await intents.load_rules(conn, ((job.workspace_id, asset_id) for asset_id, job, _ in ports))
    if forbidden := [each for each in ports if rules[each[0]].get_intent(each[2].port).is_forbidden]:
        await _store(conn, forbidden, tracker)
    hosts: dict[UUID, set[UUID]] = defaultdict(set)
    for asset_id, job, _ in ports:
        hosts[job.workspace_id].add(asset_id)
    for workspace_id, asset_ids in hosts.items():  # They may have lost a tag, or left a project.
        await intents.end_allowed(conn, workspace_id, asset_ids, tracker.add_events)


async def _store(
    conn: Connection, ports: Sequence[tuple[UUID, MergeJob, PortRecord]], tracker: MergeTracker
) -> None:
    tool_id = builtin_checks()[PORT_CHECK].tool  # The one that a retest uses, whichever has seen the port.
    jobs = [replace(job, tool_id=tool_id) for _, job, _ in ports]
    assets, services = await pin_assets(conn, jobs), await find_services(conn, jobs)
    runs, sightings = await fetch_runs(conn, (job.run_id for job in jobs)), []
    for job, (asset_id, _, port) in zip(jobs, ports, strict=True):
        host, started_at = assets[asset_id], runs[job.run_id]["created_at"]
        place = (asset_id, host.value, host.network_id, port.address)
        check = CheckJob(job, *place, None, started_at, (), is_site_only=False, services=services)
        sightings.append(Sighting(check, _describe(host.value, port)))
    own = MergeTracker(jobs, tracker.add_events)  # These findings are not among the jobs' records.
    await store_sightings(conn, sightings, own)


def _describe(host: str, port: PortRecord) -> FindingRecord:
    command = f"nc -v -z -w 5 {port.address} {port.port}"
    proof = Proof(f"> Connection to port {port.port}\n< {port.service or 'Accepted'}", command)
    evidence = f"Port {port.port} accepts connections."
    return parse_finding_record(
        builtin_checks()[PORT_CHECK].finding(evidence, proof, host=host, port=port.port)
    )
