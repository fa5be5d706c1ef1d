from collections.abc import Mapping
from dataclasses import dataclass

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset

from runlane.lab.model import APEX, DnsName, Scenario, Zone
from runlane.lab.network import BaseNetwork

TTL_S = 60
_MAX_ALIASES = 8

RecordSets = Mapping[dns.rdatatype.RdataType, dns.rrset.RRset]


@dataclass(frozen=True, slots=True)
class ZoneData:
    """A zone's record sets by name and type."""

    origin: dns.name.Name
    transfer: bool
    nodes: Mapping[dns.name.Name, RecordSets]

    @property
    def soa(self) -> dns.rrset.RRset:
        return self.nodes[self.origin][dns.rdatatype.SOA]


def build_zones(scenario: Scenario, base: BaseNetwork) -> tuple[ZoneData, ...]:
    """Build the records of each zone, with addresses in `base`."""
    return tuple(_build_zone(zone, scenario, base) for zone in scenario.zones)


def owner_name(label: str, origin: str) -> str:
    """Return a label's fully qualified name without the trailing dot."""
    return origin if label == APEX else f"{label}.{origin}"


def find_zone(zones: tuple[ZoneData, ...], name: dns.name.Name) -> ZoneData | None:
    """Return the most specific zone that contains `name`."""
    enclosing = [zone for zone in zones if name.is_subdomain(zone.origin)]
    return max(enclosing, key=lambda zone: len(zone.origin), default=None)


def answer_query(zones: tuple[ZoneData, ...], query: dns.message.Message) -> dns.message.Message:
    """Answer a query authoritatively, following aliases across the lab's zones.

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
        raise ValueError(f"Name {name.label!r} in {zone.origin} needs a host or an alias.")
    address = base.address(name.host)
    return name.label, "AAAA" if ":" in address else "A", (address,)


def _lookup(zone: ZoneData, name: dns.name.Name) -> RecordSets | None:
    """Return the records of `name` or its wildcard. Empty for an empty non-terminal; None for NXDOMAIN."""
    if name in zone.nodes:
        return zone.nodes[name]
    encloser = name
    while not any(node.is_subdomain(encloser) for node in zone.nodes):
        encloser = encloser.parent()
    if encloser == name:
        return {}
    return zone.nodes.get(dns.name.Name((b"*", *encloser.labels)))


def _owned_by(records: dns.rrset.RRset, name: dns.name.Name) -> dns.rrset.RRset:
    """Copy records under the queried name, which differs from their owner for a wildcard."""
    return dns.rrset.from_rdata_list(name, records.ttl, list(records))
