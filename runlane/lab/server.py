"""Startup and shutdown of a lab's DNS server and listeners."""

import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime

import structlog

from runlane.lab.certificates import CertificateFactory
from runlane.lab.expectations import derive_manifest
from runlane.lab.listeners import create_server
from runlane.lab.manifest import LabManifest
from runlane.lab.model import Listener, Machine, Scenario
from runlane.lab.nameserver import NameServer
from runlane.lab.network import (
    DEFAULT_BASE,
    NAMESERVER_HOST,
    BaseNetwork,
    bind_failure,
    has_ipv6_loopback,
    parse_base,
)
from runlane.lab.scenario import find_scenario
from runlane.lab.zonedata import build_zones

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
        cls, base: str = DEFAULT_BASE, scenario: str = "full", slow_ms: int = 0
    ) -> AsyncIterator["Lab"]:
        """Run a lab for the duration of an `async with` block.

        Labs on different base networks can run concurrently. `slow_ms` delays every connection to a service,
        but not DNS. Scanners wait about a second for a banner, so a longer delay hides banners.

        Raises:
            Invalid: The scenario is unknown or the base network is not a loopback network.
            Unavailable: An address or port cannot be bound.
        """
        builder = _LabBuilder(find_scenario(scenario), parse_base(base), slow_ms / 1000)
        async with AsyncExitStack() as stack:
            lab = await builder.open(stack)
            log.info("lab_opened", scenario=scenario, base=base, resolver=lab.resolver)
            yield lab
        log.info("lab_closed", base=base)


class _LabBuilder:
    def __init__(self, scenario: Scenario, base: BaseNetwork, latency_s: float) -> None:
        self._scenario = scenario.with_ipv6_port(base.ipv6_port if has_ipv6_loopback() else None)
        self._base = base
        self._latency_s = latency_s
        self._manifest = derive_manifest(self._scenario, base)
        self._certificates = CertificateFactory(datetime.now(UTC))
        self._hits: Counter[str] = Counter()

    async def open(self, stack: AsyncExitStack) -> Lab:
        self._check_ports_free()
        resolver = await self._open_nameserver(stack)
        for machine in self._scenario.machines:
            for listener in machine.listeners:
                await self._open_listener(stack, machine, listener)
        return Lab(resolver, self._manifest, self._hits)

    def _check_ports_free(self) -> None:
        """Fail if another program listens on any scanned port, because scans would report it.

        A wildcard listener also responds on lab addresses where the lab does not use that port. A trial bind
        detects it without connecting.
        """
        for address in self._addresses():
            for port in self._scenario.ports:
                self._try_bind(address, port)

    def _try_bind(self, address: str, port: int) -> None:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as trial:
            # Ignore connections in TIME_WAIT.
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                trial.bind((address, port))
            except OSError as error:
                raise bind_failure(error, f"{address}:{port}", self._addresses()) from error

    async def _open_nameserver(self, stack: AsyncExitStack) -> str:
        address = self._base.address(NAMESERVER_HOST)
        server = NameServer(build_zones(self._scenario, self._base))
        stack.push_async_callback(server.close)
        try:
            await server.open(address, self._scenario.ports)
        except OSError as error:
            raise bind_failure(error, address, self._addresses()) from error
        return f"{address}:{server.port}"

    async def _open_listener(self, stack: AsyncExitStack, machine: Machine, listener: Listener) -> None:
        address, tls = self._base.address(machine.host), None
        if listener.certificate is not None:
            names = sorted(asset.name for asset in self._manifest.assets if asset.address == address)
            tls = self._certificates.server_context(listener.certificate, tuple(names))
        server = create_server(listener, self._hits, self._latency_s, tls)
        stack.push_async_callback(server.close)
        try:
            await server.open(address, listener.port)
        except OSError as error:
            raise bind_failure(error, f"{address}:{listener.port}", self._addresses()) from error

    def _addresses(self) -> list[str]:
        hosts = {NAMESERVER_HOST, *(machine.host for machine in self._scenario.machines)}
        return [self._base.address(host) for host in sorted(hosts)]
