"""A TCP port scanner that also identifies the services that it finds."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from runlane.core.hosts import format_endpoint
from runlane.core.rate import ADDRESS_PORT_RATE_PER_S
from runlane.scanning.probes.egress import Egress, target_host
from runlane.scanning.probes.identification import ServiceIdentifier
from runlane.scanning.probes.job import EgressDenied, Emit, ProbeJob, ProbeResult, reading
from runlane.scanning.probes.port_discovery import PortDiscovery, retry_exhausted
from runlane.scanning.probes.tls import note_certificate_omissions
from runlane.scanning.tools import OPEN_PORT, Category, FanOut, Probe, Tool
from runlane.scanning.tools.adapters.options import PORTS, integer
from runlane.scanning.tools.outcomes import INTERRUPTED, JobReason
from runlane.scanning.tools.portlists import PRINTER_PORTS, format_ports, parse_ports
from runlane.scanning.tools.workloads import SEND_FRACTION

MAX_ADDRESSES: Final = 16
DEFAULT_CONCURRENCY: Final = 300
"""Connections per address. The jobs of a batch share the process's file descriptor limit."""
MAX_CONCURRENCY: Final = 1_000
"""Also the default for a part of a large range, which has its process to itself."""

IMPLAUSIBLE_PORTS: Final = 20
"""The number of open ports that never send anything from which a firewall is assumed to be accepting them."""

_IDENTIFY_FRACTION: Final = 0.95
"""The fraction of the timeout after which the job reports what it has."""


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Scan the TCP ports of the job's target.

    If the target specifies an IP address, that address is scanned. Otherwise the host name is resolved, and
    up to `MAX_ADDRESSES` of its allowed addresses are scanned. A refused connection proves that a port is
    closed. A port that does not respond, or that was not tried before the timeout, is inconclusive.
    """
    ports, started = _select_ports(job), asyncio.get_running_loop().time()
    default = MAX_CONCURRENCY if job.target.ports else DEFAULT_CONCURRENCY
    concurrency = job.options.integer("concurrency", default, 1, MAX_CONCURRENCY)
    egress, host = Egress(job.options, ADDRESS_PORT_RATE_PER_S), target_host(job.target)
    egress.check_exclusions(host)
    addresses = await egress.resolve(job.target.address or host)
    if not addresses:
        return ProbeResult(reason=JobReason.UNRESOLVED, error=f"{host} did not resolve to an address.")
    scans = [PortDiscovery(egress, address, ports, concurrency) for address in addresses[:MAX_ADDRESSES]]
    problems: dict[JobReason, str] = {}
    withheld: set[int] = set()

    async def run_scan(scan: PortDiscovery) -> None:
        discovery = asyncio.timeout_at(started + job.options.timeout_s * SEND_FRACTION)
        with job.omissions.isolate(scan.address), suppress(TimeoutError):
            async with discovery:
                await scan.run()
        found = {
            port: ServiceIdentifier(
                partial(retry_exhausted, partial(egress.connect, scan.address, port)), host, port
            )
            for port in sorted(scan.open)
        }
        is_crowded = len(found) >= max(IMPLAUSIBLE_PORTS, len(ports) / 2)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(started + job.options.timeout_s * _IDENTIFY_FRACTION) as naming:
                await _identify(scan.address, found, concurrency, job, is_brief=is_crowded)
        if discovery.expired() or naming.expired():
            problems[JobReason.INCOMPLETE] = (
                "The job ran out of time. Raise the rate limit or scan fewer ports."
            )
        mute = {port for port, identifier in found.items() if not identifier.has_replied}
        if is_crowded and len(mute) >= IMPLAUSIBLE_PORTS:
            scan.silent |= mute
            problems[JobReason.ALL_PORTS_OPEN] = f"{len(mute)} ports accepted a connection but sent nothing."
        withheld.update(port for port in found.keys() - scan.silent if found[port].is_withheld)
        for port in sorted(found.keys() - scan.silent):
            await emit({"port": port, "protocol": "tcp", "address": scan.address, **found[port].fields})

    async with asyncio.TaskGroup() as group:
        for scan in scans:
            group.create_task(run_scan(scan))
    result = _conclude(scans, addresses, ports, problems)
    if withheld:
        note = f"Not identified, as they may be fragile devices: ports {format_ports(sorted(withheld))}."
        result.reason, result.error = (
            result.reason or JobReason.WITHHELD,
            f"{note} {result.error or ''}".strip(),
        )
    if result.error and job.target.ports:
        result.error = f"Ports {ports[0]} to {ports[-1]}: {result.error}"
    return result


async def _identify(
    address: str,
    found: dict[int, ServiceIdentifier],
    concurrency: int,
    job: ProbeJob,
    *,
    is_brief: bool,
) -> None:
    pending = iter([port for port in found if port not in PRINTER_PORTS])

    async def work() -> None:
        for port in pending:
            endpoint = format_endpoint(address, port)
            with job.omissions.isolate(endpoint):
                await found[port].run(is_brief=is_brief, is_intrusive=job.options.is_intrusive)
            note_certificate_omissions(found[port].fields["certificate"], endpoint, job.omissions)

    async with asyncio.TaskGroup() as group:
        for _ in range(min(concurrency, len(found))):
            group.create_task(work())


def _conclude(
    scans: Sequence[PortDiscovery], addresses: Sequence[str], ports: list[int], problems: dict[JobReason, str]
) -> ProbeResult:
    """Build the job's result. Its reason is that of the first problem, and its note lists all of them."""
    reached = {scan.address: scan for scan in scans if scan.open or scan.closed}
    coverage: dict[str, object] = {
        "ports": format_ports(ports),
        "protocol": "tcp",
        "addresses": list(reached),
    }
    if unscanned := [address for address in addresses if address not in reached]:
        coverage["unscanned"] = unscanned
    notes = list(problems.items())
    if missed := [scan.address for scan in scans if scan.address not in reached]:
        note = f"{', '.join(missed)} did not respond on any scanned port."
        notes.insert(0, (JobReason.INCOMPLETE if reached else JobReason.UNREACHABLE, note))
    if len(addresses) > len(scans):
        note = f"Only {len(scans)} of {len(addresses)} addresses were scanned. Add the others as targets."
        notes.append((JobReason.INCOMPLETE, note))
    if silent := {port for scan in reached.values() for port in scan.silent}:
        coverage["inconclusive"] = format_ports(sorted(silent))
    if JobReason.INCOMPLETE in problems:
        coverage[INTERRUPTED] = True
    # Ports that stay silent while no answer is lost are filtered. That is a result, not a gap in the scan.
    if lost := {port for scan in scans if scan.is_lossy for port in scan.silent}:
        note = f"{len(lost)} of {len(ports)} ports did not respond. Try a lower rate limit."
        notes.append((JobReason.SILENT_PORTS, note))
    reason, text = notes[0][0] if notes else None, " ".join(note for _, note in notes)
    return ProbeResult(reachable=bool(reached), coverage=coverage, reason=reason, error=text or None)


def _select_ports(job: ProbeJob) -> list[int]:
    with reading("option 'ports'"):
        ports = parse_ports(job.target.ports or job.options.values.get("ports"))
    # Excluded ports are left out of both the scan and its coverage.
    if allowed := sorted(set(ports).difference(job.options.denied.ports)):
        return allowed
    raise EgressDenied(
        "All requested ports are excluded from scanning. Choose other ports or remove an exclusion."
    )


TOOL: Final = Tool(
    "portprobe",
    Category.PORTS_SCANNER,
    FanOut.HOSTS,
    Probe(run_job, {"ports": PORTS, "concurrency": integer(1, MAX_CONCURRENCY)}, uses_uvloop=True),
    lab=OPEN_PORT,
    timeout_s=300,
    parallelism=25,
)
