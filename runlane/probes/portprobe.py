"""A TCP port scanner that also reads banners and detects TLS."""

import asyncio
import errno
import socket
import sys
from functools import partial
from itertools import product
from typing import Final

from runlane.probes.egress import NO_ROUTE_ERRNOS, Egress, target_host
from runlane.probes.identification import ServiceIdentifier
from runlane.probes.job import BadInput, EgressDenied, Emit, ProbeJob, ProbeResult
from runlane.probes.stream import serve_stream
from runlane.tools import TOOLS
from runlane.tools.outcomes import JobReason
from runlane.tools.portlists import PRINTER_PORTS, MalformedPorts, format_ports, parse_ports

CONNECT_TIMEOUT_S: Final = 2.0
"""The time to wait for a connection. The state of a port that takes longer is unknown."""

MAX_ADDRESSES: Final = 16
DEFAULT_CONCURRENCY: Final = 50
MAX_CONCURRENCY: Final = 300
"""Connections per job. The jobs of a batch share the process's file descriptor limit."""

EXHAUSTED_RETRY_S: Final = 0.1
"""The retry delay when the process is out of file descriptors or buffers."""

_FILTERED_ERRNOS: Final = NO_ROUTE_ERRNOS | {errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.EACCES, errno.EPERM}
_EXHAUSTED_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS})


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Scan the TCP ports of the job's target.

    If the target specifies an IP address, that address is scanned. Otherwise the host name is resolved, and
    up to `MAX_ADDRESSES` of its allowed addresses are scanned. A refused connection proves that a port is
    closed. A port that does not respond is inconclusive.
    """
    ports = _select_ports(job)
    concurrency = job.options.integer("concurrency", DEFAULT_CONCURRENCY, 1, MAX_CONCURRENCY)
    egress, host = Egress(job.options), target_host(job.target)
    egress.check_exclusions(host)
    addresses = await egress.resolve(job.target.address or host)
    if not addresses:
        return ProbeResult(reason=JobReason.UNRESOLVED, error=f"{host} did not resolve to an address.")
    unanswered = {address: set(ports) for address in addresses[:MAX_ADDRESSES]}
    pending = product(unanswered, ports)

    async def scan() -> None:
        for address, port in pending:
            try:
                sock = await _connect(egress, address, port)
            except ConnectionError:
                unanswered[address].remove(port)
                continue
            if sock is not None:
                unanswered[address].remove(port)
                sock.close()
                identifier = ServiceIdentifier(partial(egress.connect, address, port), host, port)
                if port not in PRINTER_PORTS:
                    await identifier.run()
                await emit({"port": port, "protocol": "tcp", "address": address, **identifier.fields})

    async with asyncio.TaskGroup() as group:
        for _ in range(min(concurrency, len(ports) * len(unanswered))):
            group.create_task(scan())
    reached = [address for address, silent in unanswered.items() if len(silent) < len(ports)]
    coverage = {"ports": format_ports(ports), "protocol": "tcp", "addresses": reached}
    if inconclusive := {port for address in reached for port in unanswered[address]}:
        coverage["inconclusive"] = format_ports(sorted(inconclusive))
    if unscanned := [address for address in addresses if address not in reached]:
        coverage["unscanned"] = unscanned
    reason = note = None
    if missed := [address for address in unanswered if address not in reached]:
        reason = JobReason.INCOMPLETE if reached else JobReason.UNREACHABLE
        note = f"{', '.join(missed)} did not respond on any scanned port."
    elif len(addresses) > MAX_ADDRESSES:
        reason, note = (
            JobReason.INCOMPLETE,
            f"Only {MAX_ADDRESSES} of {len(addresses)} addresses were scanned.",
        )
    return ProbeResult(reachable=bool(reached), coverage=coverage, reason=reason, error=note)


def _select_ports(job: ProbeJob) -> list[int]:
    try:
        ports = parse_ports(job.options.values.get("ports"))
    except MalformedPorts as error:
        raise BadInput(f"Invalid option 'ports': {error}.") from error
    # Excluded ports are left out of both the scan and its coverage.
    if allowed := sorted(set(ports).difference(job.options.denied.ports)):
        return allowed
    raise EgressDenied(
        "All requested ports are excluded from scanning. Choose other ports or remove an exclusion."
    )


async def _connect(egress: Egress, address: str, port: int) -> socket.socket | None:
    """Connect to a TCP port, or return None if it does not respond.

    Raises `ConnectionError` if it is closed.
    """
    while True:
        try:
            return await egress.connect(address, port, CONNECT_TIMEOUT_S)
        except TimeoutError:
            return None
        except OSError as error:
            if error.errno in _FILTERED_ERRNOS:
                return None
            if error.errno not in _EXHAUSTED_ERRNOS:
                raise
        await asyncio.sleep(EXHAUSTED_RETRY_S)


if __name__ == "__main__":
    sys.exit(serve_stream(TOOLS["portprobe"], run_job))
