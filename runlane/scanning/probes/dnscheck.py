"""Security checks of one DNS name.

They detect a CNAME that points to a nonexistent name, and a DNS zone that anyone may transfer (AXFR).
"""

import asyncio
import secrets
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Final

import dns.message
from publicsuffixlist import PublicSuffixList

from runlane.core.addresses import parse_address
from runlane.core.hosts import is_under
from runlane.scanning.probes.dnsprobe import request_transfers
from runlane.scanning.probes.egress import Egress, target_host
from runlane.scanning.probes.job import Emit, ProbeJob, ProbeResult
from runlane.scanning.probes.network_checks import CheckResults, emit_findings
from runlane.scanning.probes.options import SELECTION_OPTIONS
from runlane.scanning.probes.resolver import QUERY_TIMEOUT_S, DnsLookupError, Resolver, ZoneTransfer
from runlane.scanning.tools import Category, Expectation, FanOut, Probe, Tool

MAX_ALIASES: Final = 16

_SINKHOLES: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104  # Filtering resolvers answer with these.
_SELF_SERVICE_DOMAINS: Final = (
    "azure-api.net", "azurecontainer.io", "azurecr.io", "azureedge.net", "azurehdinsight.net",
    "azurewebsites.net", "cloudapp.azure.com", "cloudapp.net", "ddns.net", "duckdns.org", "dyndns.org",
    "elasticbeanstalk.com", "trafficmanager.net", "trydiscourse.com", "windows.net",
)  # fmt: skip
"""Domains in which any customer of the provider can choose an unused name."""


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Check one DNS name for a dangling CNAME and an unrestricted zone transfer.

    An IP address gives an empty result. A check that gave no definite answer is left out of the result's list
    of completed checks (`coverage`). If the name or zone does not exist for this resolver, which may only be
    its view, the checks are `ruled_out`.
    """
    host = target_host(job.target)
    if parse_address(host) is not None:
        return ProbeResult()
    egress, resolver = Egress(job.options), Resolver(job.options.resolver)
    egress.check_exclusions(host)
    checks = job.options.checks("dnscheck")
    results: CheckResults = {}
    ruled_out: list[str] = []
    servers: dict[str, str] = {}

    async def check_alias() -> None:
        chain = await _find_dangling_alias(resolver, host)
        if chain is None and _SINKHOLES.issuperset(await resolver.addresses(host)):
            ruled_out.extend(("dangling-cname", "stale-cname"))
            return
        evidence = f"{' -> '.join(chain)} (NXDOMAIN)" if chain else None
        is_claimable = chain is not None and await _is_claimable(resolver, chain[-1])
        results["dangling-cname"] = evidence if is_claimable else None
        results["stale-cname"] = None if is_claimable else evidence

    async def check_transfer() -> None:
        if not any(check.id == "open-zone-transfer" for check in checks):
            return
        if await resolver.records(host, "NS"):
            transfers = await request_transfers(egress, resolver, host)
            results["open-zone-transfer"] = evidence = _find_open_transfer(transfers, host)
            # A server that is down refuses too, so those that allowed a transfer must still answer.
            for server, copy in transfers.items():
                if copy.has_records or (not evidence and await _answers_over_tcp(egress, copy)):
                    servers[f"the name server {server}"] = "answering over TCP"
        else:
            ruled_out.append("open-zone-transfer")

    for check_id, run in (("dangling-cname", check_alias), ("open-zone-transfer", check_transfer)):
        with job.omissions.isolate(check_id):
            try:
                await run()
            except DnsLookupError as error:
                job.omissions.add(str(error))
    coverage = await emit_findings(checks, results, {"host": host}, emit)
    coverage["ruled_out"] = ruled_out
    if results:
        coverage["witness"] = await _describe_view(resolver, host) | servers
    return ProbeResult(reachable=bool(results or ruled_out), coverage=coverage)


async def _describe_view(resolver: Resolver, host: str) -> dict[str, str]:
    """Return the witness of the resolver's view: the name's zone, and whether missing names get addresses."""
    witness = {"the zone": "unknown", "a random name": "missing"}
    with suppress(DnsLookupError):
        zone = host
        while "." in zone and not await resolver.records(zone, "SOA"):
            zone = zone.partition(".")[2]
        witness["the zone"] = zone
        if await resolver.records(f"{secrets.token_hex(12)}.{zone}", "A"):
            witness["a random name"] = "given an address"
    return witness


async def _find_dangling_alias(resolver: Resolver, host: str) -> list[str] | None:
    chain = [host]
    while targets := await resolver.records(chain[-1], "CNAME"):
        if targets[0] == ".":
            return None
        if len(chain) > MAX_ALIASES:
            raise DnsLookupError(f"The CNAME records of {host} form a loop or exceed {MAX_ALIASES} links.")
        chain.append(targets[0].removesuffix("."))
    # Some load balancers return NXDOMAIN for every type that they do not serve, so ask for an address too.
    if len(chain) > 1 and targets is None and await resolver.records(chain[-1], "A") is None:
        return chain
    return None


async def _is_claimable(resolver: Resolver, name: str) -> bool:
    """Return whether a stranger could create a missing name, at a provider or by registering its domain."""
    if any(is_under(name, suffix) for suffix in _SELF_SERVICE_DOMAINS):
        return True
    domain = _public_suffixes().privatesuffix(name)
    return domain is not None and await resolver.records(domain, "SOA") is None


@cache
def _public_suffixes() -> PublicSuffixList:
    return PublicSuffixList(only_icann=True)


async def _answers_over_tcp(egress: Egress, copy: ZoneTransfer) -> bool:
    if copy.server is None:
        return False
    query, loop = dns.message.make_query(copy.zone, "SOA"), asyncio.get_running_loop()
    with suppress(OSError), await egress.connect(*copy.server) as sock:
        async with asyncio.timeout(QUERY_TIMEOUT_S):
            await loop.sock_sendall(sock, query.to_wire(prepend_length=True))
            return bool(await loop.sock_recv(sock, 1))
    return False


def _find_open_transfer(transfers: Mapping[str, ZoneTransfer], zone: str) -> str | None:
    if accepting := [server for server, copy in transfers.items() if copy.has_records]:
        return f"AXFR of {zone} is accepted by {', '.join(accepting)}."
    if not transfers:
        raise DnsLookupError(
            "Zone transfers were not checked, because the scan is not allowed to contact any name server "
            f"of {zone}. Check the exclusions and the allowed networks."
        )
    if silent := [server for server, copy in transfers.items() if not copy.is_refused]:
        raise DnsLookupError(f"The zone transfer check got no usable response from {', '.join(silent)}.")
    return None


TOOL: Final = Tool(
    "dnscheck",
    Category.VULNERABILITIES,
    FanOut.HOSTS,
    Probe(run_job, SELECTION_OPTIONS),
    lab=Expectation("that a zone transfer is refused", "open-zone-transfer", target={"host": "lab.test"}),
    timeout_s=120,
    parallelism=25,
    names_only=True,
)
