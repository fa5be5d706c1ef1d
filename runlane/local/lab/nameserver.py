"""The lab's DNS records and authoritative server.

Source: RFC 1034 §4.3.2, and RFC 4592 for wildcards.
"""

import asyncio
import contextlib
import errno
import struct
from collections.abc import Mapping
from dataclasses import dataclass

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdatatype
import dns.rrset
import structlog

from runlane.local.lab.listeners import TcpServer
from runlane.local.lab.model import APEX, DnsName, Scenario, Zone
from runlane.local.lab.network import BaseNetwork

TTL_S = 60
_MAX_ALIASES = 8

RecordSets = Mapping[dns.rdatatype.RdataType, dns.rrset.RRset]

log = structlog.get_logger(__name__)

_UDP_SIZE_WITHOUT_EDNS = 512
_PORT_TRIES = 20
_IDLE_S = 10.0


@dataclass(frozen=True, slots=True)
class ZoneData:
    """A zone's record sets by name and type."""

    origin: dns.name.Name
    transfer: bool
    nodes: Mapping[dns.name.Name, RecordSets]

    @property
    def soa(self) -> dns.rrset.RRset:
        return self.nodes[self.origin][dns.rdatatype.SOA]


class NameServer(asyncio.DatagramProtocol):
    """A DNS server for a fixed set of zones, on one port for both UDP and TCP."""

    def __init__(self, zones: tuple[ZoneData, ...]) -> None:
        self._zones = zones
        self._udp: asyncio.DatagramTransport | None = None
        self._tcp = TcpServer(self._serve_tcp)
        self.port = 0

    async def open(self, address: str, avoid: tuple[int, ...], wanted: int = 0) -> None:
        """Bind the `wanted` port or else a free one, not in `avoid`, for UDP and TCP. Raises `OSError`."""
        for _ in range(_PORT_TRIES):
            port = await self._tcp.open(address, wanted)
            if port not in avoid and await self._open_udp(address, port):
                self.port = port
                return
            await self._tcp.close()
        raise OSError(
            errno.EADDRINUSE, "The test DNS server found no port that is free for both UDP and TCP."
        )

    async def close(self) -> None:
        if self._udp is not None:
            self._udp.close()
        await self._tcp.close()

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        """Respond to a UDP query. Malformed ones are dropped."""
        query = _parse(data)
        if query is None or self._udp is None:
            return
        size = query.payload if query.edns >= 0 else _UDP_SIZE_WITHOUT_EDNS
        response = answer_query(self._zones, query)
        self._udp.sendto(response.to_wire(max_size=size, prefer_truncation=True), addr)

    async def _open_udp(self, address: str, port: int) -> bool:
        loop = asyncio.get_running_loop()
        try:
            self._udp, _ = await loop.create_datagram_endpoint(lambda: self, local_addr=(address, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return False
            raise
        return True

    async def _serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError):
            while True:
                async with asyncio.timeout(_IDLE_S):
                    (length,) = struct.unpack("!H", await reader.readexactly(2))
                    query = _parse(await reader.readexactly(length))
                if query is None:
                    return
                is_transfer = query.question[0].rdtype == dns.rdatatype.AXFR
                reply = transfer_zone if is_transfer else answer_query
                writer.write(reply(self._zones, query).to_wire(prepend_length=True, max_size=65535))
                await writer.drain()


def build_zones(scenario: Scenario, base: BaseNetwork) -> tuple[ZoneData, ...]:
    """Build the DNS records of each zone of a lab, with addresses in the loopback range `base`."""
    return tuple(_build_zone(zone, scenario, base) for zone in scenario.zones)


def owner_name(label: str, origin: str) -> str:
    """Return the fully qualified DNS name of a label in a zone, without the trailing dot."""
    return origin if label == APEX else f"{label}.{origin}"


def find_zone(zones: tuple[ZoneData, ...], name: dns.name.Name) -> ZoneData | None:
    """Return the most specific DNS zone that contains `name`, or None if no zone does."""
    enclosing = [zone for zone in zones if name.is_subdomain(zone.origin)]
    return max(enclosing, key=lambda zone: len(zone.origin), default=None)


def answer_query(zones: tuple[ZoneData, ...], query: dns.message.Message) -> dns.message.Message:
    """Answer a DNS query authoritatively, following CNAME records across the lab's zones.

    Transfers and names outside the zones get REFUSED. NXDOMAIN and empty responses include the SOA.
    """
    response = dns.message.make_response(query)
    question = query.question[0]
    zone = find_zone(zones, question.name)
    if zone is None or question.rdtype in (dns.rdatatype.AXFR, dns.rdatatype.IXFR):
        response.set_rcode(dns.rcode.REFUSED)
        return response
    response.flags |= dns.flags.AA
    name = question.name
    for _ in range(_MAX_ALIASES):
        found = _lookup(zone, name)
        if found is None:
            response.set_rcode(dns.rcode.NXDOMAIN)
            break
        if question.rdtype in found:
            response.answer.append(_owned_by(found[question.rdtype], name))
            return response
        if dns.rdatatype.CNAME not in found:
            break
        alias = found[dns.rdatatype.CNAME]
        response.answer.append(_owned_by(alias, name))
        name = alias[0].target
        zone = find_zone(zones, name) or zone
    response.authority.append(zone.soa)
    return response


def transfer_zone(zones: tuple[ZoneData, ...], query: dns.message.Message) -> dns.message.Message:
    """Answer an AXFR query (RFC 5936) in one message, or with REFUSED if the zone forbids transfers."""
    response = dns.message.make_response(query)
    zone = next((zone for zone in zones if zone.origin == query.question[0].name), None)
    if zone is None or not zone.transfer:
        response.set_rcode(dns.rcode.REFUSED)
        return response
    response.flags |= dns.flags.AA
    rest = [rrset for sets in zone.nodes.values() for rrset in sets.values() if rrset is not zone.soa]
    response.answer = [zone.soa, *rest, zone.soa]
    return response


def _build_zone(zone: Zone, scenario: Scenario, base: BaseNetwork) -> ZoneData:
    origin = dns.name.from_text(zone.origin)
    soa = f"{zone.nameserver}. hostmaster.{zone.origin}. 2026010101 3600 600 86400 {TTL_S}"
    records: list[tuple[str, str, tuple[str, ...]]] = [
        (APEX, "SOA", (soa,)),
        (APEX, "NS", (f"{zone.nameserver}.",)),
    ]
    if zone.mail is not None:
        records.append((APEX, "MX", (f"10 {owner_name(zone.mail, zone.origin)}.",)))
    if zone.texts:
        records.append((APEX, "TXT", tuple(f'"{text}"' for text in zone.texts)))
    if zone.dmarc:
        records.append(("_dmarc", "TXT", (f'"{zone.dmarc}"',)))
    records += [_name_record(name, zone, base) for name in zone.names]
    for child in scenario.zones:
        if child.origin.endswith(f".{zone.origin}"):
            records.append((child.origin.removesuffix(f".{zone.origin}"), "NS", (f"{child.nameserver}.",)))
    nodes: dict[dns.name.Name, dict[dns.rdatatype.RdataType, dns.rrset.RRset]] = {}
    for label, kind, values in records:
        owner = dns.name.from_text(owner_name(label, zone.origin))
        rrset = dns.rrset.from_text(owner, TTL_S, "IN", kind, *values)
        nodes.setdefault(owner, {})[rrset.rdtype] = rrset
    return ZoneData(origin, zone.transfer, nodes)


def _name_record(name: DnsName, zone: Zone, base: BaseNetwork) -> tuple[str, str, tuple[str, ...]]:
    if name.alias is not None:
        return name.label, "CNAME", (f"{owner_name(name.alias, zone.origin)}.",)
    if name.host is None:
        raise ValueError(f"The DNS name {name.label!r} in zone {zone.origin} needs a host or an alias.")
    address = base.address(name.host)
    return name.label, "AAAA" if ":" in address else "A", (address,)


def _lookup(zone: ZoneData, name: dns.name.Name) -> RecordSets | None:
    """Return the DNS records of `name`, or of the wildcard that matches it, or None for NXDOMAIN.

    The result is empty for a name that has subdomains but no records of its own.
    """
    if name in zone.nodes:
        return zone.nodes[name]
    encloser = name
    while not any(node.is_subdomain(encloser) for node in zone.nodes):
        encloser = encloser.parent()
    if encloser == name:
        return {}
    return zone.nodes.get(dns.name.Name((b"*", *encloser.labels)))


def _owned_by(records: dns.rrset.RRset, name: dns.name.Name) -> dns.rrset.RRset:
    """Return a copy of DNS records with their name replaced by `name`.

    An answer from a wildcard record must show the name that was queried instead of `*`.
    """
    return dns.rrset.from_rdata_list(name, records.ttl, list(records))


def _parse(wire: bytes) -> dns.message.Message | None:
    try:
        query = dns.message.from_wire(wire)
    except dns.exception.DNSException:
        log.debug("lab_dns_query_malformed", size_bytes=len(wire))
        return None
    is_query = query.opcode() == dns.opcode.QUERY and not query.flags & dns.flags.QR
    return query if is_query and len(query.question) == 1 else None
