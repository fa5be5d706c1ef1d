"""Helpers without I/O for merging: counters, deduplication and coverage.

A job's "coverage" is its report of what it examined, such as a port range. Coverage decides whether a known
entry, such as an open port, has disappeared when a scan does not report it. The entry counts as absent only
if the result is complete, the target responded and the coverage includes the entry. The rule is strict
because closing an entry by mistake would hide a real exposure.
"""

import asyncio
import re
from abc import abstractmethod
from collections import Counter, defaultdict
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from itertools import chain
from typing import Final
from uuid import UUID

from runlane.bridge.events import Envelope
from runlane.core.addresses import parse_address
from runlane.core.errors import Defect
from runlane.core.hosts import (
    MAX_NAME_LENGTH,
    MalformedHost,
    is_service_name,
    is_under,
    normalize_host,
    normalize_name,
)
from runlane.inventory.merging.mentions import Doubt, Lead, OriginKind, find_leads
from runlane.scanning.tools import Record
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.portlists import PROTOCOLS, MalformedPorts, Ranges, parse_ranges
from runlane.scanning.tools.records import Fields, MalformedRecord, digest
from runlane.scanning.tools.urls import MalformedUrl, parse_url

CHUNK_SIZE: Final = 1_000
"""Records per statement. Bounds memory and heartbeat delay; 10,000 caused heartbeat timeouts under load."""

MISSES_TO_CLOSE: Final = 2
"""Consecutive scans that must miss an entry before it is closed. A single miss may be transient."""

MAX_CHECKS: Final = 10_000

MAX_MENTIONS: Final = 1_000
"""Names that one job may add from certificates and links, which the scanned host controls."""

_MAX_LEADS: Final = 2 * MAX_MENTIONS
"""Room for the largest certificate and the redirects beside it."""

INCONCLUSIVE_STATUSES: Final = frozenset({429, 502, 503, 504})
"""HTTP statuses of rate limits and outages. The page behind them is unknown."""

type PublishEvents = Callable[[Sequence[Envelope]], Awaitable[None]]
"""Writes events in the merge's transaction."""


@dataclass(frozen=True, slots=True)
class MergeJob:
    """The parsed result of one scan job attempt, ready to be merged into the inventory."""

    job_id: UUID
    attempt: int
    workspace_id: UUID
    run_id: UUID
    target_id: UUID | None
    """None if the target has been deleted, in which case nothing is merged.

    The same applies to `asset_id`.
    """
    asset_id: UUID | None
    service_id: UUID | None
    tool_id: str
    observed_at: datetime
    """The time of the claim, by the database's clock."""
    complete: bool
    """Whether the tool scanned all of `coverage`."""
    reachable: bool
    """Whether the target responded.

    If not, nothing is closed, since the worker may have lost connectivity.
    """
    coverage: Mapping[str, object]
    """The scope that the tool claims to have scanned; see the `*_coverage` functions."""
    records: Collection[Record]
    reason: JobReason | None = None
    error: str | None = None
    """The tool's message about `reason`."""
    rejections: Mapping[str, int] = field(default_factory=dict)
    """The number of malformed records by reason.

    A large result is counted while it is parsed, so read this and `len(records)` after iterating `records`.
    """

    @property
    def is_exhaustive(self) -> bool:
        """Whether `records` lists everything that the job could find within its scope, such as a port range.

        This is false if the scan did not finish, or if any of its records was dropped as invalid.
        """
        return self.complete and not self.rejections


@dataclass(frozen=True, slots=True)
class MergeSummary:
    """Counts of the scan records that one job reported: new, updated, out of scope and duplicate.

    `records` is the sum of these four counts.
    """

    records: int
    new: int
    """Records that created an entry. If several jobs in a merge report it, it counts for the earliest."""
    updated: int
    """Records that matched an existing entry, even a newer one."""
    outside: int = 0
    """Records skipped because they are not about the job's target or asset."""
    duplicate: int = 0
    """Records that repeat an earlier record of the same job."""
    has_omitted_names: bool = False
    """Whether the job's certificates and links mention more than `MAX_MENTIONS` names."""
    has_omitted_domains: bool = False
    """Whether the job's host names more related domains than may wait for a decision."""
    invalid_names: tuple[str, ...] = ()
    """The subdomains in the job's certificates and links that cannot be scanned, in order."""
    outside_hosts: Mapping[str, int] = field(default_factory=dict)
    """The findings, sites and ports among `outside`, counted by their host."""


@dataclass(frozen=True, slots=True)
class Observation[RecordT]:
    """The newest scan record about one inventory entry, such as a port.

    Several jobs may have reported the entry. `oldest` is the job that saw it first, and `newest` is the job
    that saw it last.
    """

    record: RecordT
    newest: MergeJob
    oldest: MergeJob


@dataclass(frozen=True, slots=True)
class Mentions:
    """The names in the certificates, redirects and links that one job saw."""

    names: dict[str, set[OriginKind]] = field(default_factory=lambda: defaultdict(set))
    """The subdomains of the job's target."""
    leads: set[Lead] = field(default_factory=set)


@dataclass(slots=True)
class MergeTracker:
    """The record counts and unpublished events that accumulate while scan results are being merged."""

    jobs: Sequence[MergeJob]
    publish: PublishEvents
    mention_kind: OriginKind = OriginKind.TOOL
    """Where the jobs' tools find other names, unless `mention` is told otherwise."""
    events: list[Envelope] = field(default_factory=list)
    mentions: dict[tuple[UUID, UUID | None], tuple[MergeJob, Mentions]] = field(default_factory=dict)
    """By job ID and target ID."""
    with_omitted_domains: set[UUID] = field(default_factory=set)
    """The IDs of the jobs that found more related domains than were stored."""
    # Hashes take a fraction of the keys' memory. A collision would only miscount a duplicate.
    _keys: set[int] = field(default_factory=set)
    _duplicate: Counter[UUID] = field(default_factory=Counter)
    _new: Counter[UUID] = field(default_factory=Counter)
    _outside: Counter[UUID] = field(default_factory=Counter)
    _outside_hosts: dict[UUID, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    _with_omitted_names: set[UUID] = field(default_factory=set)
    _invalid_names: dict[UUID, set[str]] = field(default_factory=lambda: defaultdict(set))
    _deferred: list[asyncio.Task[None]] = field(default_factory=list)

    def count_accepted(self, job: MergeJob, key: Hashable) -> None:
        """Note that `job` reported the record identified by `key`. If it did so before, count a duplicate."""
        hashed = hash((job.job_id, key))
        if hashed in self._keys:
            self._duplicate[job.job_id] += 1
        self._keys.add(hashed)

    def mention(
        self,
        job: MergeJob,
        domain: str | None,
        names: Iterable[str],
        kind: OriginKind | None = None,
        doubt: Doubt | None = None,
    ) -> None:
        """Collect the unvalidated names of one certificate, redirect or page.

        Subdomains of `domain` become assets, except for wildcards. The other names of a certificate or
        redirect are leads to related domains.
        """
        kind, names = kind or self.mention_kind, tuple(names)
        _, known = self.mentions.setdefault((job.job_id, job.target_id), (job, Mentions()))
        for text in names:
            try:
                name = normalize_name(text)
            except MalformedHost:
                if domain and _may_be_host(text, domain):
                    self._invalid_names[job.job_id].add(text)
                continue
            if domain is None or not is_under(name, domain):
                continue
            if name not in known.names and len(known.names) >= MAX_MENTIONS:
                self._with_omitted_names.add(job.job_id)
                break
            known.names[name].add(kind)
        if (
            kind in (OriginKind.CERTIFICATE, OriginKind.REDIRECT)
            and job.job_id not in self.with_omitted_domains
        ):
            for lead in find_leads(kind, names, domain, doubt):
                if lead not in known.leads and len(known.leads) >= _MAX_LEADS:
                    self.with_omitted_domains.add(job.job_id)
                    break
                known.leads.add(lead)

    def count_new(self, job: MergeJob) -> None:
        self._new[job.job_id] += 1

    def count_outside(self, job: MergeJob, count: int = 1, *, host: str | None = None) -> None:
        """Count records that were skipped because they are not about the job's target or asset.

        Pass their `host` if their loss may hide a finding.
        """
        self._outside[job.job_id] += count
        if host:
            self._outside_hosts[job.job_id][host] += count

    async def add_events(self, events: Sequence[Envelope]) -> None:
        self.events += events

    def defer(self, build_events: Callable[[], None]) -> None:
        """Schedule `build_events` as an asyncio task, so that it overlaps with the caller's next query.

        If `build_events` raises an exception, `flush` re-raises it.
        """

        async def call() -> None:
            build_events()

        self._deferred.append(asyncio.create_task(call()))

    async def flush(self) -> None:
        """Publish the buffered events, so that they do not accumulate in memory during a large merge."""
        await asyncio.gather(*self._deferred)
        self._deferred.clear()
        events, self.events = self.events, []
        await self.publish(events)

    def summaries(self) -> dict[UUID, MergeSummary]:
        summaries = {}
        for job in self.jobs:
            records, new, outside = len(job.records), self._new[job.job_id], self._outside[job.job_id]
            duplicate = self._duplicate[job.job_id]
            updated = records - new - outside - duplicate
            summaries[job.job_id] = MergeSummary(
                records,
                new,
                updated,
                outside,
                duplicate,
                has_omitted_names=job.job_id in self._with_omitted_names,
                has_omitted_domains=job.job_id in self.with_omitted_domains,
                invalid_names=tuple(sorted(self._invalid_names[job.job_id])),
                outside_hosts=dict(self._outside_hosts[job.job_id]),
            )
        return summaries


def _may_be_host(text: str, domain: str) -> bool:
    """Return whether an invalid name may be a host of a domain, unlike a wildcard, `_dmarc` or prose."""
    is_name = re.fullmatch(r"[\w-]+(?:\.[\w-]+)+", text) is not None
    return is_name and is_under(text.lower(), domain) and not is_service_name(text)


def deduplicate[KeyT: Hashable, RecordT](
    seen: Iterable[tuple[KeyT, MergeJob, RecordT]], rank: Callable[[RecordT], tuple[object, ...]]
) -> dict[KeyT, Observation[RecordT]]:
    """Keep only the newest scan record for each key, because an upsert may affect each row only once.

    If two records have the same time, the one with the higher `rank(record)` is kept, so the result does not
    depend on input order.
    """
    unique: dict[KeyT, Observation[RecordT]] = {}
    for key, job, record in seen:
        known = unique.get(key)
        if known is None:
            unique[key] = Observation(record, job, job)
            continue
        oldest = min(known.oldest, job, key=lambda candidate: (candidate.observed_at, candidate.job_id))
        best = (known.newest.observed_at, *rank(known.record), known.newest.job_id)
        if (job.observed_at, *rank(record), job.job_id) > best:
            unique[key] = Observation(record, job, oldest)
        else:
            unique[key] = Observation(known.record, known.newest, oldest)
    return unique


class LazyRecords(Collection[Record]):
    """A collection of scan records that are parsed only as they are iterated, to save memory."""

    @abstractmethod
    def batches(self) -> Iterator[Collection[Record]]:
        """Yield the valid scan records in groups, parsing one group at a time. A group may be empty."""

    def __iter__(self) -> Iterator[Record]:
        return chain.from_iterable(self.batches())

    def __contains__(self, record: object) -> bool:
        return any(candidate == record for candidate in self)


def chunks[RecordT](
    jobs: Iterable[MergeJob],
    record_type: type[RecordT],
    size: int = CHUNK_SIZE,
    others: dict[UUID, MergeJob] | None = None,
) -> Iterator[list[tuple[MergeJob, RecordT]]]:
    """Yield `(job, scan record)` pairs for all jobs, in lists of at most `size` pairs.

    Some lists are empty. They let the caller do other work while a large result is being parsed.

    Raises:
        Defect: A record is not a `record_type`. If `others` is given, its job is added there instead.
    """
    chunk: list[tuple[MergeJob, RecordT]] = []
    for job in jobs:
        for batch in job.records.batches() if isinstance(job.records, LazyRecords) else [job.records]:
            for record in batch:
                if not isinstance(record, record_type):
                    if others is not None:
                        others[job.job_id] = job
                        continue
                    raise Defect(
                        f"Expected a {record_type.__name__} record to merge into the inventory, but got a "
                        f"{type(record).__name__}."
                    )
                chunk.append((job, record))
                if len(chunk) >= size:
                    yield chunk
                    chunk = []
            if isinstance(job.records, LazyRecords):
                yield []
    if chunk:
        yield chunk


async def read_ahead[RecordT](source: Iterator[list[RecordT]]) -> AsyncIterator[list[RecordT]]:
    """Yield non-empty chunks of records, parsing the next chunk while PostgreSQL stores the previous one."""

    async def read() -> list[RecordT]:
        for chunk in source:
            if chunk:
                return chunk
            await asyncio.sleep(0)  # Lets heartbeats through.
        return []

    chunk = await read()
    while chunk:
        following = asyncio.create_task(read())
        yield chunk
        chunk = await following


def columns(rows: Sequence[tuple[object, ...]]) -> list[list[object]]:
    """Transpose one or more rows into column arrays for `unnest`."""
    return [list(column) for column in zip(*rows, strict=True)]


def can_prove_absence(job: MergeJob) -> bool:
    """Return whether a job's scan was thorough enough to prove that an unreported host or port is gone."""
    return job.is_exhaustive and job.reachable


@dataclass(frozen=True, slots=True)
class PortCoverage:
    """The IP addresses and ports that a job scanned.

    `inconclusive` lists the ports for which the scan could not tell whether they are open.
    """

    addresses: tuple[str, ...]
    protocol: str
    ports: Ranges
    inconclusive: Ranges = ()
    unscanned: tuple[str, ...] = ()
    """Other current addresses of the host, about which the scan says nothing."""


def port_coverage(coverage: Mapping[str, object]) -> PortCoverage | None:
    """Parse a job's report of which ports it scanned, or return None if the report is invalid.

    An example is `{"address": "192.0.2.7", "ports": "1-1024,8080"}`. The optional keys are `addresses` (a
    list that replaces `address`), `protocol`, `inconclusive` (ports) and `unscanned` (a list of addresses).
    """
    addresses = coverage.get("addresses") or [coverage.get("address")]
    protocol, inconclusive = coverage.get("protocol", "tcp"), coverage.get("inconclusive")
    unscanned = coverage.get("unscanned", [])
    if not isinstance(addresses, list) or not isinstance(unscanned, list):
        return None
    if not all(isinstance(address, str) and parse_address(address) for address in addresses + unscanned):
        return None
    if not isinstance(protocol, str) or protocol not in PROTOCOLS:
        return None
    try:
        ranges = parse_ranges(coverage.get("ports")), parse_ranges(inconclusive) if inconclusive else ()
    except MalformedPorts:
        return None
    return PortCoverage(
        tuple(map(normalize_host, addresses)), protocol, *ranges, tuple(map(normalize_host, unscanned))
    )


def zone_coverage(coverage: Mapping[str, object]) -> str | None:
    """Return the DNS zone that a job listed in full by a zone transfer (AXFR), or None if it listed none."""
    zone, methods = coverage.get("zone"), coverage.get("method")
    if not isinstance(zone, str) or not isinstance(methods, list) or "axfr" not in methods:
        return None
    try:
        return normalize_name(zone, underscores=True)
    except MalformedHost:
        return None


def non_http_port(coverage: Mapping[str, object], hosts: Collection[str]) -> int | None:
    """Return the port number if a job reported that the port it probed does not speak HTTP.

    `coverage` is the job's report, such as `{"host": "a.example.com", "port": 22, "is_http": false}`. Returns
    None for any other kind of report, or if the reported host is not in `hosts`.
    """
    with suppress(MalformedRecord):
        fields = Fields.from_raw(dict(coverage))
        if fields.flag("is_http") is False and fields.host("host") in hosts:
            return fields.integer("port", 1, 65_535)
    return None


def inconclusive_urls(coverage: Mapping[str, object]) -> list[str]:
    """Return the URL prefixes under which a web crawler could not tell whether pages still exist.

    They are read from `coverage["inconclusive"]`. If that value is invalid, the result is `[""]`, a prefix
    that matches every URL.
    """
    values = coverage.get("inconclusive") or []
    with suppress(MalformedUrl):
        if isinstance(values, list):
            return [str(parse_url(str(value))) for value in values]
    return [""]


@dataclass(frozen=True, slots=True)
class CheckCoverage:
    """The vulnerability checks that a job completed, and the host, port and URL path that it checked."""

    host: str
    port: int | None
    path: str
    checks: tuple[str, ...]
    profile: str | None
    """An identifier for the set of checks that ran, for a tool that cannot list them individually."""
    inconclusive_checks: tuple[str, ...] = ()
    """Checks of the profile that gave no answer."""
    tags: tuple[str, ...] = ()
    """If set, only the profile's checks with one of these tags ran."""
    ruled_out: tuple[str, ...] = ()
    """Checks whose service is not there, or refuses the scanner's address."""
    verified: tuple[str, ...] = ()
    """Checks, as `CHECK` or `CHECK URL`, whose negative response itself identified the application."""
    witness: Mapping[str, str] = field(default_factory=dict)
    """Descriptions that identify the application. A key that is a path applies to the findings below it, and
    a `finding_key` to that finding."""
    references: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The names that the records, script tags or routes of an earlier finding now refer to, by `CHECK` or
    `CHECK URL`."""

    def profile_key(self, tool_id: str) -> bytes | None:
        """Return a hash that is equal for two vulnerability scans if they ran the same set of checks.

        The hash covers the tool, port, path and `profile` (the tool's name for the set of checks). It is used
        to decide whether a later scan would have detected an earlier finding. Returns None if `profile` is
        not set.
        """
        return digest(tool_id, self.port or "", self.path, self.profile) if self.profile else None


def check_coverage(coverage: Mapping[str, object]) -> CheckCoverage | None:
    """Parse a job's report of which vulnerability checks it ran, or return None if the report is invalid.

    An example is `{"host": "a.example.com", "port": 443, "checks": ["weak-tls"]}`. The report may have `url`
    instead of `host` and `port`. Instead of listing `checks`, it may name a set of checks in `profile`.
    """
    try:
        fields = Fields.from_raw(dict(coverage))
        witness = Fields.from_raw(coverage.get("witness", {}))
        references = Fields.from_raw(coverage.get("references", {}))
        selection = (
            _read_check_ids(fields, "checks"),
            fields.excerpt("profile", 16_384),
            _read_check_ids(fields, "inconclusive_checks"),
            fields.texts("tags", 100, MAX_CHECKS),
            _read_check_ids(fields, "ruled_out"),
            _read_check_ids(fields, "verified", 4_000),
            {name: witness.text(name, 1_000) for name in witness.values},
            {name: references.texts(name, MAX_NAME_LENGTH, MAX_CHECKS) for name in references.values},
        )
        if coverage.get("url") is None:
            port = fields.integer_or_none("port", 1, 65_535)
            return CheckCoverage(fields.host("host"), port, "/", *selection)
        url = fields.url("url")
    except MalformedRecord:
        return None
    return CheckCoverage(url.host, url.port, url.path, *selection) if read_prefix(str(url)) else None


def _read_check_ids(fields: Fields, name: str, max_length: int = 200) -> tuple[str, ...]:
    """Read entries such as `CHECK` or `CHECK URL`, with the ID in lower case, as findings store it."""
    entries = (each.partition(" ") for each in fields.texts(name, max_length, MAX_CHECKS))
    return tuple(check_id.lower() + space + url for check_id, space, url in entries)


def read_prefix(value: object) -> str | None:
    """Return the URL of a directory that a job covered, or None if `value` is not one."""
    if not isinstance(value, str):
        return None
    try:
        url = parse_url(value)
    except MalformedUrl:
        return None
    # The prefix must end with a slash, or `http://a/x` would also match `http://a/xyz`.
    return str(url) if url.path.endswith("/") and not url.query else None
