"""DNS lookups and zone transfers (AXFR, RFC 5936).

Transfers are read message by message rather than by dnspython, to limit how much a hostile server can send.
"""

from dataclasses import dataclass
from typing import Final

import dns.asyncresolver
import dns.exception
import dns.name
import dns.rdataclass
import dns.rdatatype
import dns.resolver

from runlane.tools.hosts import MalformedHost, normalize_name

QUERY_TIMEOUT_S: Final = 6.0
"""Includes retries."""

_ATTEMPT_TIMEOUT_S: Final = 2.0


class DnsLookupError(Exception):
    """A DNS query failed, so it is unknown whether the name exists. Retrying may help."""


@dataclass(frozen=True, slots=True)
class Resolver:
    """A DNS client that never applies search domains. Failed queries raise `DnsLookupError`."""

    server: tuple[str, int] | None
    """The server's address and port, or None for the system configuration."""

    async def records(self, name: str, kind: str) -> tuple[str, ...] | None:
        """Return sorted records in zone file notation, or None for NXDOMAIN. CNAMEs are not followed."""
        question = dns.name.from_text(f"{name}.")
        answer = await self._query(question, kind)
        if answer is None:
            return None
        response = answer.response
        rrset = response.get_rrset(
            response.answer, question, dns.rdataclass.IN, dns.rdatatype.RdataType.make(kind)
        )
        return tuple(sorted(rdata.to_text() for rdata in rrset)) if rrset else ()

    async def addresses(self, host: str) -> tuple[str, ...]:
        """Return the sorted IPv4 and then IPv6 addresses of `host`, following CNAMEs."""
        try:
            question = dns.name.from_text(f"{normalize_name(host, underscores=True)}.")
        except MalformedHost:
            return ()
        found: list[str] = []
        for kind in ("A", "AAAA"):
            answer = await self._query(question, kind)
            found += sorted(rdata.to_text() for rdata in answer.rrset or ()) if answer else ()
        return tuple(found)

    async def _query(self, question: dns.name.Name, kind: str) -> dns.resolver.Answer | None:
        try:
            return await self._client().resolve(question, kind, raise_on_no_answer=False, search=False)
        except (dns.resolver.NXDOMAIN, dns.resolver.YXDOMAIN):
            return None
        except (dns.exception.DNSException, OSError) as error:
            raise DnsLookupError(f"The {kind} lookup for {question} failed: {error}") from error

    def _client(self) -> dns.asyncresolver.Resolver:
        client = dns.asyncresolver.Resolver(configure=self.server is None)
        if self.server is not None:
            client.nameservers = [self.server[0]]
            client.port = self.server[1]
        client.timeout = _ATTEMPT_TIMEOUT_S
        client.lifetime = QUERY_TIMEOUT_S
        return client
