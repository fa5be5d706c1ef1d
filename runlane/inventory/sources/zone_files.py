"""Parsing of zone files and of plain lists of hosts."""

import io
import re
from typing import Any, Final, cast

import dns.exception
import dns.name
import dns.rdata
import dns.rdataclass
import dns.tokenizer
import dns.zonefile

from runlane.core.errors import Invalid
from runlane.core.hosts import MalformedHost
from runlane.core.text_files import decode_text
from runlane.inventory.sources.model import ERROR_CODE, HOST, MAX_RECORDS, UNREADABLE, Record, normalize

_NO_ORIGIN: Final = dns.name.from_text("origin.invalid")
_WINDOWS_AGE: Final = re.compile(r"\[AGE:\d+\]")
# GoDaddy's placeholders for its own addresses, several providers' aliases, and Windows DNS's WINS lookups.
_VENDOR_RECORD: Final = re.compile(
    r"\S*\s+(?:(?:\d\w*|IN)\s+){0,2}"
    r"(?:(?P<host>A\s+(?:Parked|WebsiteBuilder Site))|(?:ALIAS|ANAME)\s+(?P<alias>[\w.-]+)|WINSR?\s.*)"
    r"\s*(?:;.*)?",
    re.IGNORECASE,
)


class _Collector:
    """Replaces dnspython's transaction, which rejects the CNAME that providers export at a zone's apex."""

    def __init__(self) -> None:
        self.manager = self
        self.records: list[tuple[str, str, str]] = []

    def origin_information(self) -> tuple[dns.name.Name, bool, dns.name.Name]:
        return dns.name.root, False, dns.name.root

    def add(self, name: dns.name.Name, _ttl: int, rdata: dns.rdata.Rdata) -> None:
        self.append(name, rdata.rdtype.name, rdata.to_text())

    def append(self, name: dns.name.Name, kind: str, value: str) -> None:
        if len(self.records) == MAX_RECORDS:
            raise Invalid(f"The file has more than {MAX_RECORDS:,} records. Split it.", code=ERROR_CODE)
        if name.is_subdomain(_NO_ORIGIN):
            raise Invalid("The zone's name is unknown. Add $ORIGIN, or set the zone.", code=ERROR_CODE)
        self.records.append((name.to_text(), kind, value[:255]))

    def _ignore(self, _: object) -> None:
        pass

    check_put_rdataset = _set_origin = _ignore


def decode(content: bytes) -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark. Raise `Invalid` for a binary file."""
    text = decode_text(content)
    if "\0" in text:
        raise Invalid("The file is binary or has an unknown encoding. Save it as UTF-8.", code=ERROR_CODE)
    return text


def parse_zone(text: str, origin: str | None) -> list[Record]:
    """Parse a zone file (RFC 1035, section 5). `origin` completes relative names until an `$ORIGIN`.

    A malformed record becomes one of type `UNREADABLE`.

    Raises:
        Invalid: The file is too large, has no valid record, or has `$INCLUDE` or a malformed directive.
    """
    collector, file = _Collector(), io.StringIO(_WINDOWS_AGE.sub("", text), newline=None)
    text, number, counted = file.getvalue(), 1, 0
    reader = dns.zonefile.Reader(
        dns.tokenizer.Tokenizer(file, "file"),
        dns.rdataclass.IN,
        cast("Any", collector),
        allow_directives=("$ORIGIN", "$TTL", "$GENERATE"),
        default_ttl=0,
    )
    reader.current_origin = reader.last_name = dns.name.from_text(origin) if origin else _NO_ORIGIN
    while file.tell() < len(text):
        try:
            reader.read()
        except (dns.exception.DNSException, ValueError) as error:
            # dnspython names the next line if it has read the end of the faulty one.
            start = text.rfind("\n", 0, file.tell() - 1) + 1
            number, counted = number + text.count("\n", counted, start), start
            file.seek(start)
            line = rest = file.readline().rstrip()
            reason = re.sub(r"^file:\d+: ", "", str(error)).rstrip(".")
            detail = f"Line {number} of the zone file is invalid: {line!r:.100} ({ascii(reason)[1:-1]:.100})."
            if line.startswith("$"):
                raise Invalid(detail, code=ERROR_CODE) from None
            if not (vendor := _VENDOR_RECORD.fullmatch(line)):
                collector.append(dns.name.root, UNREADABLE, detail)
            elif vendor["host"] or vendor["alias"]:
                collector.append(reader.last_name, *_read_vendor_record(vendor, reader.current_origin))
            is_open = reader.tok.multiline or "(" in re.sub(r'"[^"]*"|;.*', "", line)
            while is_open and rest and ")" not in rest:
                rest = file.readline()
            reader.tok = dns.tokenizer.Tokenizer(file, "file")
    records = list(map(Record._make, collector.records))
    if records and all(each.type == UNREADABLE for each in records):
        raise Invalid(records[0].value, code=ERROR_CODE)
    return records


def _read_vendor_record(match: re.Match[str], origin: dns.name.Name) -> tuple[str, str]:
    if not (alias := match["alias"]):
        return HOST, ""
    # Providers write an alias's target with or without the final dot.
    return "ALIAS", alias if "." in alias else f"{alias}.{origin}"


def parse_list(text: str) -> list[Record]:
    """Parse one name or address per line, with comments after `#`. Raise `Invalid` for any other line."""
    records = []
    for number, line in enumerate(text.splitlines(), 1):
        if entry := line.partition("#")[0].strip():
            try:
                records.append(Record(normalize(entry), HOST))
            except MalformedHost:
                detail = (
                    f"Line {number} is not a host name or address: {entry!r:.100}. Correct it, or add a "
                    "range with `runlane target create`."
                )
                raise Invalid(detail, code=ERROR_CODE) from None
    return records
