"""The hosts that DNS records point to: whether they exist, and whether a stranger could create them."""

import asyncio
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Final

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
from publicsuffixlist import PublicSuffixList

from runlane.core.hosts import is_under
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.job import EgressDenied
from runlane.scanning.probes.network_checks import CheckResults
from runlane.scanning.probes.resolver import DnsLookupError, QueryLog, Resolver, read_name_servers

DNS_PORT: Final = 53
MAX_ALIASES: Final = 16
MAX_TARGETS: Final = 20
"""The most MX or NS records of one name that are followed."""

_DIRECT_TIMEOUT_S: Final = 3.0
_MAX_ZONE_SERVERS: Final = 2
_SELF_SERVICE_DOMAINS: Final = (
    "azure-api.net", "azurecontainer.io", "azurecr.io", "azuredatalakestore.net", "azureedge.net",
    "azurehdinsight.net", "azurewebsites.net", "cloudapp.azure.com", "cloudapp.net", "ddns.net",
    "duckdns.org", "dyndns.org", "elasticbeanstalk.com", "trafficmanager.net", "trydiscourse.com",
    "windows.net",
)  # fmt: skip
"""Domains in which any customer of the provider can choose an unused name."""
_SELF_SERVICE_DNS: Final = re.compile(
    r"\.(?:azure-dns\.(?:com|net|org|info)|(?:digitalocean|dnsmadeeasy|googledomains|linode)\.com|he\.net)$"
)
"""The name servers of providers at which any customer can create a zone that nobody else has."""


@dataclass(frozen=True, slots=True)
class Delegation:
    """The name servers of a zone, according to the resolver and to the parent zone."""

    servers: list[str]
    has_parent_answered: bool


def find_registered_domain(name: str) -> str | None:
    """Return the part of a name that is bought from a registry, or None for a public suffix."""
    domain: str | None = _public_suffixes().privatesuffix(name)
    return domain


@cache
def _public_suffixes() -> PublicSuffixList:
    return PublicSuffixList(only_icann=True)


async def find_dangling_alias(resolver: Resolver, host: str) -> list[str] | None:
    """Return the names from `host` to the end of its CNAME records, if that end does not exist."""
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


def list_names(log: QueryLog) -> list[str]:
    """Return the names that some lookups asked about, and those that their aliases led to."""
    names = set()
    for _, response in log:
        names.add(response.question[0].name)
        aliases = (each for each in response.answer if each.rdtype == dns.rdatatype.CNAME)
        names.update(rdata.target for each in aliases for rdata in each)
    return sorted({name.to_text(omit_final_dot=True).lower() for name in names})


async def follow_name(resolver: Resolver, host: str) -> tuple[list[str], tuple[str, ...]]:
    """Return the aliases that a name leads through outside its own domain, in order, and its addresses."""
    response = await resolver.query(dns.name.from_text(f"{host}."), "A")
    aliases = [
        each[0].target.to_text(omit_final_dot=True).lower() for each in response.resolve_chaining().cnames
    ]
    domain = find_registered_domain(host) or host
    return [name for name in aliases if not is_under(name, domain)], await resolver.addresses(host)


async def find_claimable(resolver: Resolver, name: str) -> str | None:
    """Return what a stranger could get of a missing name: itself at a provider, or its whole domain."""
    if any(is_under(name.lower(), suffix) for suffix in _SELF_SERVICE_DOMAINS):
        return name.lower()
    domain = find_registered_domain(name)
    return domain if domain and await resolver.records(domain, "SOA") is None else None


async def check_targets(
    resolver: Resolver, kind: str, targets: Iterable[str], claimable: set[str]
) -> CheckResults:
    """Check that the hosts in the records of a `kind`, `mx` or `ns`, have addresses.

    Returns the results of `dangling-KIND` and `stale-KIND`. After a failed lookup, neither passes.
    The names that anyone could claim are added to `claimable`.

    Raises:
        DnsLookupError: A lookup failed, and the other hosts gave no finding.
    """
    found: dict[str, list[str]] = {f"dangling-{kind}": [], f"stale-{kind}": []}
    hosts, failure = sorted(set(targets)), None
    if len(hosts) > MAX_TARGETS:
        failure = DnsLookupError(f"Only {MAX_TARGETS} of {len(hosts)} {kind.upper()} records were checked.")
    for host in hosts[:MAX_TARGETS]:
        try:
            if not await resolver.addresses(host):
                chain = await find_dangling_alias(resolver, host) or [host]
                is_free = await resolver.records(chain[-1], "A") is None
                if name := await find_claimable(resolver, chain[-1]) if is_free else None:
                    claimable.add(name)
                state = "dangling" if name else "stale"
                reason = "NXDOMAIN" if is_free else "no address"
                found[f"{state}-{kind}"].append(f"{kind.upper()} {' -> '.join(chain)} ({reason})")
        except DnsLookupError as error:
            failure = error
    if failure and not any(found.values()):
        raise failure
    return {check: "\n".join(lines) or None for check, lines in found.items() if lines or not failure}


async def find_delegation(egress: Egress, resolver: Resolver, name: str) -> Delegation:
    """Return the name servers of `name`, which are none unless it is a zone.

    The parent is asked too, because a resolver fails for a zone whose servers have all gone.

    Raises:
        DnsLookupError: The lookup failed, and the parent lists no servers.
    """
    failure, servers, listed = None, set[str](), set[str]()
    try:
        servers = await resolver.name_servers(name)
    except DnsLookupError as error:
        failure = error
    if servers or failure:
        with suppress(DnsLookupError):
            listed = await _ask_parent(egress, resolver, name)
    if failure and not listed:
        raise failure
    return Delegation(sorted(servers | listed), has_parent_answered=bool(listed))


async def _ask_parent(egress: Egress, resolver: Resolver, name: str) -> set[str]:
    for host in await _find_zone_servers(resolver, name.partition(".")[2]):
        if response := await _ask_host(egress, resolver, host, name, "NS"):
            return read_name_servers(response, name)
    return set()


async def _find_zone_servers(resolver: Resolver, name: str) -> list[str]:
    """Return some name servers of the zone that contains `name`."""
    while name and not (hosts := await resolver.name_servers(name)):
        name = name.partition(".")[2]
    return sorted(hosts)[:_MAX_ZONE_SERVERS] if name else []


class Authority:
    """The name servers of a name's zone, which tell a deleted record from one that a resolver filters."""

    def __init__(self, egress: Egress, resolver: Resolver) -> None:
        self._egress = egress
        self._resolver = resolver
        self._silent: set[str] = set()
        """The servers that have not answered, and would cost a timeout for every name."""

    async def confirms(self, name: str, kinds: Iterable[str]) -> bool | None:
        """Return whether they have the resolver's records of these kinds, or None if none of them answers."""
        try:
            for kind in kinds:
                seen = await self._resolver.query(dns.name.from_text(f"{name}."), kind)
                if (own := seen if _is_from_zone(seen) else await self._ask(name, kind)) is None:
                    return None
                if own.answer[:1] != seen.answer[:1]:
                    return False
                if own.rcode() == dns.rcode.NXDOMAIN:
                    break
        except DnsLookupError:
            return None
        return True

    async def _ask(self, name: str, kind: str) -> dns.message.Message | None:
        for host in await _find_zone_servers(self._resolver, name):
            if host not in self._silent:
                if (response := await _ask_host(self._egress, self._resolver, host, name, kind)) is None:
                    self._silent.add(host)
                elif _is_from_zone(response):
                    return response
        return None


def _is_from_zone(response: dns.message.Message) -> bool:
    """Return whether a response is authoritative. A filter may set the flag too, but it names no zone."""
    has_zone = any(each.rdtype in (dns.rdatatype.SOA, dns.rdatatype.NS) for each in response.authority)
    is_filter = response.flags & dns.flags.RA and not has_zone
    return bool(response.flags & dns.flags.AA) and not is_filter


async def check_name_servers(
    egress: Egress, resolver: Resolver, zone: str, hosts: list[str], claimable: set[str]
) -> CheckResults:
    """Check that a zone's name servers exist and serve it. A silent one keeps its check from passing."""
    results = await check_targets(resolver, "ns", hosts, claimable)
    if len(hosts) <= MAX_TARGETS:
        results["lame-ns"] = None
    hosts = hosts[:MAX_TARGETS]
    responses = await asyncio.gather(*(_ask_host(egress, resolver, host, zone, "SOA") for host in hosts))
    for host, response in zip(hosts, responses, strict=True):
        if _SELF_SERVICE_DNS.search(host):
            check = "dangling-ns"
        else:
            check = "stale-ns" if find_registered_domain(host) == find_registered_domain(zone) else "lame-ns"
        if response is None or response.rcode() == dns.rcode.SERVFAIL:
            if not results.get(check):
                results.pop(check, None)
        elif not (response.answer and response.flags & dns.flags.AA):
            evidence = f"NS {host} does not serve the zone ({dns.rcode.to_text(response.rcode())})"
            results[check] = "\n".join(filter(None, (results.get(check), evidence)))
            if check == "dangling-ns":
                claimable.add(host)
    return results


async def _ask_host(
    egress: Egress, resolver: Resolver, host: str, name: str, kind: str
) -> dns.message.Message | None:
    with suppress(DnsLookupError, EgressDenied):
        if addresses := await egress.resolve(host):
            response = await ask_server(egress, server := (addresses[0], DNS_PORT), name, kind)
            if response and resolver.log is not None:
                resolver.log.append((server, response))
            return response
    return None


async def ask_server(
    egress: Egress, server: tuple[str, int], name: str, kind: str
) -> dns.message.Message | None:
    """Send a query without recursion over TCP. Return None if no valid response arrives."""
    query = dns.message.make_query(name, kind, flags=0)
    with suppress(OSError, EOFError, dns.exception.DNSException):
        sock = await egress.connect(*server, _DIRECT_TIMEOUT_S)
        reader, writer = await asyncio.open_connection(sock=sock)
        try:
            writer.write(query.to_wire(prepend_length=True))
            async with asyncio.timeout(_DIRECT_TIMEOUT_S):
                data = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        finally:
            writer.transport.abort()
        return response if query.is_response(response := dns.message.from_wire(data)) else None
    return None
