"""DNS lookups and zone transfers (AXFR, RFC 5936).

Transfers are read message by message rather than by dnspython, to limit how much a hostile server can send.
"""

import asyncio
import socket
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final, cast

import dns.asyncresolver
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.resolver
import dns.rrset

from runlane.core.hosts import MalformedHost, is_under, normalize_name
from runlane.scanning.tools.records import RECORD_TYPES

QUERY_TIMEOUT_S: Final = 6.0
"""Time limit of one DNS query, including retries."""

_ATTEMPT_TIMEOUT_S: Final = 2.0

SAMPLE_RECORDS: Final = 100
"""The records that are read to learn whether a server allows zone transfers."""
MAX_TRANSFER_RECORDS: Final = 500_000
MAX_TRANSFER_BYTES: Final = 64 * 1024 * 1024
TRANSFER_TIMEOUT_S: Final = 30.0
"""The default time limit of a zone transfer, and the longest wait for one of its messages."""


type QueryLog = list[tuple[tuple[str, int] | None, dns.message.Message]]
"""The server and the response of each query."""


class DnsLookupError(Exception):
    """A DNS query failed, so it is unknown whether the name exists."""


class DnsTimeout(DnsLookupError):
    """The DNS server did not respond. Retrying may help."""


@dataclass(frozen=True, slots=True)
class Resolver:
    """A DNS client that never applies search domains. Failed queries raise `DnsLookupError`."""

    server: tuple[str, int] | None
    """The server's address and port, or None for the system configuration."""
    log: QueryLog | None = field(default=None, compare=False)
    """Gets each response. A resolver with a log asks each question once, so that its evidence agrees."""
    _responses: dict[tuple[dns.name.Name, str, bool], dns.message.QueryMessage] = field(
        default_factory=dict, init=False, compare=False
    )

    async def records(self, name: str, kind: str) -> tuple[str, ...] | None:
        """Return a name's DNS records, sorted and in zone file notation, or None if it does not exist."""
        question = dns.name.from_text(f"{name}.")
        response = await self.query(question, kind)
        # After a CNAME, the response code describes the alias's target (RFC 6604).
        if response.rcode() == dns.rcode.NXDOMAIN and not response.answer:
            return None
        rrset = response.get_rrset(
            response.answer, question, dns.rdataclass.IN, dns.rdatatype.RdataType.make(kind)
        )
        return tuple(sorted(rdata.to_text() for rdata in rrset)) if rrset else ()

    async def texts(self, name: str) -> list[str]:
        """Return a name's sorted TXT records, following CNAMEs. The strings of each record are joined."""
        return (await self.resolve_texts(name))[0]

    async def resolve_texts(self, name: str) -> tuple[list[str], str]:
        """Return the result of `texts`, and the name at the end of the CNAMEs."""
        try:
            question = dns.name.from_text(f"{name}.")
        except dns.exception.DNSException:
            return [], name
        chain = (await self.query(question, "TXT")).resolve_chaining()
        texts = sorted(b"".join(rdata.strings).decode(errors="replace") for rdata in chain.answer or ())
        return texts, chain.canonical_name.to_text(omit_final_dot=True).lower()

    async def name_servers(self, name: str) -> set[str]:
        """Return the hosts in a name's NS records, also if the DNS server only refers to them."""
        return read_name_servers(await self.query(dns.name.from_text(f"{name}."), "NS", may_refer=True), name)

    async def follow(self, name: str, kind: str) -> list[str]:
        """Return a name's sorted records in zone file notation, following CNAMEs."""
        rrset = (await self.query(dns.name.from_text(f"{name}."), kind)).resolve_chaining().answer
        return sorted(rdata.to_text() for rdata in rrset or ())

    async def addresses(self, host: str) -> tuple[str, ...]:
        """Return the sorted IPv4 and then IPv6 addresses of `host`, following CNAMEs."""
        try:
            name = normalize_name(host, underscores=True)
        except MalformedHost:
            return ()
        found = await self.follow(name, "A")
        try:
            found += await self.follow(name, "AAAA")
        except DnsLookupError:
            if not found:  # Some servers fail only for AAAA (RFC 4074).
                raise
        return tuple(found)

    async def query(
        self, question: dns.name.Name, kind: str, *, may_refer: bool = False
    ) -> dns.message.QueryMessage:
        """Return the whole response. With `may_refer`, a referral counts as one."""
        if self.log is None:
            return await self._ask(question, kind, may_refer)
        if (key := (question, kind, may_refer)) not in self._responses:
            self._responses[key] = await self._ask(*key)
        self.log.append((self.server, self._responses[key]))
        return self._responses[key]

    async def _ask(self, question: dns.name.Name, kind: str, may_refer: bool) -> dns.message.QueryMessage:
        failed = f"The {kind} lookup for {question.to_text(omit_final_dot=True)} failed"
        try:
            answer = await self._client().resolve(question, kind, raise_on_no_answer=False, search=False)
        except dns.resolver.NXDOMAIN as error:
            return cast("dns.message.QueryMessage", error.kwargs["responses"][question])
        except dns.exception.Timeout as error:
            raise DnsTimeout(f"{failed}: The DNS server did not respond.") from error
        except (dns.exception.DNSException, OSError) as error:
            raise DnsLookupError(f"{failed}: {error}") from error
        response = answer.response
        is_referral = may_refer and read_name_servers(response, question.to_text(omit_final_dot=True))
        if not (response.answer or response.flags & (dns.flags.AA | dns.flags.RA) or is_referral):
            raise DnsLookupError(
                f"{failed}: The DNS server is not authoritative for this name and does not offer recursion."
            )
        return response

    def _client(self) -> dns.asyncresolver.Resolver:
        client = dns.asyncresolver.Resolver(configure=self.server is None)
        if self.server is not None:
            client.nameservers = [self.server[0]]
            client.port = self.server[1]
        client.timeout = _ATTEMPT_TIMEOUT_S
        client.lifetime = QUERY_TIMEOUT_S
        return client


def read_name_servers(response: dns.message.Message, name: str) -> set[str]:
    """Return the hosts that an answer or a referral lists as the name servers of exactly `name`."""
    return {
        rdata.target.to_text(omit_final_dot=True).lower()
        for rrset in (*response.answer, *response.authority)
        if rrset.rdtype == dns.rdatatype.NS and rrset.name == dns.name.from_text(f"{name}.")
        for rdata in rrset
    } - {".", "@"}


@dataclass(slots=True)
class ZoneTransfer:
    """The DNS records that a zone transfer returned, by name and type, in zone file notation."""

    zone: str
    names: dict[str, dict[str, list[str]]] = field(
        default_factory=lambda: defaultdict(lambda: defaultdict(list))
    )
    """The records by name, without wildcards, invalid names and names outside the zone."""
    is_complete: bool = False
    """Whether the closing SOA arrived within the limits."""
    has_unreadable_records: bool = False
    unusable_names: set[str] = field(default_factory=set)
    """The wildcards and invalid host names that have an address or an alias."""
    server: tuple[str, int] | None = None
    is_refused: bool = False
    """Whether the server declined, as opposed to failing or staying silent."""

    @property
    def has_records(self) -> bool:
        """Whether the zone transfer returned any record other than SOA. The SOA record is always public."""
        return any(kind != "SOA" for records in self.names.values() for kind in records)

    def delegations(self) -> frozenset[str]:
        """Return the subdomains that this zone delegates to other DNS servers with NS records."""
        return frozenset(
            name for name, records in self.names.items() if "NS" in records and name != self.zone
        )


def is_below_any(name: str, zones: frozenset[str]) -> bool:
    """Return whether `name` is one of `zones` or a subdomain of one."""
    labels = name.split(".")
    return any(".".join(labels[start:]) in zones for start in range(len(labels)))


async def transfer_zone(
    sock: socket.socket, zone: str, max_records: int, timeout_s: float | None = None
) -> ZoneTransfer:
    """Request a DNS zone transfer on a connected socket, then close it.

    Never raises. Whatever goes wrong, the result has the records received so far and is not `is_complete`.
    """
    copy = ZoneTransfer(zone)
    try:
        async with asyncio.timeout(timeout_s or TRANSFER_TIMEOUT_S):
            await _fill(copy, sock, max_records)
    except Exception as error:  # noqa: BLE001  # The caller reports an incomplete copy.
        copy.is_refused = isinstance(error, ConnectionError | EOFError) and not copy.has_records
    finally:
        sock.close()
    return copy


async def _fill(copy: ZoneTransfer, sock: socket.socket, max_records: int) -> None:
    """Read a zone transfer's records into `copy`, until the closing SOA record or the end of the stream."""
    origin = dns.name.from_text(f"{copy.zone}.")
    # The transport must be closed before the socket. Otherwise the event loop rejects the next socket that
    # gets the same file descriptor.
    async with aclosing(_records(copy, sock, origin, max_records)) as rrsets:
        async for rrset in rrsets:
            if rrset.rdtype == dns.rdatatype.SOA and rrset.name == origin and copy.zone in copy.names:
                copy.is_complete = True
                return
            _add_records(copy, rrset)


async def _records(
    copy: ZoneTransfer, sock: socket.socket, origin: dns.name.Name, max_records: int
) -> AsyncGenerator[dns.rrset.RRset]:
    """Yield the records of a zone transfer in order, until the server fails or a size limit is reached."""
    query = dns.message.make_query(origin, dns.rdatatype.AXFR)
    query.flags &= ~dns.flags.RD
    wire = query.to_wire()
    reader, writer = await asyncio.open_connection(sock=sock)
    try:
        writer.write(len(wire).to_bytes(2) + wire)
        count = size = 0
        while count < max_records and size < MAX_TRANSFER_BYTES:
            await asyncio.sleep(0)  # Reading does not yield to the other jobs while data is buffered.
            async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                data = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
            message = dns.message.from_wire(data, xfr=True, one_rr_per_rrset=True, continue_on_error=True)
            copy.has_unreadable_records |= bool(message.errors)
            if message.id != query.id or message.rcode() == dns.rcode.SERVFAIL:
                return
            if message.rcode() != dns.rcode.NOERROR or not (message.answer or message.errors):
                raise ConnectionRefusedError("The server refused the zone transfer.")
            for rrset in message.answer:
                yield rrset
            count += len(message.answer) + len(message.errors)
            size += len(data)
    finally:
        writer.transport.abort()


def _add_records(copy: ZoneTransfer, rrset: dns.rrset.RRset) -> None:
    text, kind = rrset.name.to_text(omit_final_dot=True), dns.rdatatype.to_text(rrset.rdtype)
    try:
        name = normalize_name(text, underscores=True)
    except MalformedHost:
        if kind in ("A", "AAAA", "CNAME"):
            copy.unusable_names.add(text)
        return
    if is_under(name, copy.zone):
        copy.names[name][kind] += [rdata.to_text() for rdata in rrset] if kind in RECORD_TYPES else []
