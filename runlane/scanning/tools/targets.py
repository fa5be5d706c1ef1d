"""Validation of scan targets, target import files and the CIDRs of internal networks.

Targets end up in tool arguments, DNS queries and URLs, so only plain domains, IP addresses and small networks
are accepted.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_network
from itertools import combinations
from typing import Final

from runlane.core.addresses import (
    Network,
    is_allowed,
    is_always_denied,
    is_network_allowed,
    overlap,
    parse_address,
    unwrap,
)
from runlane.core.csv_tables import Header, MalformedTable, Row, find_header, read_rows
from runlane.core.errors import Invalid
from runlane.core.hosts import (
    MAX_NAME_LENGTH,
    MAX_NETWORK_ADDRESSES,
    MalformedHost,
    normalize_host,
    normalize_name,
)

MAX_RUN_ADDRESSES: Final = 65_536
"""The total size of a run's CIDR targets. Each address becomes an asset."""

_FORBIDDEN: Final = re.compile(r"[\x00-\x20\x7f-\xa0\u2028\u2029\ud800-\udfff]|\s")
_URL_SYNTAX: Final = re.compile(r"://|[@\[\]?#%\\]")

MAX_CIDRS: Final = 32

_MIN_PREFIX_LENGTH: Final = {4: 8, 6: 7}
"""The shortest CIDR prefix by IP version. A shorter one covers too much to be a private network."""

MAX_LINES: Final = 10_000
MAX_TAGS: Final = 20

_TAG: Final = re.compile(r"[a-z0-9][a-z0-9_.:-]{0,63}")
_TARGET_HEADINGS: Final = (
    "value",
    "target",
    "host",
    "hostname",
    "domain",
    "address",
    "ipaddress",
    "ip",
    "cidr",
)
_COLUMNS: Final = {"value": _TARGET_HEADINGS, "tags": ("tags", "tag", "labels")}
_ANYWHERE: Final = ("0.0.0.0/0", "::/0")


class TargetKind(StrEnum):
    """Whether a target is a domain, an IP address or a CIDR range."""

    DOMAIN = "domain"
    IP = "ip"
    CIDR = "cidr"


@dataclass(frozen=True, slots=True)
class Target:
    """A normalized target. Equivalent inputs compare equal."""

    kind: TargetKind
    value: str


class FileFormat(StrEnum):
    """The format of a target import file."""

    CSV = "csv"  # without a header, the target and then its tags
    NDJSON = "ndjson"


@dataclass(frozen=True, slots=True)
class LineError:
    """An error in one line of a file. Line numbers start at 1."""

    line: int
    code: str
    detail: str


@dataclass(frozen=True, slots=True)
class TargetFile:
    """A parsed file of scan targets. `targets` maps each target to its tags; `errors` lists bad lines."""

    targets: dict[Target, frozenset[str]]
    errors: Sequence[LineError]


def parse_target(text: str, allowed_networks: Sequence[str] = (), *, is_bound: bool = False) -> Target:
    """Parse and normalize a scan target that a user entered: a domain, an IP address or a CIDR.

    By default, addresses must be public or within the CIDRs in `allowed_networks`. With `is_bound`, which is
    for targets in an internal network, they must be within `allowed_networks`. A domain's addresses are
    checked later, when a worker resolves it.

    Raises:
        Invalid: `target.address_refused` if the address may not be scanned, or another `target.*` code if the
            text is malformed.
    """
    _refuse_unsafe_text(text)
    if "/" in text:
        network = _parse_network(text)
        if not is_network_allowed(network, allowed_networks, is_bound=is_bound):
            raise _refused(str(network), is_bound=is_bound)
        return _network_target(network)
    if parse_address(text) is not None:
        address = normalize_host(text)
        if not is_allowed(address, allowed_networks, is_bound=is_bound):
            raise _refused(address, is_bound=is_bound)
        return Target(TargetKind.IP, address)
    if ":" in text:
        raise _invalid("url", f"Remove the scheme or port from target {text!r}.")
    return Target(TargetKind.DOMAIN, _parse_domain(text))


def parse_cidrs(texts: Sequence[str]) -> list[str]:
    """Validate the address ranges (CIDRs) of an internal network, and return them normalized and sorted.

    Raises:
        Invalid: `network.cidr` for a malformed, oversized or forbidden CIDR, `network.overlap` if two
            overlap, or `network.cidrs` if there are none or too many.
    """
    if not 1 <= len(texts) <= MAX_CIDRS:
        raise _invalid_cidrs(
            "cidrs", f"A network must have 1 to {MAX_CIDRS} address ranges (CIDRs), not {len(texts)}."
        )
    networks = [_parse_cidr(text) for text in texts]
    for one, other in combinations(networks, 2):
        if overlap(one, other):
            raise _invalid_cidrs("overlap", f"CIDRs {one} and {other} overlap. Remove one of them.")
    return [str(net) for net in sorted(networks, key=lambda net: (net.version, int(net.network_address)))]


def read_targets(
    text: str, file_format: FileFormat, allowed_networks: Sequence[str] = (), *, is_bound: bool = False
) -> TargetFile:
    """Parse a CSV or NDJSON file with one scan target per line, skipping empty lines and a table's header.

    Invalid lines are listed in the result's `errors`. For the address options, see `parse_target`.

    Raises:
        Invalid: `targets.too_many` if the file has more than `MAX_LINES` lines.
    """
    if max(text.count("\n"), text.count("\r")) > MAX_LINES:
        detail = f"The file has more than {MAX_LINES} lines. Split it into smaller files."
        raise Invalid(detail, code="targets.too_many", fields={"text": detail})
    targets: dict[Target, frozenset[str]] = {}
    errors: list[LineError] = []
    entries = _read_csv(text, errors) if file_format is FileFormat.CSV else _read_ndjson(text, errors)
    for line, value, tags in entries:
        with _collect_error(line, errors):
            target = parse_target(value, allowed_networks, is_bound=is_bound)
            targets[target] = targets.get(target, frozenset()) | frozenset(check_tags(tags))
    return TargetFile(targets, errors)


def check_tags(tags: Sequence[str]) -> Iterator[str]:
    """Validate a list of tags, such as `env:prod`, and yield them unchanged.

    Raises:
        Invalid: `targets.tags` if a tag is malformed or there are too many.
    """
    if len(tags) > MAX_TAGS:
        raise Invalid(f"Use at most {MAX_TAGS} tags, not {len(tags)}.", code="targets.tags")
    for tag in tags:
        if not _TAG.fullmatch(tag):
            detail = f"Tag {tag[:100]!r} is invalid. Use up to 64 lower-case letters, digits and '_.:-'."
            raise Invalid(detail, code="targets.tags")
        yield tag


def _refuse_unsafe_text(text: str) -> None:
    if not text:
        raise _invalid("empty", "The target is empty. Specify a domain, an IP address or a CIDR.")
    if len(text) > MAX_NAME_LENGTH:
        raise _invalid("too_long", f"The target has {len(text)} characters; the limit is {MAX_NAME_LENGTH}.")
    if text.startswith("-"):
        raise _invalid(
            "option",
            "A target must not start with a hyphen, because scan tools would read it as a command-line "
            "option.",
        )
    if _FORBIDDEN.search(text):
        raise _invalid("characters", "A target must not contain whitespace or control characters.")
    if _URL_SYNTAX.search(text):
        raise _invalid("url", "A target must not be a URL. Specify only the host, such as example.com.")


def _parse_domain(text: str) -> str:
    try:
        name = normalize_name(text)
    except MalformedHost as error:
        raise _invalid("domain", f"Target {text!r} is invalid. {error}") from error
    if "." not in name:
        raise _invalid(
            "domain", f"Domain {name!r} needs at least two labels separated by a dot, as in example.com."
        )
    return name


def _parse_network(text: str) -> Network:
    address, _, prefix = text.partition("/")
    if parse_address(address) is None:
        raise _invalid("url", "A target must not have a path. Specify a host or a CIDR such as 192.0.2.0/28.")
    if not prefix.isascii() or not prefix.isdigit():
        raise _invalid("network", f"Network {text!r} needs a numeric prefix length, as in 192.0.2.0/28.")
    try:
        network = ip_network(text, strict=False)
    except ValueError as error:
        raise _invalid(
            "network",
            f"Network {text!r} has an invalid prefix length. The maximum is /32 for IPv4 and /128 for IPv6.",
        ) from error
    if str(network.network_address) != str(parse_address(address)):
        raise _invalid("network", f"Network {text!r} has host bits set. Use {network}.")
    if network.num_addresses > MAX_NETWORK_ADDRESSES:
        detail = f"Network {network} has more than {MAX_NETWORK_ADDRESSES} addresses. Split it up."
        raise _invalid("network_too_large", detail)
    return network


def _network_target(network: Network) -> Target:
    if network.num_addresses == 1:
        return Target(TargetKind.IP, normalize_host(str(network.network_address)))
    return Target(TargetKind.CIDR, str(network))


def _refused(value: str, *, is_bound: bool) -> Invalid:
    if is_bound:
        return _invalid("address_refused", f"{value} is outside the internal network's CIDRs.")
    return _invalid("address_refused", f"{value} is neither public nor in the workspace's allowed networks.")


def _invalid(reason: str, detail: str) -> Invalid:
    return Invalid(detail, code=f"target.{reason}", fields={"target": detail})


def _parse_cidr(text: str) -> Network:
    address, _, prefix = text.partition("/")
    if parse_address(address) is None or not (prefix.isascii() and prefix.isdigit()):
        raise _invalid_cidrs("cidr", f"{text[:100]!r} is not a CIDR. Use the form 10.0.0.0/24.")
    try:
        network = ip_network(text)
    except ValueError as error:
        raise _invalid_cidrs(
            "cidr",
            f"{text[:100]!r} has host bits set or an invalid prefix length. Use the first address of the "
            "range, as in 10.0.0.0/24.",
        ) from error
    if unwrap(network.network_address) != network.network_address:
        raise _invalid_cidrs(
            "cidr", f"{network} is an IPv4 network written in IPv6 form. Specify the IPv4 CIDR instead."
        )
    if network.prefixlen < _MIN_PREFIX_LENGTH[network.version]:
        raise _invalid_cidrs(
            "cidr",
            f"{network} is too large. "
            f"Use a prefix length of /{_MIN_PREFIX_LENGTH[network.version]} or longer.",
        )
    if is_always_denied(network):
        raise _invalid_cidrs("cidr", f"{network} is a reserved range that can never be scanned.")
    return network


def _invalid_cidrs(reason: str, detail: str) -> Invalid:
    return Invalid(detail, code=f"network.{reason}", fields={"cidrs": detail})


@contextmanager
def _collect_error(line: int, errors: list[LineError]) -> Iterator[None]:
    try:
        yield
    except Invalid as error:
        errors.append(LineError(line, error.code, error.detail))


def read_target_column(text: str) -> list[tuple[int, str]] | None:
    """Return the line numbers and cells of a table's column of targets, or None if it has no such header.

    Raises:
        MalformedTable: The quoting is wrong, or a target is above the header.
    """
    if (header := _find_target_header(text)) is None:
        return None
    return [(row.line, header.read(row).get("value", "")) for row in _read_target_rows(text, header)]


def _find_target_header(text: str) -> Header | None:
    header = find_header(text, _COLUMNS)
    if header is None or "value" not in header.positions:
        return None
    # A comment names a column by chance, and so does a row of data with a tag such as `host`.
    is_comment = header.cells[0].startswith("#") and header.cells[0] != "#"
    return None if is_comment or any(map(_is_target, header.cells)) else header


def _read_target_rows(text: str, header: Header) -> Iterator[Row]:
    for row in header.read_rows(text):
        if row.line > header.line:
            yield row
        elif any(map(_is_target, row.cells)):
            raise MalformedTable(row.line, "This target is above the header. Move the header to the top.")


def _read_csv(text: str, errors: list[LineError]) -> Iterator[tuple[int, str, list[str]]]:
    """Yield the line number, value and tags of each target in a table."""
    header = _find_target_header(text)
    try:
        for row in _read_target_rows(text, header) if header else read_rows(text):
            is_number = header and re.fullmatch(r"# ?[0-9]+", row.cells[0])
            if is_number or not row.cells[0].startswith("#"):
                with _collect_error(row.line, errors):
                    entries = _read_named_cells(row, header) if header else _read_bare_cells(row)
                    yield from ((row.line, value, tags) for value, tags in entries)
    except MalformedTable as error:
        errors.append(LineError(error.line, "targets.line", str(error)))


def _read_named_cells(row: Row, header: Header) -> list[tuple[str, list[str]]]:
    values = header.read(row)
    if (
        "tags" not in header.positions
        and header.headings[0] in ("value", "target")
        and not header.headings[2:]
    ):
        return _read_bare_cells(row)  # The second column has the tags, whatever its heading.
    if row.cells[len(header.headings) :]:
        detail = "The line has more cells than the header. Separate tags with spaces."
        raise Invalid(detail, code="targets.line")
    return [(values.get("value", ""), _split_tags(values.get("tags", "")))]


def _read_bare_cells(row: Row) -> list[tuple[str, list[str]]]:
    """Read a target and its tags, or a list of addresses."""
    value, *others = filter(None, row.cells)
    words = _split_tags(" ".join(others))
    if words and all(parse_address(word.partition("/")[0]) for word in words):
        return [(each, []) for each in (value, *words)]
    if name := next(filter(_is_target, words), None):
        raise Invalid(
            f"{name!r} may be a target or a tag. Put each target on a line of its own. "
            "If it is a tag, begin with the header line 'value,tags'.",
            code="targets.line",
        )
    if others[1:]:
        detail = f"The line has {len(others) + 1} columns. Use two: target and tags."
        raise Invalid(detail, code="targets.line")
    return [(value, words)]


def _split_tags(text: str) -> list[str]:
    return re.findall(r"[^\s,;]+", text.lower())


def _is_target(text: str) -> bool:
    with suppress(Invalid):
        return bool(parse_address(text) or parse_target(text, _ANYWHERE))
    return False


def _read_ndjson(text: str, errors: list[LineError]) -> Iterator[tuple[int, str, list[str]]]:
    for number, line in enumerate(text.lstrip("\ufeff").splitlines(), 1):
        if line.strip():
            with _collect_error(number, errors):
                yield number, *_parse_ndjson_line(line)


def _parse_ndjson_line(line: str) -> tuple[str, list[str]]:
    try:
        entry = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise Invalid("The line is not valid JSON.", code="targets.line") from error
    if (
        not isinstance(entry, dict)
        or not isinstance(entry.get("value"), str)
        or set(entry) - {"value", "tags"}
    ):
        raise Invalid(
            "The line must be a JSON object whose 'value' field is the target, as a string. The only other "
            "field allowed is 'tags'.",
            code="targets.line",
        )
    tags = entry.get("tags", [])
    if not isinstance(tags, list) or not all(isinstance(tag, str) for tag in tags):
        raise Invalid('"tags" must be a list of strings.', code="targets.line")
    return entry["value"], tags
