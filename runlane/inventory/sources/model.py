"""The kinds of source, and the records that they list."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from runlane.core.addresses import parse_address
from runlane.core.hosts import (
    MalformedHost,
    containing_values,
    has_leading_underscore,
    is_service_name,
    normalize_host,
)
from runlane_sdk.errors import PermanentError

MAX_RECORDS: Final = 200_000
MAX_FILE_BYTES: Final = 16 * 1024**2
ERROR_CODE: Final = "source.sync"

ZONE: Final = "SOA"
"""The type of the record which says that all of a zone is listed."""
DELEGATION: Final = "NS"
"""The type of the record which says that the names under it are in a zone that the source does not list."""
HOST: Final = "HOST"
"""The type of a name or address that is listed without a DNS record."""
ADDRESS: Final = "ADDRESS"
"""The type of a cloud account's public address. Its value is the region."""
UNREADABLE: Final = "UNREADABLE"
"""The type of a malformed record. Its value says where it is and what is wrong."""

_HOST_TYPES: Final = frozenset({"A", "AAAA", "CNAME", "ALIAS", "LUA", HOST, ADDRESS})
_ALIAS_TYPES: Final = ("CNAME", "ALIAS")
_MAX_ALIAS_CHAIN: Final = 32
_DELEGATION_TYPES: Final = frozenset({"NS", "DNAME"})


class SourceKind(StrEnum):
    ZONE_FILE = "zone_file"
    LIST = "list"
    ROUTE53 = "route53"
    CLOUDFLARE = "cloudflare"
    POWERDNS = "powerdns"
    AWS_ADDRESSES = "aws_addresses"
    CERTIFICATE_TRANSPARENCY = "certificate_transparency"


@dataclass(frozen=True, slots=True)
class KindSpec:
    """The settings that a kind of source needs and those that it may have. All kinds accept a `url`."""

    required: tuple[str, ...]
    optional: tuple[str, ...]
    default_url: str = ""


FILE_KINDS: Final = (SourceKind.ZONE_FILE, SourceKind.LIST)
"""The kinds that read an uploaded file unless they have a `url`."""

KINDS: Final[Mapping[SourceKind, KindSpec]] = {
    SourceKind.ZONE_FILE: KindSpec((), ("zones", "network", "create_targets")),
    SourceKind.LIST: KindSpec((), ("network", "create_targets")),
    SourceKind.ROUTE53: KindSpec(("secret",), ("zones", "network", "create_targets")),
    SourceKind.CLOUDFLARE: KindSpec(
        ("secret",), ("zones", "create_targets"), "https://api.cloudflare.com/client/v4"
    ),
    SourceKind.POWERDNS: KindSpec(("url", "secret"), ("zones", "network", "create_targets")),
    SourceKind.AWS_ADDRESSES: KindSpec(("secret",), ("regions", "create_targets")),
    SourceKind.CERTIFICATE_TRANSPARENCY: KindSpec(("zones",), (), "https://crt.sh"),
}


class Record(NamedTuple):
    """An entry of a source. `name` is a host, a zone, or a wildcard such as `*.example.com`."""

    name: str
    type: str
    value: str = ""

    @property
    def is_host(self) -> bool:
        return self.type not in (ZONE, DELEGATION) and not self.name.startswith("*.")


@dataclass(frozen=True, slots=True)
class Inventory:
    """The normalized records of a source that matter for scanning.

    Each record maps to whether it is an alias that its own source shows to lead to no address. `skipped`
    has the names that are not valid host names. If `unreadable` describes any record, the list is partial.
    """

    records: Mapping[Record, bool]
    skipped: list[str]
    unreadable: list[str]


def fail(detail: str) -> PermanentError:
    """Build the error of a sync that a retry would not help."""
    return PermanentError(detail, code=ERROR_CODE)


def check_size(records: int) -> None:
    if records > MAX_RECORDS:
        raise fail(
            f"The source lists more than {MAX_RECORDS:,} records. Split its zones over several sources."
        )


def normalize(text: str) -> str:
    """Normalize a host or a wildcard, or raise `MalformedHost`."""
    return "*." + normalize_host(text[2:]) if text.startswith("*.") else normalize_host(text)


def build_inventory(listed: Iterable[Record]) -> Inventory:
    """Keep the zones, delegations and records of hosts. Names such as `_dmarc` are not hosts (RFC 8552)."""
    records, delegated, skipped = set(), set(), set()
    unreadable = []
    for text, kind, value in listed:
        if kind == UNREADABLE:
            unreadable.append(value)
        if kind not in (ZONE, *_HOST_TYPES, *_DELEGATION_TYPES) or is_service_name(text):
            continue
        if has_leading_underscore(text):
            skipped.add(ascii(text[:100]))
            continue
        try:
            name = normalize(text)
        except MalformedHost:
            skipped.add(ascii(text[:100]))
            continue
        if kind in _DELEGATION_TYPES:
            delegated.add((name, kind))
        else:
            records.add(Record(name, kind, "" if kind in (ZONE, "LUA") else _normalize_value(value)))
    zones = {each.name for each in records if each.type == ZONE}
    names = {each.name for each in records if each.type != ZONE}

    def is_missing(name: str) -> bool:
        if unreadable or name in names or has_leading_underscore(name) or parse_address(name):
            return False
        for parent in containing_values(name):
            if (parent != name and f"*.{parent}" in names) or (parent, "DNAME") in delegated:
                return False
            if parent in zones or (parent, "NS") in delegated:
                return parent in zones
        return False

    targets: dict[str, set[str | None]] = defaultdict(set)
    for each in records:
        targets[each.name].add(each.value if each.type in _ALIAS_TYPES else None)

    def leads_nowhere(name: str) -> bool:
        """Follow a chain of aliases to its end. One that is longer, such as a loop, resolves to nothing."""
        for _ in range(_MAX_ALIAS_CHAIN):
            following, *others = targets.get(name, [None])
            if following is None or others:
                return is_missing(name)
            name = following
        return not unreadable

    records |= {
        Record(name, DELEGATION) for name, kind in delegated if kind == DELEGATION and name not in zones
    }
    is_dangling = {each: each.type in _ALIAS_TYPES and leads_nowhere(each.value) for each in sorted(records)}
    return Inventory(is_dangling, sorted(skipped), unreadable)


def _normalize_value(value: str) -> str:
    with suppress(MalformedHost):
        return normalize_host(value)
    return ascii(value)[1:-1][:253]
