"""Parsing and formatting of port lists, and the default ports to scan."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final, TypeAlias

from runlane.scanning.tools.checks import builtin_checks

MAX_PORT: Final = 65_535
PROTOCOLS: Final = frozenset({"tcp", "udp"})

_COMMON_PORTS: Final = (
    21, 22, 23, 25, 53, 80, 81, 88, 110, 111, 135, 139, 143, 161, 179, 389, 443, 445, 465, 514, 515, 548, 554,
    587, 631, 636, 873, 902, 990, 993, 995, 1080, 1099, 1194, 1433, 1521, 1723, 1883, 2049, 2082, 2083, 2181,
    2222, 2375, 2376, 2379, 3000, 3128, 3306, 3389, 4000, 4369, 4443, 4444, 4848, 5000, 5060, 5222, 5432,
    5555, 5601, 5672, 5900, 5984, 5985, 5986, 6000, 6379, 6443, 7000, 7001, 7070, 7474, 8000, 8008, 8009,
    8080, 8081, 8082, 8083, 8086, 8088, 8089, 8090, 8123, 8161, 8200, 8291, 8333, 8443, 8500, 8800, 8834,
    8880, 8888, 8983, 9000, 9001, 9042, 9090, 9091, 9092, 9100, 9200, 9300, 9418, 9443, 9999, 10000, 10250,
    11211, 15672, 27017, 50000, 50070,
)  # fmt: skip
"""Ports of common services. The default ports are these and the TCP ports of the built-in checks."""

PRINTER_PORTS: Final = range(9100, 9108)
"""Raw printing ports. Scans only connect to them, because a printer would print any data sent there."""


Ranges: TypeAlias = tuple[tuple[int, int], ...]
"""Inclusive ranges that are sorted and neither overlap nor touch."""


class MalformedPorts(ValueError):
    """A port list is empty, malformed or has a port outside 1 to 65535."""


def parse_ports(value: object) -> list[int]:
    """Parse a port list such as `"1-1024,8080"` into sorted, unique ports. None gives the default ports."""
    if value is None:
        return sorted(
            {*_COMMON_PORTS}.union(*(each.ports for each in builtin_checks().values() if not each.udp))
        )
    return [port for low, high in parse_ranges(value) for port in range(low, high + 1)]


def parse_ranges(value: object) -> Ranges:
    """Parse a number, `"1-1024,8080"` or a list of numbers and ranges, or raise `MalformedPorts`."""
    parts = str(value).split(",") if isinstance(value, str | int) else value
    if not isinstance(parts, list) or not parts or len(parts) > MAX_PORT:
        raise MalformedPorts("Specify a list of ports or port ranges, such as 1-1024,8080")
    joined: list[tuple[int, int]] = []
    for low, high in sorted(map(_parse_part, parts)):
        if joined and low <= joined[-1][1] + 1:
            joined[-1] = (joined[-1][0], max(high, joined[-1][1]))
        else:
            joined.append((low, high))
    return tuple(joined)


def format_ports(ports: Sequence[int]) -> str:
    """Format sorted ports as ranges, such as `1-1024,8080`."""
    starts = [0, *(i + 1 for i, (a, b) in enumerate(pairwise(ports)) if b != a + 1), len(ports)]
    ranges = [(ports[start], ports[end - 1]) for start, end in pairwise(starts) if start < end]
    return ",".join(str(low) if low == high else f"{low}-{high}" for low, high in ranges)


def _parse_part(part: object) -> tuple[int, int]:
    text = str(part) if isinstance(part, int) and not isinstance(part, bool) else part
    if not isinstance(text, str):
        raise MalformedPorts("Each entry must be a port number or a range of ports, such as 8000-8100")
    low_text, dash, high_text = text.strip().partition("-")
    low = _parse_port(low_text)
    high = _parse_port(high_text) if dash else low
    if low > high:
        raise MalformedPorts(f"Range {text.strip()[:20]} must start with the lower port")
    return low, high


def _parse_port(text: str) -> int:
    text = text.strip()
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 1 <= int(text) <= MAX_PORT):
        raise MalformedPorts(f"{text[:20]!r} is not a port from 1 to {MAX_PORT}")
    return int(text)
