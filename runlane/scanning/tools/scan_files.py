"""Parsing of output files of nmap, nuclei, httpx, naabu and subfinder, and of CSV files, into records.

A syntax error makes the whole file invalid. A well-formed record that cannot be used is rejected on its own.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import partial
from itertools import islice
from typing import Final
from xml.etree.ElementTree import Element

from runlane.core.addresses import parse_address
from runlane.core.csv_tables import MalformedTable
from runlane.core.errors import Invalid, TooLarge
from runlane.core.hosts import MalformedHost, is_under, normalize_host, normalize_name
from runlane.core.redaction.scrub import scrub_text
from runlane.core.table_dates import AmbiguousDate, DateOrder, find_order, read_date
from runlane.core.text_files import WINDOWS_WESTERN, decode_text
from runlane.scanning.tools import RECORD_PARSERS, manual_findings
from runlane.scanning.tools.adapters import httpx, nmap_xml, nuclei
from runlane.scanning.tools.adapters.adapter import RawRecord
from runlane.scanning.tools.adapters.nmap_findings import ScriptTarget, read_findings, read_other_output
from runlane.scanning.tools.adapters.projectdiscovery import nested, text_list, text_or_none
from runlane.scanning.tools.outcomes import add_rejection
from runlane.scanning.tools.portlists import PROTOCOLS
from runlane.scanning.tools.records import (
    Category,
    Fields,
    MalformedRecord,
    SkippedRecord,
    parse_finding_record,
)
from runlane.scanning.tools.urls import parse_url

MAX_RECORDS: Final = 100_000
MAX_JSON_VALUES: Final = 5_000_000
"""The most JSON values per file, estimated from commas and brackets.

Parsing multiplies their size by up to 30.
"""

_BLANK: Final = re.compile(r"(?>\s++|(?:#|//)[^\n]*+)*+")
_MARKUP: Final = re.compile(r"[{<]|\[\s*[]{]")
_XML_DECLARATION: Final = re.compile(r"<\?xml [^>\n]{0,200}\?>")
_PRETTY_PRINTED: Final = re.compile(r"\{[ \t\r]*\n")
_TCP_TEMPLATES: Final = ("http", "network", "ssl", "tcp")
_RAW_TRAFFIC: Final = frozenset({"request", "response", "body", "template-encoded"})


class ScanFormat(StrEnum):
    """The scan tool that wrote an imported file. The values are the tool IDs of its jobs, except `csv`."""

    NMAP = "nmap"
    NUCLEI = "nuclei"
    HTTPX = "httpx"
    NAABU = "naabu"
    SUBFINDER = "subfinder"
    CSV = "csv"

    @property
    def keeps_names(self) -> bool:
        """Whether a result is about its host name, and says nothing about other sites at that address."""
        return self is ScanFormat.NUCLEI


@dataclass(frozen=True, slots=True)
class ScanEntry:
    """One valid record from an imported scan file, such as an open port, with its normalized host."""

    category: Category
    host: str
    record: RawRecord | None
    """The parsed record, or None if the entry only states that the host is up."""
    observed_at: datetime | None = None
    address: str | None = None
    """The address that was scanned, if the record names it."""


@dataclass(slots=True)
class ScanFile:
    """The parsed records of a scanner's output file.

    `format` is None if the caller named no format and the file had no records to detect it from.
    """

    format: ScanFormat | None
    entries: list[ScanEntry] = field(default_factory=list)
    domains: set[str] = field(default_factory=set)
    """The domains that subfinder was given."""
    unreadable: int = 0
    """The rejected records that may have held a result, unlike a closed port or a closed finding."""
    _read: int = 0
    _omitted: Counter[str] = field(default_factory=Counter)
    _rejected: Counter[str] = field(default_factory=Counter)
    _first_lines: dict[str, int] = field(default_factory=dict)

    @property
    def rejected(self) -> dict[str, int]:
        """The number of unusable records in the file, grouped by error message.

        Each message starts with the line number at which the error first occurred.
        """
        return self._locate(self._rejected)

    @property
    def warnings(self) -> dict[str, int]:
        """The unreadable optional values and the gaps that the scanner reports, grouped like `rejected`."""
        return self._locate(self._omitted)

    def warn(self, line: int, message: str) -> None:
        self._omitted[message] += 1
        self._first_lines.setdefault(message, line)

    def _locate(self, messages: Counter[str]) -> dict[str, int]:
        counts: dict[str, int] = {}
        for reason, count in messages.most_common():
            where = "Line" if count == 1 else "First on line"
            add_rejection(counts, f"{where} {self._first_lines[reason]}: {reason}", count)
        return counts

    @contextmanager
    def reading(self, line: int) -> Iterator[None]:
        """Skip the record at `line` of a scan file if the `with` block that parses it finds it invalid.

        The block's `MalformedRecord` error is suppressed and counted in `rejected`. Raises `TooLarge` once
        the file exceeds `MAX_RECORDS` records.
        """
        self._read += 1
        if self._read > MAX_RECORDS:
            raise TooLarge(f"The file has more than {MAX_RECORDS} records. Split it into smaller files.")
        try:
            yield
        except MalformedRecord as error:
            self.unreadable += not isinstance(error, SkippedRecord)
            self._rejected[error.reason] += 1
            self._first_lines.setdefault(error.reason, line)

    def add(self, entry: ScanEntry) -> None:
        RECORD_PARSERS[entry.category](entry.record)
        self.entries.append(entry)

    def add_manual_finding(
        self, values: Mapping[str, str], line: int = 1, time: datetime | None = None
    ) -> None:
        """Add a finding that a person reported. Raises the errors of `manual_findings.read_finding`."""
        record = manual_findings.read_finding(values, partial(self.warn, line))
        host = parse_finding_record(record).host
        self.entries.append(ScanEntry(Category.VULNERABILITIES, host, record, time))


def read_scan_file(
    content: bytes, scan_format: ScanFormat | None = None, date_order: DateOrder | None = None
) -> ScanFile:
    """Parse nmap XML, CSV, or a sequence of JSON objects and arrays of objects with optional comment lines.

    `date_order` applies to the dates of a CSV file that can be read in both orders.

    Raises:
        Invalid: `import.malformed` with the line number, `import.format` if detection fails, or
            `import.date_order` if a date is ambiguous.
        TooLarge: The file has too many records.
    """
    text = decode_text(content)
    start = _skip_blank(text, 0)
    may_be_table = scan_format is None and not _MARKUP.match(text, start)
    if text.strip() and (
        scan_format is ScanFormat.CSV or (may_be_table and manual_findings.find_finding_header(text))
    ):
        return _read_csv(decode_text(content, legacy=WINDOWS_WESTERN), date_order)
    if start == len(text):
        return ScanFile(scan_format)
    if scan_format is ScanFormat.NMAP or (scan_format is None and text[start] == "<"):
        return _read_nmap("\n" * text.count("\n", 0, start) + text[start:])
    if sum(map(text.count, ",[{")) > MAX_JSON_VALUES:
        raise TooLarge(f"The file has more than {MAX_JSON_VALUES} JSON values. Split it into smaller files.")
    file = ScanFile(scan_format or next(filter(None, (_detect(raw) for _, raw in _objects(text))), None))
    for line, raw in _objects(text):
        if file.format is None:
            detail = f"Line {line} is not in a known format. Specify one of: {', '.join(ScanFormat)}."
            raise Invalid(detail, code="import.format")
        with file.reading(line):
            if scan_format is None and (other := _detect(raw)) not in (None, file.format):
                raise MalformedRecord(
                    f"The record is from {other}, but the file starts with {file.format} output. Import "
                    "each tool's output as a separate file."
                )
            _read_object(file, Fields.from_raw({k: v for k, v in raw.items() if k not in _RAW_TRAFFIC}))
    if file.format is ScanFormat.HTTPX:
        file.entries = list(_separate_pages(file.entries))
    elif file.format is ScanFormat.NUCLEI:
        file.entries = list(_drop_repeated_ports(file.entries))
    return file


def _read_csv(text: str, date_order: DateOrder | None) -> ScanFile:
    file = ScanFile(ScanFormat.CSV)
    try:
        # One row more than the limit makes `reading` refuse the file.
        rows = list(islice(manual_findings.read_rows(text), MAX_RECORDS + 1))
    except MalformedTable as error:
        raise _malformed(error.line, str(error)) from error
    order = date_order or find_order(values["date"] for _, values in rows if values and "date" in values)
    for line, values in rows:
        for location in manual_findings.split_locations((values or {}).get("location", "")):
            with file.reading(line):
                if values is None:
                    raise MalformedRecord(
                        "The row has more cells than the header. Quote text that has a delimiter."
                    )
                time = _read_row_date(file, line, values.get("date"), order)
                file.add_manual_finding(values | {"location": location}, line, time)
    return file


def _read_row_date(file: ScanFile, line: int, text: str | None, order: DateOrder | None) -> datetime | None:
    if text is None:
        return None
    try:
        time = read_date(text, order)
    except AmbiguousDate as error:
        raise Invalid(
            f"Nothing was imported. In the column Date, {text!r:.40} on line {line} may begin with the "
            "day or with the month, and the other rows do not decide that. Give the date order, as in "
            "`--date-order day-first` or `--date-order month-first`, or write the dates as YYYY-MM-DD.",
            code="import.date_order",
        ) from error
    if time is None:
        file.warn(line, manual_findings.describe_omission("date", text, "Use YYYY-MM-DD."))
    elif time > datetime.now(UTC) + timedelta(days=1):
        file.warn(line, manual_findings.describe_omission("date", text, "It lies in the future."))
        return None
    return time


def _malformed(line: int, problem: str) -> Invalid:
    return Invalid(f"Nothing was imported. Fix line {line}: {problem}", code="import.malformed")


def _skip_blank(text: str, position: int) -> int:
    match = _BLANK.match(text, position)
    return match.end() if match else position


def _objects(text: str) -> Iterator[tuple[int, dict[str, object]]]:
    """Yield each JSON object in a scan file, with the number of the line on which it starts."""
    line, counted, position = 1, 0, 0
    expected, is_in_array = "{[", False
    while (position := _skip_blank(text, position)) < len(text):
        line, counted = line + text.count("\n", counted, position), position
        character = text[position]
        if character not in expected:
            hint = "" if is_in_array else " Use JSON output, XML for nmap, or CSV with a Title column."
            raise _malformed(
                line,
                "The file is not valid JSON. "
                f"Expected {' or '.join(map(repr, expected))}, not {character!r}.{hint}",
            )
        if character == "{":
            raw, position = _decode_object(text, position, line)
            yield line, raw
            expected = ",]" if is_in_array else "{["
        else:
            position, is_in_array = position + 1, character != "]"
            expected = {"[": "{]", ",": "{", "]": "{["}[character]
            if character == "[" and text[position : position + 1].isalpha():
                raise _malformed(
                    line,
                    "The file contains log or text output instead of JSON. Import the scan tool's JSON "
                    "output.",
                )
    if is_in_array:
        raise _malformed(line, "The JSON array is not closed. The file may be truncated.")


def _decode_object(text: str, position: int, line: int) -> tuple[dict[str, object], int]:
    try:
        return json.JSONDecoder().raw_decode(text, position)
    except json.JSONDecodeError as error:
        # In JSON Lines, the decoder may only notice a truncated record on the following line.
        line = error.lineno if _PRETTY_PRINTED.match(text, position) else line
        raise _malformed(line, f"The JSON is malformed: {error.msg.removesuffix(' at')}.") from error
    except (ValueError, RecursionError) as error:
        raise _malformed(line, "The JSON is nested too deeply or has an oversized number.") from error


def _detect(raw: Mapping[str, object]) -> ScanFormat | None:
    keys = raw.keys()
    if keys & {"template-id", "templateID", "template_id", "template"}:
        return ScanFormat.NUCLEI
    if "url" in keys and keys & {"status_code", "status-code", "failed"}:
        return ScanFormat.HTTPX
    if "port" in keys and keys & {"ip", "host"} and "url" not in keys:
        return ScanFormat.NAABU
    if "host" in keys and (keys & {"source", "sources"} or keys <= {"host", "input", "ip"}):
        return ScanFormat.SUBFINDER
    return None


def _read_object(file: ScanFile, fields: Fields) -> None:
    time = fields.time_or_none("timestamp")
    time = time if time and time.year > 1970 else None  # Go writes an unset time as the year 1.
    match file.format:
        case ScanFormat.NUCLEI:
            if (record := nuclei.read_finding(fields)) is None:
                raise SkippedRecord(
                    "The nuclei record is not a finding. It contains either scan statistics or the result "
                    "of a check that found nothing."
                )
            file.entries += _place_nuclei_finding(fields, record, time)
        case ScanFormat.HTTPX:
            if (record := httpx.read_response(fields)) is None:
                raise SkippedRecord(
                    "The httpx record describes a request that got no response, so there is nothing to "
                    "import."
                )
            file.add(ScanEntry(Category.HTTP_PROBE, fields.url("url").host, record, time))
        case ScanFormat.NAABU:
            record = _read_naabu_port(fields)
            address = str(record["address"])
            host = _name_or_none(text_or_none(fields, "host")) or address
            file.add(ScanEntry(Category.PORTS_SCANNER, host, record, time, address))
        case _:
            # Addresses are left out: they may be outdated, and later scans would connect to them.
            host = fields.domain("host")
            file.entries.append(ScanEntry(Category.SUBDOMAINS, host, {"name": host}, time))
            if (domain := _name_or_none(text_or_none(fields, "input"))) and is_under(host, domain):
                file.domains.add(domain)


def _place_nuclei_finding(fields: Fields, record: RawRecord, time: datetime | None) -> Iterator[ScanEntry]:
    """Yield a finding and, if nuclei connected to a name, the open port that links it to the address."""
    finding, ip = parse_finding_record(record), text_or_none(fields, "ip") or ""
    address = None
    if parse_address(ip) and not parse_address(finding.host) and fields.values.get("type") in _TCP_TEMPLATES:
        address = normalize_host(ip)
    if address and finding.port:
        port = {"port": finding.port, "protocol": "tcp", "address": address}
        yield ScanEntry(Category.PORTS_SCANNER, finding.host, port, time, address)
    yield ScanEntry(Category.VULNERABILITIES, finding.host, record, time, address)


def _read_naabu_port(fields: Fields) -> RawRecord:
    """Convert a naabu result to a port record, or raise `MalformedRecord`."""
    if port := nested(fields, "port").values:  # Some 2.1 releases write {"Port": 80, "Protocol": 0}.
        protocol = "udp" if port.get("Protocol") == 1 else "tcp"
        fields = Fields(
            {**fields.values, "port": port.get("Port"), "protocol": protocol, "tls": port.get("TLS")}
        )
    return {
        "port": fields.integer("port", 1, 65_535),
        "protocol": fields.one_of("protocol", PROTOCOLS) if "protocol" in fields.values else "tcp",
        "address": fields.host("host" if "host" in fields.values and "ip" not in fields.values else "ip"),
        # naabu also reports false when it did not try TLS.
        "tls": fields.values.get("tls") is True or fields.values.get("tunnel") == "ssl" or None,
        "service": text_or_none(fields, "name"),
        "product": text_or_none(fields, "product"),
        "version": text_or_none(fields, "version"),
        "cpe": text_list(fields, "cpes"),
    }


def _name_or_none(text: str | None) -> str | None:
    with suppress(MalformedHost):
        return normalize_name(text or "", underscores=True)
    return None


def _drop_repeated_ports(entries: Sequence[ScanEntry]) -> Iterator[ScanEntry]:
    ports = {}
    for entry in entries:
        if entry.category is Category.PORTS_SCANNER:
            ports[entry.host, str(entry.record)] = entry
        else:
            yield entry
    yield from ports.values()


def _separate_pages(entries: Sequence[ScanEntry]) -> Iterator[ScanEntry]:
    """Keep one imported HTTP response per web service. Turn the other responses into URL records.

    Runlane stores only one response for each scheme, host and port. For example, given responses for `/` and
    `/login`, the one with the shorter URL is kept, and `/login` becomes a discovered URL.
    """
    shortest: dict[str, str] = {}
    responses = [(str(entry.record["url"]), entry.record, entry) for entry in entries if entry.record]
    for url, record, entry in sorted(responses, key=lambda response: len(response[0])):
        if shortest.setdefault(parse_url(url).origin, url) == url:
            yield entry
        else:
            page = {name: record[name] for name in ("url", "status", "content_type")}
            yield replace(
                entry, category=Category.URL_DISCOVERY, record=page | {"depth": 0, "found_in": "start"}
            )


def _read_nmap(text: str) -> ScanFile:
    file = ScanFile(ScanFormat.NMAP)

    def on_element(element: Element, ancestors: Sequence[Element]) -> None:
        if element.tag in {"port", "hostscript"} and len(ancestors) > 1:
            _read_nmap_results(file, parser.line, element, ancestors[1], ancestors[0])
        elif element.tag == "script" and ancestors[-1].tag in {"prescript", "postscript"}:
            with file.reading(parser.line):
                raise SkippedRecord(f"The output of the script {element.get('id')!s:.60} names no host.")
        elif element.tag == "os" and element.find("osmatch") is not None:
            with file.reading(parser.line):
                raise SkippedRecord("Guesses of the operating system are not imported.")
        elif element.tag == "finished" and element.get("exit") == "error":
            cause = scrub_text(element.get("errormsg", "")[:1000])
            file.warn(parser.line, f"nmap stopped with the error {cause!r:.200}, so results may be missing.")
        elif element.tag == "host" and element.get("timedout") == "true":
            file.warn(
                parser.line, "nmap gave up on a host, so the file lacks its ports. Raise --host-timeout."
            )
        if element.tag == "host" and ancestors and _has_responded(element):
            with suppress(MalformedRecord):  # Its ports have been rejected with this reason.
                file.entries.append(_read_nmap_host(element, ancestors[0]))

    parser = nmap_xml.ElementParser(on_element)
    try:
        # The declaration is removed because XML allows no comment before it.
        parser.feed(_XML_DECLARATION.sub("", text, count=1), is_final=True)
    except MalformedRecord as error:
        raise _malformed(parser.line, error.reason) from error
    return file


def _has_responded(host: Element) -> bool:
    """Return whether a `<host>` in nmap's XML really responded to the scan.

    Its status alone does not tell: with `-Pn`, nmap reports every address as up, with the reason `user-set`.
    """
    status = host.find("status[@state='up']")
    return status is not None and status.get("reason") != "user-set"


def _read_nmap_host(host: Element, root: Element) -> ScanEntry:
    address = nmap_xml.read_address(host)
    # Reverse DNS names are ignored, because the owner of an address can claim any name.
    name = _name_or_none(nmap_xml.attribute(host, "hostnames/hostname[@type='user']", "name"))
    seconds = host.get("endtime") or root.get("start") or ""
    time = datetime.fromtimestamp(int(seconds), UTC) if re.fullmatch("[0-9]{9,10}", seconds) else None
    return ScanEntry(Category.PORTS_SCANNER, name or address, None, time, address)


def _read_nmap_results(file: ScanFile, line: int, element: Element, host: Element, root: Element) -> None:
    is_port = element.tag == "port"
    if is_port:
        with file.reading(line):
            if (state := nmap_xml.attribute(element, "state", "state")) != "open":
                raise SkippedRecord(f"Only open ports are imported, but this port's state is {state!s:.20}.")
            entry = _read_nmap_host(host, root)
            file.add(replace(entry, record=nmap_xml.read_port(element, str(entry.address))))
    for script in element.iterfind("script[@id!='banner']"):  # The banner is part of the port's record.
        findings: list[RawRecord] = []
        with file.reading(line):
            entry = _read_nmap_host(host, root)
            target = _find_script_target(entry.host, script, element, host)
            findings = list(read_findings(script, target)) or [read_other_output(script, target)]
        for finding in findings:
            with file.reading(line):
                file.add(replace(entry, category=Category.VULNERABILITIES, record=finding))


def _find_script_target(name: str, script: Element, parent: Element, host: Element) -> ScriptTarget:
    if parent.tag == "port":
        port, service = nmap_xml.read_port_number(parent), nmap_xml.attribute(parent, "service", "name") or ""
        is_tls = nmap_xml.attribute(parent, "service", "tunnel") == "ssl" or service.startswith("https")
        return ScriptTarget(name, port["port"], port["protocol"], is_tls)
    # nmap lists SMB scripts under the host. They use the first of these ports that is open.
    for number in (445, 139) if script.get("id", "").startswith("smb") else ():
        if host.find(f"ports/port[@portid='{number}']/state[@state='open']") is not None:
            return ScriptTarget(name, number)
    return ScriptTarget(name)
