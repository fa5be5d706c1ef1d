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
from runlane.inventory.sources.model import ERROR_CODE, HOST, MAX_RECORDS, Record, normalize

_NO_ORIGIN: Final = dns.name.from_text("origin.invalid")


class _Collector:
    """Replaces dnspython's transaction, which rejects the CNAME that providers export at a zone's apex."""

    def __init__(self) -> None:
        self.manager = self
        self.records: list[tuple[str, str, str]] = []

    def origin_information(self) -> tuple[dns.name.Name, bool, dns.name.Name]:
        return dns.name.root, False, dns.name.root

    def add(self, name: dns.name.Name, _ttl: int, rdata: dns.rdata.Rdata) -> None:
        if len(self.records) == MAX_RECORDS:
            raise Invalid(f"The file has more than {MAX_RECORDS:,} records. Split it.", code=ERROR_CODE)
        if name.is_subdomain(_NO_ORIGIN):
            raise ValueError("The zone's name is unknown. Add $ORIGIN, or set the zone")
        self.records.append((name.to_text(), rdata.rdtype.name, rdata.to_text()[:255]))

    def _ignore(self, _: object) -> None:
        pass

    check_put_rdataset = _set_origin = _ignore


def parse_zone(text: str, origin: str | None) -> list[Record]:
    """Parse a zone file (RFC 1035, section 5). `origin` completes relative names until an `$ORIGIN`.

    Raises:
        Invalid: The file is malformed or too large, or uses `$INCLUDE`.
    """
    collector, file = _Collector(), io.StringIO(text, newline=None)
    reader = dns.zonefile.Reader(
        dns.tokenizer.Tokenizer(file, "file"),
        dns.rdataclass.IN,
        cast("Any", collector),
        allow_directives=("$ORIGIN", "$TTL", "$GENERATE"),
        default_ttl=0,
    )
    reader.current_origin = reader.last_name = dns.name.from_text(origin) if origin else _NO_ORIGIN
    try:
        reader.read()
    except (dns.exception.DNSException, ValueError) as error:
        # dnspython names the next line if it has read the end of the faulty one.
        line = file.getvalue().count("\n", 0, file.tell() - 1) + 1
        reason = re.sub(r"^file:\d+: ", "", str(error)).rstrip(".")
        detail = f"Line {line} of the zone file is invalid: {reason:.200}."
        raise Invalid(detail, code=ERROR_CODE) from None
    return list(map(Record._make, collector.records))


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
