"""Subdomain discovery by zone transfer, falling back to a word list and reverse DNS."""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_network
from itertools import chain, islice
from typing import Annotated, Final, cast

from pydantic import AfterValidator, Field

from runlane.core.hosts import MalformedHost, is_under, normalize_name
from runlane.scanning.probes.dns_targets import Authority, find_delegation
from runlane.scanning.probes.egress import NO_ROUTE_ERRNOS, Egress
from runlane.scanning.probes.job import BadInput, EgressDenied, Emit, ProbeJob, ProbeResult
from runlane.scanning.probes.resolver import (
    MAX_TRANSFER_RECORDS,
    SAMPLE_RECORDS,
    DnsLookupError,
    DnsTimeout,
    Resolver,
    ZoneTransfer,
    is_below_any,
    transfer_zone,
)
from runlane.scanning.probes.wildcards import Records, Wildcard, detect_wildcard, flatten
from runlane.scanning.tools import LAB_HOST, Category, Expectation, FanOut, Probe, Tool
from runlane.scanning.tools.adapters.options import integer, schema_errors, strict
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.records import MAX_DNS_VALUES, MAX_KNOWN_NAMES, MAX_REVERSE_LOOKUPS, RECORD_TYPES

_WORD_LIST: Final = """
access account accounts ad adfs admin alertmanager alerts alpha analytics android api api1 api2 app apps
archive artifactory assets atlas auth autoconfig autodiscover backend backoffice backup backups bastion beta
bi billing blog board booking broker bugs build cache cacti calendar cam camera career careers cart catalog
cdn chat ci citrix client clients cloud cms code community confluence connect console consul corp couchdb
cpanel crm customer dashboard data dav db db1 db2 dc dc1 dealers demo desktop dev developer developers
devops directory dms dns dns1 dns2 docker docs download downloads drive edge edi elastic elasticsearch email
erp es esxi events exchange extranet feedback files fileserver finance firewall forum fs ftp fw gateway git
gitea gitlab grafana graphql gw haproxy harbor health help helpdesk home hr hub icinga id idp images imap
imap1 img influx influxdb info internal intranet inventory invoices ios iot ipmi jenkins jira jobs jump
jupyter k8s kb keycloak kibana kiosk kubernetes lab labs lb ldap learn legacy library lists live lms logging
login logs m mail mail1 mail2 mailer mailman manage marketing media meet memcached metrics minio mobile
mongo monitor monitoring mq mqtt munin mx mx1 mx2 mx3 my mysql nagios nas netbox new news newsletter
nextcloud nexus nfs notify ns ns1 ns2 ns3 ns4 ntp oauth office old openvpn ops orders origin owa panel
partner partners pay payments payroll pbx pg phpmyadmin pma pop pop3 portal postgres preprod preview print
printer private prod production project projects prometheus promo proxy qa queue rabbitmq rdp rds redis
redmine registry relay remote repo reporting reports resolver rest router rsync s3 sandbox scan search
secure security sentry server service services sftp share shop signin sip sites smtp smtp1 smtp2 snmp solr
sonar splunk sql squid ssh sso staff stage staging static stats status stg storage store stream suppliers
support survey svn switch sync syslog team telemetry test test1 test2 testing tftp ticket tickets time
tomcat tools track tracking traefik training transfer uat upload uploads v1 v2 vault vcenter vdi vendor
video vnc voip vpn vpn1 warehouse web web1 web2 webdav webdisk webmail wiki wms wordpress wp ws www www1
www2 www3 xmpp zabbix
"""

DEFAULT_WORDS: Final = tuple(_WORD_LIST.split())

DEFAULT_CONCURRENCY: Final = 20
MAX_WORDS: Final = 10_000
MAX_NAMES: Final = 25_000
"""The most names to look up for one zone. A zone with more gives an incomplete result."""

WILDCARD_REPRESENTATIVES: Final = ("www", "wildcard")
"""The first of these labels that a wildcard answers is reported, so that the wildcard's host is scanned."""

_MAX_HIT_RATE: Final = 0.5
"""If a larger share of the default words resolves, the zone is assumed to have an undetected wildcard."""

_ADDRESS_KINDS: Final = frozenset({"ip", "cidr"})
_MAX_SERVERS: Final = 64
_DNS_PORT: Final = 53
_MAX_NAME_LENGTH: Final = 253
_QUERY_SHARE_OF_TIMEOUT: Final = 0.8
_ADDRESSES_TIMEOUT_S: Final = 20
_TRANSFERRED: Final = {"method": "zone_transfer"}
_NAME_RECORD_TYPES: Final = ("CNAME", "MX", "NS")


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Find the subdomains of one domain, and check whether the previously known ones still resolve.

    IP and CIDR targets give the current addresses of the known names, which may have moved there.

    Raises:
        DnsLookupError: The lookup of the domain itself failed.
    """
    if job.target.kind in _ADDRESS_KINDS:
        await _report_addresses(job, emit)
        return ProbeResult()
    zone, words = _parse_zone(job), _parse_wordlist(job)
    scan = _ZoneScan(zone, job, emit)
    coverage: dict[str, object] = {}
    if job.target.is_exact:
        await scan.resolve_apex()
    else:
        coverage = {"zone": zone, "method": await scan.run(words)}
    result = ProbeResult(complete=scan.is_complete, reachable=True, coverage=coverage)
    if scan.is_complete and not scan.has_names:
        result.reason = JobReason.UNRESOLVED
        result.error = f"{zone} did not resolve. Check the spelling and the DNS server."
    return result


async def _report_addresses(job: ProbeJob, emit: Emit) -> None:
    """Resolve the known names. A failure costs no coverage, only the link to a name's earlier findings."""
    resolver = Resolver(job.options.resolver)

    async def report(name: str) -> None:
        found = (await resolver.addresses(name))[:MAX_DNS_VALUES]
        records = {"A": [a for a in found if ":" not in a], "AAAA": [a for a in found if ":" in a]}
        if found:
            await emit({"name": name, "records": records, "method": "known"})

    await _try_each(report, job.target.known_names, job.options.timeout_s * _QUERY_SHARE_OF_TIMEOUT)


async def _try_each(look_up: Callable[[str], Awaitable[None]], names: Sequence[str], left_s: float) -> bool:
    """Look up names whose failure is no omission. Return whether the time was enough to try all."""
    pending = iter(names)

    async def work() -> None:
        for name in pending:
            with suppress(DnsLookupError):
                await look_up(name)

    with suppress(TimeoutError):
        async with asyncio.timeout(min(_ADDRESSES_TIMEOUT_S, left_s)):
            await asyncio.gather(*(work() for _ in names[:DEFAULT_CONCURRENCY]))
    return next(pending, None) is None


async def request_transfers(egress: Egress, resolver: Resolver, zone: str) -> dict[str, ZoneTransfer]:
    """Request a DNS zone transfer from the configured DNS server and from each of the zone's name servers.

    Returns the start of each server's answer. Servers that the job may not contact are omitted, and those
    beyond the limit count as silent.

    Raises:
        DnsLookupError: The NS lookup failed.
    """
    transfers: dict[str, ZoneTransfer] = {}
    servers = [] if resolver.server is None else [resolver.server]

    async def resolve(host: str) -> None:
        try:
            servers.extend([(address, _DNS_PORT) for address in await egress.resolve(host)])
        except DnsLookupError:
            transfers[host] = ZoneTransfer(zone)
        except EgressDenied:
            pass

    async def request(address: str, port: int) -> None:
        try:
            copy = await transfer_zone(await egress.connect(address, port), zone, SAMPLE_RECORDS)
        except EgressDenied:
            return
        except OSError as error:
            if error.errno in NO_ROUTE_ERRNOS and ":" in address:
                return  # The worker has no IPv6 connectivity.
            copy = ZoneTransfer(zone, is_refused=isinstance(error, ConnectionError))
        copy.server = address, port
        transfers[f"{address} port {port}"] = copy

    hosts = await resolver.records(zone, "NS") or ()
    await asyncio.gather(*(resolve(host.removesuffix(".")) for host in hosts[:_MAX_SERVERS]))
    await asyncio.gather(*(request(*server) for server in list(dict.fromkeys(servers))[:_MAX_SERVERS]))
    if max(len(hosts), len(set(servers))) > _MAX_SERVERS:
        transfers[f"the servers after the first {_MAX_SERVERS}, which were not asked"] = ZoneTransfer(zone)
    return dict(sorted(transfers.items()))


class _ZoneScan:
    """The search for subdomains of one domain. Each name is reported at most once."""

    def __init__(self, zone: str, job: ProbeJob, emit: Emit) -> None:
        self.is_complete = True
        self._omissions = job.omissions
        self.has_names = False
        self._zone, self._ranges = zone, job.target.ranges
        self._known = {name for name in job.target.known_names if is_under(name, zone)}
        self._resolver = Resolver(job.options.resolver)
        self._egress = Egress(job.options)
        self._authority = Authority(self._egress, self._resolver)
        self._slots = asyncio.Semaphore(job.options.integer("concurrency", DEFAULT_CONCURRENCY, 1, 100))
        self._deadline = time.monotonic() + job.options.timeout_s * _QUERY_SHARE_OF_TIMEOUT
        self._emit = emit
        self._answers: dict[str, Records | None] = {}
        self._reported: set[str] = set()
        self._deleted: set[str] = set()
        """The known names that the zone's own server lacks."""
        self._origins: dict[str, dict[str, str]] = {}
        """The record fields `method` and `via` of the names that the scan can find by itself."""
        self._wildcards: dict[str, Wildcard] = {}

    async def run(self, words: Sequence[str]) -> list[str]:
        """Report the domain's subdomains, and return the discovery methods that were used."""
        self._answers[self._zone] = await self._lookup(self._zone, RECORD_TYPES)
        copy = await self._copy_zone()
        if copy is not None:
            await self._report_copy(copy)
            if copy.is_complete:
                return ["axfr"]
        if len(self._known) >= MAX_KNOWN_NAMES:
            self._omissions.add(
                f"A scan resolves at most {MAX_KNOWN_NAMES} known names again. Scan again for the others."
            )
        for word in (*words, *WILDCARD_REPRESENTATIVES):
            self._origins.setdefault(f"{word}.{self._zone}", {"method": "guess"})
        # A known name that now matches the wildcard may still exist, so it is kept with its new records.
        await self._scan_names([self._zone, *self._known])
        await self._scan_names(await self._guess_names(words))
        await self._scan_names(await self._find_reverse_names())
        return ["wordlist"] if copy is None else ["axfr", "wordlist"]

    async def resolve_apex(self) -> None:
        """Report only the domain itself."""
        await self._report(self._zone, await self._lookup(self._zone, RECORD_TYPES))

    def _omit(self, note: str, *subjects: object) -> None:
        """Record an omission after which the absence of a name proves nothing."""
        self.is_complete = False
        self._omissions.add(note, *subjects)

    async def _copy_zone(self) -> ZoneTransfer | None:
        """Read the zone from one server after another, until a copy is complete. Return the best copy."""
        try:
            transfers = await request_transfers(self._egress, self._resolver, self._zone)
        except DnsLookupError as error:
            self._omit(str(error))
            return None
        samples = [copy for copy in transfers.values() if copy.has_records]
        if not samples:
            return None
        best = max(samples, key=_rank_copy)
        deadline = (time.monotonic() + self._deadline) / 2  # The other half is for reporting and guessing.
        for sample in samples:
            if not best.is_complete and sample.server and (left_s := deadline - time.monotonic()) > 0:
                with suppress(OSError):
                    sock = await self._egress.connect(*sample.server)
                    copy = await transfer_zone(sock, self._zone, MAX_TRANSFER_RECORDS, left_s)
                    best = max(best, copy, key=_rank_copy)
        if not best.is_complete:
            self._omit(
                f"The zone transfer broke off or reached a limit after {len(best.names)} names. "
                "Scan again, or add the other names as targets."
            )
        if best.has_unreadable_records:
            self._omit("The zone transfer has records that could not be read. Check the zone file.")
        if best.unusable_names:
            note = "Wildcards and invalid host names are not scanned. Add a valid name as a target."
            self._omissions.add(note, *sorted(best.unusable_names))
        return best

    async def _report_copy(self, copy: ZoneTransfer) -> None:
        """Report the host names that a DNS zone transfer returned.

        The transfer has no reliable records for subdomains that are delegated to other DNS servers, so those
        subdomains are looked up with ordinary queries. So are the names from earlier scans that are missing
        from a complete transfer.
        """
        self._origins = dict.fromkeys(copy.names, _TRANSFERRED)
        delegations = copy.delegations()
        delegated = {name for name in (*copy.names, *self._known) if is_below_any(name, delegations)}
        for name, records in copy.names.items():
            if name not in delegated:
                await self._report(name, {kind: tuple(values) for kind, values in records.items()})
        await self._scan_names(delegated)
        if copy.is_complete:
            self._deleted |= self._known - self._reported
            for name, answer in (await self._resolve(self._known - self._reported)).items():
                await self._report(name, {} if answer and await self._is_wildcard(name, answer) else answer)

    async def _guess_names(self, words: Sequence[str]) -> list[str]:
        """Try each word as a subdomain (`mail` gives `mail.example.com`), and return the names that exist.

        With a wildcard record such as `*.example.com`, every guess resolves. Guesses that only match the
        wildcard are therefore left out. One sample name is returned in their place, so that the host behind
        the wildcard is still scanned.
        """
        await self._get_wildcard(self._zone)  # Sample first, because the guesses may use up the time.
        answers = await self._resolve(f"{word}.{self._zone}" for word in words)
        hits = {
            name: flatten(records)
            for name, records in answers.items()
            if records and not await self._is_wildcard(name, records)
        }
        if words == DEFAULT_WORDS and len(hits) > len(words) * _MAX_HIT_RATE:
            self._omit(f"{len(hits)} of {len(words)} guessed names resolve, which indicates a wildcard.")
            counts = Counter(hits.values())
            unique = [name for name, values in hits.items() if counts[values] == 1]
            return [f"www.{self._zone}", *(unique if len(unique) < len(hits) * _MAX_HIT_RATE else ())]
        candidates = await self._resolve(f"{label}.{self._zone}" for label in WILDCARD_REPRESENTATIVES)
        for name, records in candidates.items():
            if records.keys() & {"A", "AAAA", "CNAME"} and await self._is_wildcard(name, records):
                return [*hits, name]
        return list(hits)

    async def _find_reverse_names(self) -> list[str]:
        """Return the names in the PTR records of the reported addresses and of the run's ranges."""
        found = (self._answers.get(name) or {} for name in sorted(self._reported))
        own = (each for records in found for kind in ("A", "AAAA") for each in records.get(kind, ()))
        addresses = chain.from_iterable(map(ip_network, dict.fromkeys((*own, *self._ranges))))
        pointers = [each.reverse_pointer for each in islice(addresses, MAX_REVERSE_LOOKUPS)]
        names: list[str] = []

        async def look_up(pointer: str) -> None:
            for value in await self._resolver.follow(pointer, "PTR"):
                if (name := _target_name(value)) and is_under(name, self._zone):
                    self._origins.setdefault(name, {"method": "dns_record", "via": pointer})
                    names.append(name)

        if not await _try_each(look_up, pointers, self._deadline - time.monotonic()) or next(addresses, None):
            self._omissions.add("Some addresses got no reverse lookup. Scan the domain with smaller ranges.")
        return names

    async def _is_wildcard(self, name: str, records: Records) -> bool:
        return (await self._get_wildcard(name.partition(".")[2])).matches(records)

    async def _get_wildcard(self, parent: str) -> Wildcard:
        if parent not in self._wildcards:
            self._wildcards[parent] = await detect_wildcard(parent, self._query)
            if self._wildcards[parent].is_unbounded:
                self._omit(f"The answers for *.{parent} vary too much to distinguish real names.")
        return self._wildcards[parent]

    async def _scan_names(self, names: Iterable[str]) -> None:
        """Resolve and report these DNS names.

        If a record, such as a CNAME, points to another name in the zone, that name is resolved and reported
        too.
        """
        while answers := await self._resolve(sorted(set(names) - self._reported)):
            names = referrers = {
                target: name
                for name, records in answers.items()
                for kind in _NAME_RECORD_TYPES
                for value in records.get(kind, ())
                if (target := _target_name(value)) is not None and is_under(target, self._zone)
            }
            for target, name in referrers.items():
                if target != name:
                    self._origins.setdefault(target, {"method": "dns_record", "via": name})
            for name, records in answers.items():
                await self._report(name, records)

    async def _resolve(self, names: Iterable[str]) -> dict[str, Records]:
        """Return the records of each name whose lookup succeeds. Each name is queried only once."""
        unique = dict.fromkeys(names)
        pending = [name for name in unique if name not in self._answers]
        if len(self._answers) + len(pending) > MAX_NAMES:
            self._omit(f"Only the first {MAX_NAMES} names were queried. Add subdomains as targets.")
            pending = pending[: MAX_NAMES - len(self._answers)]
        self._answers |= zip(pending, await asyncio.gather(*map(self._query, pending)), strict=True)
        return {name: records for name in unique if (records := self._answers.get(name)) is not None}

    async def _query(self, name: str, kinds: Sequence[str] = RECORD_TYPES) -> Records | None:
        """Return a name's DNS records, or None if the lookup fails or the job is about to time out."""
        if len(name) > _MAX_NAME_LENGTH:
            return {}
        async with self._slots:
            if time.monotonic() > self._deadline:
                self._omit("The DNS server was too slow to look up all names before the job's timeout.")
                return None
            with self._omissions.isolate(name):
                try:
                    return await self._lookup(name, kinds)
                except DnsLookupError as error:
                    self._omit(str(error))
                    # A zone whose name servers have gone exists only in its parent, and may be claimable.
                    with suppress(DnsLookupError):
                        delegation = await find_delegation(self._egress, self._resolver, name)
                        if delegation.servers:
                            return {"NS": tuple(f"{host}." for host in delegation.servers)}
            self.is_complete = False
            return None

    async def _lookup(self, name: str, kinds: Sequence[str]) -> Records:
        """Look up a name's DNS records. The result is empty if the name does not exist or has no records."""
        records: dict[str, tuple[str, ...]] = {}
        for kind in kinds:
            try:
                values = await self._resolver.records(name, kind)
            except DnsLookupError as error:
                if records:
                    self._omit(str(error))
                    break
                # A failure may concern only the target of an alias.
                if not isinstance(error, DnsTimeout) and (
                    alias := await self._resolver.records(name, "CNAME")
                ):
                    return {"CNAME": alias}
                raise
            if values:
                records[kind] = values
            if values is None or "CNAME" in records:
                break  # A CNAME cannot coexist with other records.
        if not records and name in self._known and name not in self._deleted:
            if (is_deleted := await self._authority.confirms(name, kinds)) is False:
                raise DnsLookupError(f"The DNS server hides {name}, which its zone still has. Use another.")
            self._deleted.update([name] if is_deleted else ())
        return records

    async def _report(self, name: str, records: Records) -> None:
        self._reported.add(name)
        if records:
            self.has_names = True
            stored = {kind: sorted(records[kind]) for kind in RECORD_TYPES if records.get(kind)}
            if any(len(values) > MAX_DNS_VALUES for values in stored.values()):
                note = f"Only {MAX_DNS_VALUES} records per type are stored. Add other addresses as targets."
                self._omissions.add(note, name)
            await self._emit(
                {"name": name, "records": stored, **self._origins.get(name, {"method": "known"})}
            )
        elif name in self._known:
            await self._emit({"name": name, "absent": True, "authoritative": name in self._deleted})


def _rank_copy(copy: ZoneTransfer) -> tuple[bool, int]:
    return copy.is_complete, len(copy.names)


def _target_name(value: str) -> str | None:
    """Return the host name that a CNAME, MX or NS record points to, or None if it has no valid one."""
    with suppress(MalformedHost):
        return normalize_name(value.rsplit(maxsplit=1)[-1], underscores=True)
    return None


def _parse_zone(job: ProbeJob) -> str:
    try:
        return normalize_name(job.target.host, underscores=True)
    except MalformedHost as error:
        raise BadInput(f"Subdomain discovery needs a domain in the job's target.host. {error}") from error


def _parse_wordlist(job: ProbeJob) -> Sequence[str]:
    words = job.options.values.get("wordlist")
    if errors := schema_errors({"wordlist": _WORDS}, {"wordlist": words}):
        raise BadInput(f"Invalid option 'wordlist': {errors['wordlist']}")
    return DEFAULT_WORDS if words is None else cast("list[str]", _WORDS.validate_python(words))


def _check_word(word: str) -> str:
    try:
        return normalize_name(word, underscores=True)
    except MalformedHost as error:
        raise ValueError(f"Word {word[:64]!r} in the wordlist is not a valid DNS name. {error}") from error


_WORDS = strict(Annotated[list[Annotated[str, AfterValidator(_check_word)]], Field(max_length=MAX_WORDS)])

TOOL: Final = Tool(
    "dnsprobe",
    Category.SUBDOMAINS,
    FanOut.TARGETS,
    Probe(run_job, {"wordlist": _WORDS, "concurrency": integer(1, 100)}),
    lab=Expectation("a subdomain", {"name": LAB_HOST}, target={"host": "lab.test", "kind": "domain"}),
    timeout_s=600,
    parallelism=5,
    resolves_one_name=True,
    web_context=("ranges",),
)
