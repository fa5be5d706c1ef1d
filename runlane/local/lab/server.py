"""Startup and shutdown of the lab's DNS server and TCP services."""

import socket
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import product

import structlog

from runlane.local.lab.certificates import CertificateFactory
from runlane.local.lab.expectations import derive_manifest
from runlane.local.lab.listeners import create_server
from runlane.local.lab.manifest import LabManifest
from runlane.local.lab.model import Scenario
from runlane.local.lab.nameserver import NameServer, build_zones
from runlane.local.lab.network import (
    DEFAULT_BASE,
    NAMESERVER_HOST,
    BaseNetwork,
    bind_failure,
    has_ipv6_loopback,
    parse_base,
)
from runlane.local.lab.scenario import find_scenario

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Lab:
    """A running lab, created by `Lab.open`."""

    resolver: str
    """The DNS server's `address:port`, for UDP and TCP."""
    manifest: LabManifest
    hits: Counter[str]
    """HTTP request counts by Host header, without the port."""

    @classmethod
    @asynccontextmanager
    async def open(
        cls, base: str = DEFAULT_BASE, scenario: str = "full", slow_ms: int = 0, dns_port: int = 0
    ) -> AsyncIterator[Lab]:
        """Run a lab for the duration of an `async with` block.

        `base` is its loopback CIDR range; networks on different ranges can run concurrently. `slow_ms` delays
        every connection except DNS. Keep it below about a second, or scanners stop waiting for a service's
        greeting. The name server listens on `dns_port`, or on a free port.

        Raises:
            Invalid: The scenario is unknown or `base` is not a loopback range.
            Unavailable: An address or port cannot be bound.
        """
        async with AsyncExitStack() as stack:
            lab = await _start(stack, find_scenario(scenario), parse_base(base), slow_ms / 1000, dns_port)
            log.info("lab_opened", scenario=scenario, base=base, resolver=lab.resolver)
            yield lab
        log.info("lab_closed", base=base)


def _check_port_free(address: str, port: int) -> None:
    """Raise `OSError` if another program already listens on `port` at `address` or on all interfaces.

    Scans of the lab would report such a program as an unexpected service.
    """
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as trial:
        trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # Ignore connections in TIME_WAIT.
        trial.bind((address, port))


async def _start(
    stack: AsyncExitStack, scenario: Scenario, base: BaseNetwork, latency_s: float, dns_port: int
) -> Lab:
    """Start all servers and register their shutdown on `stack`."""
    scenario = scenario.with_ipv6_port(base.ipv6_port if has_ipv6_loopback() else None)
    manifest = derive_manifest(scenario, base)
    hosts = {NAMESERVER_HOST, *(machine.host for machine in scenario.machines)}
    addresses = [base.address(host) for host in sorted(hosts)]

    @contextmanager
    def binding(endpoint: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise bind_failure(error, endpoint, addresses) from error

    for address, port in product(addresses, scenario.ports):
        with binding(f"{address}:{port}"):
            _check_port_free(address, port)

    nameserver, dns_address = NameServer(build_zones(scenario, base)), base.address(NAMESERVER_HOST)
    stack.push_async_callback(nameserver.close)
    with binding(dns_address):
        await nameserver.open(dns_address, scenario.ports, dns_port)

    lab = Lab(f"{dns_address}:{nameserver.port}", manifest, Counter())
    certificates = CertificateFactory(datetime.now(UTC))
    for machine in scenario.machines:
        address = base.address(machine.host)
        names = tuple(sorted(asset.name for asset in manifest.hosts if asset.address == address))
        for listener in machine.listeners:
            tls = certificates.server_context(listener.certificate, names) if listener.certificate else None
            server = create_server(listener, lab.hits, latency_s, tls)
            stack.push_async_callback(server.close)
            with binding(f"{address}:{listener.port}"):
                await server.open(address, listener.port)
    return lab
