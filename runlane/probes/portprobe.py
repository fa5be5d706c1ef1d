"""A TCP port scanner that also reads banners and detects TLS."""

import asyncio
import errno
import socket
import ssl
import sys
from typing import Final

from runlane.probes.egress import Egress, target_host
from runlane.probes.job import BadInput, Emit, ProbeJob, ProbeResult
from runlane.probes.stream import serve_stream
from runlane.probes.tls import permissive_context
from runlane.tools import TOOLS
from runlane.tools.addresses import parse_address
from runlane.tools.portlists import MalformedPorts, format_ports, parse_ports

CONNECT_TIMEOUT_S: Final = 2.0
"""A port that does not respond within this time counts as closed."""

BANNER_TIMEOUT_S: Final = 1.5

HANDSHAKE_TIMEOUT_S: Final = 4.0
MAX_BANNER_BYTES: Final = 1_024
DEFAULT_CONCURRENCY: Final = 50
MAX_CONCURRENCY: Final = 300
"""Connections per job. The jobs of a batch share the process's file descriptor limit."""

EXHAUSTED_RETRY_S: Final = 0.1
"""The retry delay when the process is out of file descriptors or buffers."""

_CLOSED_ERRNOS: Final = frozenset(
    {errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EACCES, errno.EPERM, errno.EADDRNOTAVAIL}
)

_EXHAUSTED_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS})


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Scan the target's known address, or else the first one that its name resolves to."""
    ports = _select_ports(job)
    concurrency = job.options.integer("concurrency", DEFAULT_CONCURRENCY, 1, MAX_CONCURRENCY)
    egress = Egress(job.options)
    name = target_host(job.target)
    address = await egress.resolve_target(job.target)
    if address is None:
        return ProbeResult(coverage={"ports": format_ports(ports), "protocol": "tcp"})
    pending = iter(ports)
    is_reachable = False

    async def scan() -> None:
        nonlocal is_reachable
        for port in pending:
            record = await _probe(egress, name, address, port)
            if record is not None:
                is_reachable = True
                await emit(record)

    async with asyncio.TaskGroup() as group:
        for _ in range(min(concurrency, len(ports))):
            group.create_task(scan())
    # A refused connection does not prove reachability, because a local firewall can also refuse it.
    coverage = {"ports": format_ports(ports), "protocol": "tcp", "address": address}
    return ProbeResult(reachable=is_reachable, coverage=coverage)


def _select_ports(job: ProbeJob) -> list[int]:
    try:
        ports = parse_ports(job.options.values.get("ports"))
    except MalformedPorts as error:
        raise BadInput(f"Invalid option 'ports': {error}.") from error
    # Excluded ports are left out of both the scan and its coverage.
    return [port for port in ports if port not in job.options.denied.ports]


async def _probe(egress: Egress, name: str, address: str, port: int) -> dict[str, object] | None:
    """Return the port's record, or None if it is not open."""
    sock = await _connect(egress, address, port)
    if sock is None:
        return None
    with sock:
        banner = await _read_banner(sock)
    is_tls = False if banner else await _speaks_tls(egress, name, address, port)
    return {"port": port, "protocol": "tcp", "address": address, "banner": banner, "tls": is_tls}


async def _connect(egress: Egress, address: str, port: int) -> socket.socket | None:
    """Connect, or return None if the port is not open. Local errors never mark a port as closed."""
    while True:
        try:
            return await egress.connect(address, port, CONNECT_TIMEOUT_S)
        except (TimeoutError, ConnectionError):
            return None
        except OSError as error:
            if error.errno in _CLOSED_ERRNOS:
                return None
            if error.errno not in _EXHAUSTED_ERRNOS:
                raise
        await asyncio.sleep(EXHAUSTED_RETRY_S)


async def _read_banner(sock: socket.socket) -> str | None:
    try:
        async with asyncio.timeout(BANNER_TIMEOUT_S):
            data = await asyncio.get_running_loop().sock_recv(sock, MAX_BANNER_BYTES)
    except OSError:
        return None
    return data.decode(errors="replace").strip() or None


async def _speaks_tls(egress: Egress, name: str, address: str, port: int) -> bool | None:
    """Return whether a TLS handshake succeeds, or None if the port refuses a second connection."""
    try:
        sock = await egress.connect(address, port, CONNECT_TIMEOUT_S)
    except OSError:
        return None
    server_name = name if parse_address(name) is None else ""
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(
                sock=sock, ssl=permissive_context(), server_hostname=server_name
            )
    except (OSError, ssl.SSLError, ValueError):
        sock.close()
        return False
    writer.transport.abort()
    return True


if __name__ == "__main__":
    sys.exit(serve_stream(TOOLS["portprobe"], run_job))
