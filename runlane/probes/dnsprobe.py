"""Subdomain discovery by zone transfer, falling back to a word list."""

import asyncio
import secrets
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, TypeAlias

from runlane.probes.egress import Egress
from runlane.probes.job import BadInput, EgressDenied, Emit, ProbeJob, ProbeResult
from runlane.probes.resolver import DnsLookupError, Resolver, ZoneTransfer, is_below_any, transfer_zone
from runlane.probes.stream import serve_stream
from runlane.tools import TOOLS
from runlane.tools.hosts import MalformedHost, is_under, normalize_name
from runlane.tools.records import RECORD_TYPES

_WORD_LIST: Final = """
account accounts ad admin alpha analytics android api api1 api2 app apps assets atlas auth autodiscover
autoconfig backend backup beta bi billing blog board bugs build calendar career careers cart cdn chat ci
citrix client cloud cms code community confluence connect console corp cpanel crm customer dashboard data
db demo dev developer developers devops dns docker docs download downloads edge email erp events exchange
extranet feedback files forum ftp gateway git gitlab grafana graphql harbor health help helpdesk home hr
id idp images imap img info internal intranet ios iot jenkins jira jobs kb kibana kubernetes lab labs ldap
legacy lists live login logs m mail mail1 mail2 manage marketing media meet metrics mobile monitor
monitoring mx mx1 mx2 mysql new news ns ns1 ns2 ns3 ns4 office old openvpn ops orders origin owa panel
partner partners pay payments pop pop3 portal postgres preprod preview private prod production prometheus
proxy qa queue rabbitmq rdp redis registry relay remote repo reports rest s3 sandbox search secure
security sentry server sftp share shop sip smtp sonar sql ssh sso stage staging static stats status
storage store stream support survey svn sync team test test1 test2 testing tools track training uat
uploads v1 v2 vault video vpn vpn1 web web1 web2 webdisk webmail wiki wordpress ws www www1 www2 www3
zabbix
"""

DEFAULT_WORDS: Final = tuple(_WORD_LIST.split())

Records: TypeAlias = Mapping[str, tuple[str, ...]]

DEFAULT_CONCURRENCY: Final = 20
MAX_WORDS: Final = 10_000
MAX_NAMES: Final = 10_000
"""A zone with more names gives an incomplete result."""

WILDCARD_TRIES: Final = 3
"""The number of random names queried to detect wildcard records."""

_ADDRESS_KINDS: Final = frozenset({"ip", "cidr"})
_MAX_SERVERS: Final = 4
_DNS_PORT: Final = 53
_NAME_RECORD_TYPES: Final = ("CNAME", "MX", "NS")


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Enumerate one domain. IP and CIDR targets give an empty result."""
    if job.target.kind in _ADDRESS_KINDS:
        return ProbeResult()
    scan = _ZoneScan(_parse_zone(job), job, emit)
    copy = await scan.copy_zone()
    methods = []
    if copy is not None:
        methods.append("axfr")
        await scan.report_copy(copy)
    if copy is None or not copy.is_complete:
        methods.append("wordlist")
        await scan.try_words(_parse_wordlist(job))
    coverage = {"zone": scan.zone, "method": methods}
    return ProbeResult(complete=scan.is_complete, reachable=True, coverage=coverage)


class _ZoneScan:
    """The search for subdomains of one domain. Each name is queried and reported at most once."""

    def __init__(self, zone: str, job: ProbeJob, emit: Emit) -> None:
        self.zone = zone
        self.is_complete = True
        self._resolver = Resolver(job.options.resolver)
        self._egress = Egress(job.options)
        self._server = job.options.resolver
        self._slots = asyncio.Semaphore(job.options.integer("concurrency", DEFAULT_CONCURRENCY, 1, 100))
        self._emit = emit
        self._seen: set[str] = set()
        self._wildcard: frozenset[str] = frozenset()

    async def copy_zone(self) -> ZoneTransfer | None:
        """Return the first complete zone transfer, otherwise the first partial one, otherwise None.

        Raises:
            DnsLookupError: The NS lookup failed.
        """
        best: ZoneTransfer | None = None
        for address, port in await self._servers():
            try:
                sock = await self._egress.connect(address, port)
            except (OSError, EgressDenied):
                continue
            copy = await transfer_zone(sock, self.zone)
            if copy is not None and copy.is_complete:
                return copy
            best = best or copy
        return best

    async def report_copy(self, copy: ZoneTransfer) -> None:
        """Report the transferred names. Delegated names are queried instead."""
        delegated = []
        delegations = copy.delegations()
        for name, records in list(copy.names.items())[:MAX_NAMES]:
            if is_below_any(name, delegations):
                delegated.append(name)
            else:
                self._seen.add(name)
                await self._report(name, {kind: tuple(values) for kind, values in records.items()})
        await self._scan_names(delegated)

    async def try_words(self, words: Iterable[str]) -> None:
        """Query the apex, each word under it, and the names that their records point to."""
        self._wildcard = await self._find_wildcard()
        await self._scan_names([self.zone, *(f"{word}.{self.zone}" for word in words)])

    async def _servers(self) -> list[tuple[str, int]]:
        servers = [] if self._server is None else [self._server]
        for host in await self._resolver.records(self.zone, "NS") or ():
            with suppress(EgressDenied, DnsLookupError):
                addresses = await self._egress.resolve(host.removesuffix("."))
                servers += [(address, _DNS_PORT) for address in addresses]
        return servers[:_MAX_SERVERS]

    async def _find_wildcard(self) -> frozenset[str]:
        found: set[str] = set()
        for _ in range(WILDCARD_TRIES):
            records = await self._query(f"{secrets.token_hex(8)}.{self.zone}")
            found |= _values(records)
        return frozenset(found)

    async def _scan_names(self, names: Iterable[str]) -> None:
        """Query names and follow their records until no new names appear."""
        pending = [name for name in dict.fromkeys(names) if name not in self._seen]
        while pending:
            if len(self._seen) + len(pending) > MAX_NAMES:
                self.is_complete = False
                pending = pending[: MAX_NAMES - len(self._seen)]
            self._seen.update(pending)
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self._scan_name(name)) for name in pending]
            referenced = dict.fromkeys(name for question in tasks for name in question.result())
            pending = [name for name in referenced if name not in self._seen]

    async def _scan_name(self, name: str) -> list[str]:
        """Query and report one name. Return the names in the zone that its records point to."""
        async with self._slots:
            records = await self._query(name)
        if not records or (name != self.zone and self._is_wildcard(records)):
            return []
        await self._report(name, records)
        return [
            target
            for kind in _NAME_RECORD_TYPES
            for value in records.get(kind, ())
            if (target := _target_name(value)) is not None and is_under(target, self.zone)
        ]

    async def _query(self, name: str) -> Records:
        """Return all records of a name. Empty if it does not exist or is an empty non-terminal."""
        records: dict[str, tuple[str, ...]] = {}
        for kind in RECORD_TYPES:
            try:
                values = await self._resolver.records(name, kind)
            except DnsLookupError:
                self.is_complete = False
                break  # The remaining types would time out too.
            if values is None:
                return {}
            if values:
                records[kind] = values
            if "CNAME" in records:
                break  # A CNAME cannot coexist with other records.
        return records

    async def _report(self, name: str, records: Records) -> None:
        known = {kind: sorted(records[kind]) for kind in RECORD_TYPES if records.get(kind)}
        await self._emit({"name": name, "records": known})

    def _is_wildcard(self, records: Records) -> bool:
        return _values(records) <= self._wildcard


def _values(records: Records) -> set[str]:
    return {f"{kind} {value}" for kind, values in records.items() for value in values}


def _target_name(value: str) -> str | None:
    """Return the name that a CNAME, MX or NS record points to."""
    with suppress(MalformedHost):
        return normalize_name(value.rsplit(maxsplit=1)[-1], underscores=True)
    return None


def _parse_zone(job: ProbeJob) -> str:
    try:
        return normalize_name(job.target.host, underscores=True)
    except MalformedHost as error:
        raise BadInput(f"target.host must be a domain. {error}") from error


def _parse_wordlist(job: ProbeJob) -> list[str]:
    words = job.options.texts("wordlist")
    if words is None:
        return list(DEFAULT_WORDS)
    if len(words) > MAX_WORDS:
        raise BadInput(f"Invalid option 'wordlist': Use at most {MAX_WORDS} words, not {len(words)}.")
    try:
        return [normalize_name(word, underscores=True) for word in words]
    except MalformedHost as error:
        raise BadInput(f"Invalid option 'wordlist': {error}") from error


if __name__ == "__main__":
    sys.exit(serve_stream(TOOLS["dnsprobe"], run_job))
