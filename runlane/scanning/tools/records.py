"""The formats of scan records, such as an open port or a finding, and a parser for each format.

Scan tool output is untrusted. Every parser raises `MalformedRecord` for an invalid record.
"""

import base64
import hashlib
import re
import struct
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, Final
from urllib.parse import quote

from runlane.core.hosts import MAX_NAME_LENGTH, MalformedHost, normalize_host, normalize_name
from runlane.core.json_values import JsonValue, clean_text, sanitize_json
from runlane.core.severities import RecordSeverity
from runlane.scanning.tools.finding_identity import MAX_CONTENTS, identify_path
from runlane.scanning.tools.intent import Access
from runlane.scanning.tools.outcomes import MAX_REASON_LENGTH
from runlane.scanning.tools.portlists import PROTOCOLS
from runlane.scanning.tools.products import find_build, normalize_service, normalize_software
from runlane.scanning.tools.urls import MAX_URL_LENGTH, MalformedUrl, Url, parse_url

MAX_REVERSE_LOOKUPS: Final = 1_024
MAX_ZONES: Final = 100
"""The domains for whose transfer one DNS server is asked."""
MAX_KNOWN_NAMES: Final = 3_000
"""Names that one subdomain job is asked to resolve again. They must fit into a probe's input line."""
MAX_LINKED_NAMES: Final = 1_000
MAX_CERTIFICATE_NAMES: Final = 1_000
DISCOVERY_METHODS: Final = frozenset({"guess", "zone_transfer", "dns_record", "known"})
"""`known` is a name that the job was given, and only resolved again."""
MAX_DNS_VALUES: Final = 200
"""The values that are stored per name and record type."""
MAX_TAGS: Final = 50
MAX_EVIDENCE_LENGTH: Final = 4_000
MAX_PNG_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of a screenshot. One of 1280×800 pixels rarely needs a quarter of this."""
MAX_PNG_SIDE: Final = 16_384
"""Maximum width and height in pixels, so that a forged header cannot make a viewer allocate gigabytes."""

RECORD_TYPES: Final = ("A", "AAAA", "CNAME", "MX", "NS", "TXT", "SOA")
"""The DNS record types that are stored."""
URL_PLACES: Final = frozenset({"start", "link", "form", "script", "robots", "sitemap"})

_MAX_HEADERS: Final = 100
_MAX_HEADER_NAME: Final = 200
_MAX_HEADER_VALUE: Final = 4_000

_SHA256: Final = re.compile(r"[0-9a-f]{64}")
CHECK_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:-]{0,199}")
_CWE: Final = re.compile(r"CWE-[0-9]{1,6}")
_CVE: Final = re.compile(r"CVE-[0-9]{4}-[0-9]{1,19}")
_URL_PARTS: Final = re.compile(r"([^/]*//)(?:[^/?#]*@)?([^/?#]*)(.*)", re.DOTALL)
_NOT_PRINTABLE: Final = re.compile(r"[^!-~]+")
_PNG_SIGNATURE: Final = b"\x89PNG\r\n\x1a\n"
_PNG_HEADER: Final = struct.Struct(">I4sII")


class Category(StrEnum):
    """The kind of scan records that a tool produces, such as ports or findings.

    Source: job registry specification, "Results".
    """

    SUBDOMAINS = "subdomains"
    PORTS_SCANNER = "ports_scanner"
    HTTP_PROBE = "http_probe"
    URL_DISCOVERY = "url_discovery"
    VULNERABILITIES = "vulnerabilities"
    SCREENSHOT = "screenshot"
    BENCH = "bench"  # no records, nothing to merge


class MalformedRecord(ValueError):
    """An error for one invalid record in a scan tool's output. The other records can still be used."""

    def __init__(self, reason: str) -> None:
        self.reason = clean_text(reason)[:MAX_REASON_LENGTH]
        super().__init__(self.reason)


class SkippedRecord(MalformedRecord):
    """A record that was understood, and holds nothing to store, such as a closed port."""


def describe_rejection(error: Exception) -> str:
    """Return the reason for rejecting a record whose parser raised `error`, which may be of any type."""
    if isinstance(error, MalformedRecord):
        return error.reason
    return f"Reading the record failed with {type(error).__name__}."


def digest(*parts: str | int) -> bytes:
    """Hash the values that identify a scan record to a 32-byte key that is short enough to index.

    The values themselves, such as URLs, could exceed PostgreSQL's limit of 2.7 kB per B-tree entry.
    """
    return hashlib.sha256("\x00".join(map(str, parts)).encode()).digest()


@dataclass(frozen=True, slots=True)
class Fields:
    """Typed access to a sanitized JSON object. Accessors raise `MalformedRecord` for invalid fields.

    Overlong identifiers are rejected (`text`), whereas overlong descriptions are truncated (`excerpt`).
    Optional fields may be missing or null.
    """

    values: Mapping[str, JsonValue]

    @classmethod
    def from_raw(cls, raw: object) -> Fields:
        """Wrap a sanitized copy of the JSON object `raw`. Raises `MalformedRecord` if it is not an object."""
        cleaned = sanitize_json(raw)
        if not isinstance(cleaned, dict):
            raise MalformedRecord("A record must be a JSON object.")
        return cls(cleaned)

    def text(self, name: str, limit: int) -> str:
        value = self.values.get(name)
        if not isinstance(value, str) or not value or len(value) > limit:
            raise MalformedRecord(f"Field {name!r} must be a string of 1 to {limit} characters.")
        return value

    def excerpt(self, name: str, limit: int) -> str | None:
        """Return the string field `name`, cut to `limit` characters, or None if it is missing or empty."""
        value = self.values.get(name)
        if value is None or value == "":
            return None
        if not isinstance(value, str):
            raise MalformedRecord(f"Field {name!r} must be a string.")
        return value[:limit]

    def integer(self, name: str, low: int, high: int) -> int:
        value = self.values.get(name)
        if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
            raise MalformedRecord(f"Field {name!r} must be an integer from {low} to {high}.")
        return value

    def integer_or_none(self, name: str, low: int, high: int) -> int | None:
        return None if self.values.get(name) is None else self.integer(name, low, high)

    def score(self, name: str, high: float) -> float | None:
        """Return a field's value if it is a number from 0 to `high`, and otherwise None."""
        value = self.values.get(name)
        if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= high:
            return None
        return float(value)

    def flag(self, name: str) -> bool | None:
        value = self.values.get(name)
        if value is not None and not isinstance(value, bool):
            raise MalformedRecord(f"Field {name!r} must be true or false.")
        return value

    def one_of(self, name: str, allowed: Collection[str]) -> str:
        value = self.values.get(name)
        if not isinstance(value, str) or value not in allowed:
            raise MalformedRecord(f"Field {name!r} must be one of: {', '.join(sorted(allowed))}.")
        return value

    def texts(self, name: str, limit: int, count: int) -> tuple[str, ...]:
        """Return the first `count` strings of the list field `name`, each truncated to `limit` characters.

        The result is empty if the field is missing.
        """
        if self.values.get(name) is None:
            return ()
        return tuple([item[:limit] for item in self._items(name, count, str, "strings")])

    def objects(self, name: str, count: int) -> list[Fields]:
        """Return the first `count` JSON objects of the list field `name`, or `[]` if it is missing."""
        return [Fields(item) for item in self._items(name, count, dict, "objects")]

    def _items(self, name: str, count: int, item_type: type, label: str) -> list[Any]:
        items = self.values.get(name)
        if items is None:
            return []
        if not isinstance(items, list) or not all(isinstance(item, item_type) for item in items[:count]):
            raise MalformedRecord(f"Field {name!r} must be a list of {label}.")
        return items[:count]

    def child(self, name: str) -> Fields | None:
        """Return the JSON object in the field `name`, or None if the field is missing."""
        value = self.values.get(name)
        if value is None:
            return None
        if not isinstance(value, dict):
            raise MalformedRecord(f"Field {name!r} must be an object.")
        return Fields(value)

    def domain(self, name: str) -> str:
        return self._parse(name, lambda text: normalize_name(text, underscores=True))

    def host(self, name: str) -> str:
        return self._parse(name, normalize_host)

    def url(self, name: str) -> Url:
        return self._parse(name, parse_url)

    def _parse[T](self, name: str, parse: Callable[[str], T]) -> T:
        value = self.values.get(name)
        if not isinstance(value, str):
            raise MalformedRecord(f"Field {name!r} must be a string.")
        try:
            return parse(value)
        except (MalformedHost, MalformedUrl) as error:
            raise MalformedRecord(f"Field {name!r} is invalid. {error}") from error

    def sha256_or_none(self, name: str) -> bytes | None:
        value = self.values.get(name)
        if value is None:
            return None
        if not isinstance(value, str) or not _SHA256.fullmatch(value):
            raise MalformedRecord(f"Field {name!r} must be 64 lower-case hex digits.")
        return bytes.fromhex(value)

    def time_or_none(self, name: str) -> datetime | None:
        """Parse an ISO 8601 field to a UTC time, or return None if it is missing or invalid."""
        value = self.values.get(name)
        if not isinstance(value, str):
            return None
        try:
            time = datetime.fromisoformat(value)
            return time.replace(tzinfo=UTC) if time.tzinfo is None else time.astimezone(UTC)
        except ValueError, OverflowError:
            return None


@dataclass(frozen=True, slots=True)
class SubdomainRecord:
    """A scan record of a host name and its DNS records. Within a scan target, `name` is the unique key."""

    name: str
    records: Mapping[str, tuple[str, ...]]
    """Sorted, unique values in zone file notation, for each of `RECORD_TYPES` that has any."""
    absent: bool = False
    """Whether DNS answered that the name does not exist. A dangling alias exists and has a CNAME."""
    method: str | None = None
    """How the name was found, as one of `DISCOVERY_METHODS`. None if the tool does not say."""
    via: str | None = None
    """For `dns_record`, the name whose record points to this one."""
    authoritative: bool = False
    """For an absent name, whether its zone's own server says so, and not only a resolver."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The host's IPv4 addresses (A records), followed by its IPv6 addresses (AAAA records)."""
        return (*self.records.get("A", ()), *self.records.get("AAAA", ()))


def parse_subdomain_record(raw: object) -> SubdomainRecord:
    """Parse a scan record such as `{"name": "app.example.com", "records": {"A": ["192.0.2.7"]}}`.

    DNS record types that are not in `RECORD_TYPES` are ignored.
    """
    fields = Fields.from_raw(raw)
    name, records = fields.domain("name"), fields.child("records") or Fields({})
    present = {
        kind: tuple(sorted(set(values)))
        for kind in RECORD_TYPES
        if kind in records.values and (values := records.texts(kind, limit=2_000, count=MAX_DNS_VALUES))
    }
    method = fields.one_of("method", DISCOVERY_METHODS) if "method" in fields.values else None
    via = fields.domain("via") if method == "dns_record" else None
    is_absent = bool(fields.flag("absent")) and not present
    return SubdomainRecord(name, present, is_absent, method, via, bool(fields.flag("authoritative")))


@dataclass(frozen=True, slots=True)
class Certificate:
    """A server's unverified TLS certificate, with the connection's TLS version and cipher.

    Details that the scan tool did not report are None or empty.
    """

    version: str | None
    cipher: str | None
    subject_cn: str | None
    issuer_cn: str | None
    san: tuple[str, ...]
    not_before: datetime | None
    not_after: datetime | None
    serial: str | None
    sha256: bytes | None
    self_signed: bool
    expired: bool
    """Whether the certificate had expired at the time of the scan."""

    @property
    def names(self) -> tuple[str, ...]:
        """The host names that the certificate was issued for. They have not been validated."""
        return (*self.san, self.subject_cn) if self.subject_cn else self.san


@dataclass(frozen=True, slots=True)
class PortRecord:
    """An open port that a scan found. On one host, `port` and `protocol` together identify the record."""

    port: int
    protocol: str
    address: str
    """The normalized IP address that was scanned."""
    banner: str | None
    """The text that the service sent on connect."""
    tls: bool | None
    """Whether a TLS handshake succeeded, or None if none was attempted."""
    service: str | None = None
    """The application protocol, such as `ssh`."""
    product: str | None = None
    version: str | None = None
    cpe: tuple[str, ...] = ()
    certificate: Certificate | None = None


def parse_port_record(raw: object) -> PortRecord:
    fields = Fields.from_raw(raw)
    address = fields.host("address")
    if ":" not in address and not address.rpartition(".")[2].isdigit():  # Names never end in a number.
        raise MalformedRecord(f"Field 'address' must be an IP address, not {address!r}.")
    product, version = fields.excerpt("product", 200), fields.excerpt("version", 200)
    cpe = fields.texts("cpe", 300, 20)
    build = find_build(f"{version} {fields.excerpt('version_info', 200)}")
    if product:
        product, version = normalize_software(product, version)
    if build.distribution and not find_build(version or "").distribution:
        cpe = (*cpe[:19], build.cpe)  # Advisories apply differently to a distribution's package.
    if product == "MariaDB":  # nmap gives it the CPE of MySQL 5.5.5, whose advisories do not apply.
        cpe = tuple(name for name in cpe if ":mysql" not in name)
    return PortRecord(
        port=fields.integer("port", 1, 65_535),
        protocol=fields.one_of("protocol", PROTOCOLS),
        address=address,
        banner=fields.excerpt("banner", 1_024),
        tls=fields.flag("tls"),
        service=normalize_service(fields.excerpt("service", 100)),
        product=product,
        version=version,
        cpe=cpe,
        certificate=_parse_certificate(fields.child("certificate")),
    )


@dataclass(frozen=True, slots=True)
class Redirect:
    """One redirect hop: the requested URL and its 3xx status."""

    url: str
    status: int


@dataclass(frozen=True, slots=True)
class Technology:
    """Software that a web service runs, as detected from its HTTP response."""

    name: str
    version: str | None


@dataclass(frozen=True, slots=True)
class HttpRecord:
    """A scan record of a web service's response to `GET /`. It is identified by `key`, the hash of `url`."""

    key: bytes
    url: str
    scheme: str
    host: str
    port: int
    path: str
    status: int
    """The HTTP status of the first response, before any redirect is followed."""
    title: str | None
    server: str | None
    content_type: str | None
    content_length: int | None
    headers: Mapping[str, str]
    """The response headers, with lower-case names. Repeated headers are joined."""
    redirects: tuple[Redirect, ...]
    final_url: str | None
    technologies: tuple[Technology, ...]
    body_sha256: bytes | None
    favicon_sha256: bytes | None
    tls: Certificate | None
    response_ms: int | None
    names: tuple[str, ...] = ()
    """Unvalidated names of other hosts that the page links to."""
    next_url: str | None = None
    """The destination of a redirect that the tool did not follow."""
    access: str | None = None
    """An `Access`, if the tool could judge that."""

    @property
    def is_unfollowed_redirect(self) -> bool:
        """Whether the tool stopped at a redirect, so that `title` is not that of the service's page."""
        return not (self.final_url or self.redirects) and (
            self.status // 100 == 3 or "redirect" in (self.title or "").lower()
        )


def parse_http_record(raw: object) -> HttpRecord:
    """Parse an HTTP record. Scheme, host, port and path are always derived from its URL."""
    fields = Fields.from_raw(raw)
    url = fields.url("url")
    text, server = str(url), fields.excerpt("server", 200)
    return HttpRecord(
        key=digest(text),
        url=text,
        scheme=url.scheme,
        host=url.host,
        port=url.port,
        path=url.path,
        status=fields.integer("status", 100, 999),
        title=fields.excerpt("title", 500),
        server=server,
        content_type=fields.excerpt("content_type", 200),
        content_length=fields.integer_or_none("content_length", 0, 2**63 - 1),
        headers=_parse_headers(fields.child("headers")),
        redirects=tuple(_parse_redirect(item) for item in fields.objects("redirects", 10)),
        final_url=fields.excerpt("final_url", 4_096),
        technologies=tuple(_parse_technology(item, server) for item in fields.objects("technologies", 100)),
        body_sha256=fields.sha256_or_none("body_sha256"),
        favicon_sha256=fields.sha256_or_none("favicon_sha256"),
        tls=_parse_certificate(fields.child("tls")),
        response_ms=fields.integer_or_none("response_ms", 0, 2**31 - 1),
        names=fields.texts("names", 300, MAX_LINKED_NAMES),
        next_url=fields.excerpt("next_url", 4_096),
        access=fields.one_of("access", tuple(Access)) if fields.values.get("access") else None,
    )


def _parse_headers(fields: Fields | None) -> Mapping[str, str]:
    if fields is None:
        return {}
    headers: dict[str, str] = {}
    for name, value in list(fields.values.items())[:_MAX_HEADERS]:
        if not isinstance(value, str):
            raise MalformedRecord("Field 'headers' must be an object of strings.")
        headers[name.lower()[:_MAX_HEADER_NAME]] = value[:_MAX_HEADER_VALUE]
    return headers


def _parse_redirect(fields: Fields) -> Redirect:
    return Redirect(url=fields.text("url", 4_096), status=fields.integer("status", 100, 999))


def parse_libraries(raw: object) -> list[Technology] | None:
    """Parse a job's `{name: version}` of JavaScript libraries. Return None if it is missing or malformed."""
    if not isinstance(raw, Mapping):
        return None
    try:
        return [
            _parse_technology(Fields.from_raw({"name": name, "version": raw[name]}), None) for name in raw
        ]
    except MalformedRecord:
        return None


def _parse_technology(fields: Fields, server: str | None) -> Technology:
    return Technology(*normalize_software(fields.text("name", 100), fields.excerpt("version", 100), server))


def _parse_certificate(fields: Fields | None) -> Certificate | None:
    if fields is None:
        return None
    return Certificate(
        version=fields.excerpt("version", 50),
        cipher=fields.excerpt("cipher", 100),
        subject_cn=fields.excerpt("subject_cn", 300),
        issuer_cn=fields.excerpt("issuer_cn", 300),
        san=fields.texts("san", 300, MAX_CERTIFICATE_NAMES),
        not_before=fields.time_or_none("not_before"),
        not_after=fields.time_or_none("not_after"),
        serial=fields.excerpt("serial", 100),
        sha256=fields.sha256_or_none("sha256"),
        self_signed=fields.flag("self_signed") or False,
        expired=fields.flag("expired") or False,
    )


@dataclass(frozen=True, slots=True)
class UrlRecord:
    """A scan record of a URL that a crawl found. It is identified by `key`, the hash of `url`."""

    key: bytes
    url: str
    host: str
    port: int
    status: int | None
    """The HTTP status, or None if the URL was seen but not requested."""
    content_type: str | None
    depth: int
    """The number of links from the start page."""
    found_in: str
    names: tuple[str, ...] = ()
    """Unvalidated names of other hosts that the page links to."""


def parse_url_record(raw: object) -> UrlRecord:
    fields = Fields.from_raw(raw)
    url = fields.url("url")
    text = str(url)
    return UrlRecord(
        key=digest(text),
        url=text,
        host=url.host,
        port=url.port,
        status=fields.integer_or_none("status", 100, 999),
        content_type=fields.excerpt("content_type", 200),
        depth=fields.integer("depth", 0, 1_000),
        found_in=fields.one_of("found_in", URL_PLACES),
        names=fields.texts("names", 300, MAX_LINKED_NAMES),
    )


SEVERITIES: Final = tuple(severity.value for severity in reversed(RecordSeverity))  # The worst is first.


@dataclass(frozen=True, slots=True)
class FindingRecord:
    """One match of a vulnerability check on a host, on a service or at a URL.

    A host's matches with the same `key` are one finding. The key is a hash of the check, port, URL path and
    `discriminator`, a label that tells apart several findings of one check at one place. The key ignores the
    URL's query string, because scanners put random payloads there, and has only the part of the path that
    `identify_path` returns.
    """

    key: bytes
    check: str
    name: str
    severity: RecordSeverity
    url: str | None
    host: str
    port: int | None
    description: str | None
    evidence: str | None
    """The text that demonstrates the finding, in which the tool is expected to mask secrets.

    It helps to recognize a site under another name, so text that varies belongs in `transcript`.
    """
    remediation: str | None
    references: tuple[str, ...]
    cwe: tuple[str, ...]
    protocol: str | None = None
    discriminator: str | None = None
    """Distinguishes findings of one check at one location, such as the name of a matcher."""
    matched_at: str | None = None
    """The location as the tool sent it. Normalization would remove a path traversal from `url`."""
    transcript: str | None = None
    """The request and an excerpt of the response, which are shown after the evidence."""
    reproduction: str | None = None
    cve: tuple[str, ...] = ()
    cvss_score: float | None = None
    cvss_vector: str | None = None
    epss_score: float | None = None
    cpe: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    etag: str | None = None
    """The ETag of the response at `url`, which tells apart similar files of different sites."""
    contents: tuple[str, ...] = ()
    """Digests of an exposed file's name and secrets. One that is new ends the finding's dismissal."""
    verdict: str | None = None
    """`possible` if the match is only a hint."""
    claimable: tuple[str, ...] = ()
    """The names or addresses through which anyone could take over. The fix is to stop referring to them."""


def parse_finding_record(raw: object) -> FindingRecord:
    """Parse a scan tool's JSON record of a vulnerability.

    The record gives its location either as `url`, or as `host` with an optional `port` and `protocol`.
    The check's ID is stored in lower case. Invalid CVE IDs, CWE IDs and scores are dropped, and the rest
    of the record is kept.
    """
    fields = Fields.from_raw(raw)
    check = fields.text("check", 200)
    if not CHECK_ID.fullmatch(check):
        raise MalformedRecord(
            "Field 'check' must be an ID of letters, digits and the characters . _ : - that starts with a "
            f"letter or digit, not {check!r:.60}."
        )
    check = check.lower()
    sent_url = fields.excerpt("url", MAX_URL_LENGTH)
    url = parse_sent_url(sent_url) if sent_url else None
    host = url.host if url else fields.host("host")
    port = url.port if url else fields.integer_or_none("port", 1, 65_535)
    protocol = "tcp" if url or not fields.values.get("protocol") else fields.one_of("protocol", PROTOCOLS)
    discriminator = fields.excerpt("discriminator", 500)
    tags = fields.texts("tags", 100, MAX_TAGS)
    is_possible = "possible" in (fields.values.get("verdict"), *tags)  # Stored results can have it as a tag.
    return FindingRecord(
        key=digest(
            check, port or "", identify_path(url.path, tags) if url else protocol, discriminator or ""
        ),
        check=check,
        name=fields.text("name", 500),
        severity=_parse_severity(fields),
        url=str(url) if url else None,
        host=host,
        port=port,
        description=fields.excerpt("description", 4_000),
        evidence=fields.excerpt("evidence", MAX_EVIDENCE_LENGTH),
        remediation=fields.excerpt("remediation", 4_000),
        references=fields.texts("references", 1_000, 20),
        cwe=_parse_identifiers(fields, "cwe", _CWE),
        protocol=protocol if port else None,
        discriminator=discriminator,
        matched_at=fields.excerpt("matched_at", MAX_URL_LENGTH) or sent_url,
        transcript=fields.excerpt("transcript", MAX_EVIDENCE_LENGTH),
        reproduction=fields.excerpt("reproduction", MAX_EVIDENCE_LENGTH),
        cve=_parse_identifiers(fields, "cve", _CVE),
        cvss_score=fields.score("cvss_score", 10),
        cvss_vector=fields.excerpt("cvss_vector", 300),
        epss_score=fields.score("epss_score", 1),
        cpe=fields.texts("cpe", 300, 20),
        tags=tuple(tag for tag in tags if tag != "possible"),
        verdict="possible" if is_possible else None,
        etag=fields.excerpt("etag", 200),
        contents=fields.texts("contents", 100, MAX_CONTENTS),
        claimable=fields.texts("claimable", MAX_NAME_LENGTH, 100),
    )


def _parse_severity(fields: Fields) -> RecordSeverity:
    text = str(fields.values.get("severity")).lower()
    return RecordSeverity(text if text in SEVERITIES else fields.one_of("severity", SEVERITIES))


def parse_check_record(raw: object) -> FindingRecord | UrlRecord:
    """Parse a finding, or a URL that the tool crawled for its checks and marked with `"kind": "url"`."""
    is_url = isinstance(raw, Mapping) and raw.get("kind") == "url"
    return parse_url_record(raw) if is_url else parse_finding_record(raw)


def parse_sent_url(text: str) -> Url:
    """Normalize a URL to which a scanner sent a request.

    Unlike `parse_url`, this removes credentials, percent-encodes whitespace and truncates an overlong URL.
    """
    if match := _URL_PARTS.fullmatch(text):
        scheme, authority, rest = match.groups()
        text = scheme + authority + _NOT_PRINTABLE.sub(lambda found: quote(found[0]), rest)
    try:
        return parse_url(text)
    except MalformedUrl:
        # Percent-encoding at most triples the length.
        return Fields({"url": text[: MAX_URL_LENGTH // 3]}).url("url")


def _parse_identifiers(fields: Fields, name: str, pattern: re.Pattern[str]) -> tuple[str, ...]:
    values = [text.strip().upper() for text in fields.texts(name, 50, 100)]
    return tuple(dict.fromkeys(filter(pattern.fullmatch, values)))


@dataclass(frozen=True, slots=True)
class ScreenshotRecord:
    """A screenshot of a web service. Each job has at most one, and the image goes to object storage."""

    url: str
    host: str
    port: int
    png: bytes
    sha256: bytes
    width: int
    height: int


def parse_screenshot_record(raw: object) -> ScreenshotRecord:
    """Parse a record with a base64 `png` field. Only the image's header is validated."""
    if not isinstance(raw, Mapping):
        raise MalformedRecord("A record must be a JSON object.")
    png = _read_png(raw.get("png"))
    width, height = _read_png_size(png)
    url = Fields.from_raw({name: value for name, value in raw.items() if name != "png"}).url("url")
    return ScreenshotRecord(str(url), url.host, url.port, png, hashlib.sha256(png).digest(), width, height)


def _read_png(value: object) -> bytes:
    if not isinstance(value, str) or not value or len(value) > MAX_PNG_BYTES * 4 // 3 + 4:
        raise MalformedRecord(f"Field 'png' must be a base64-encoded image of at most {MAX_PNG_BYTES} bytes.")
    try:
        return base64.b64decode(value, validate=True)
    except ValueError as error:
        raise MalformedRecord("Field 'png' is not valid base64.") from error


def _read_png_size(png: bytes) -> tuple[int, int]:
    head = png[len(_PNG_SIGNATURE) : len(_PNG_SIGNATURE) + _PNG_HEADER.size]
    if not png.startswith(_PNG_SIGNATURE) or len(head) < _PNG_HEADER.size:
        raise MalformedRecord("Field 'png' is not a PNG image.")
    length, kind, width, height = _PNG_HEADER.unpack(head)
    if (length, kind) != (13, b"IHDR") or not (0 < width <= MAX_PNG_SIDE and 0 < height <= MAX_PNG_SIDE):
        raise MalformedRecord(
            f"Field 'png' must be an image with a valid PNG header, 1 to {MAX_PNG_SIDE} pixels wide and high."
        )
    return width, height
