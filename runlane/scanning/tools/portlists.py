"""Parsing and formatting of port lists, and the default ports to scan."""

from collections.abc import Sequence
from functools import cache, lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Final

import yaml

from runlane.scanning.tools.checks import builtin_checks

MAX_PORT: Final = 65_535
PROTOCOLS: Final = frozenset({"tcp", "udp"})

PRINTER_PORTS: Final = range(9100, 9108)
"""Raw printing ports. Scans only connect to them, because a printer would print any data sent there."""


type Ranges = tuple[tuple[int, int], ...]
"""Inclusive ranges that are sorted and neither overlap nor touch."""


class MalformedPorts(ValueError):
    """A port list is empty, malformed or has a port outside 1 to 65535."""


@cache
def builtin_ports(*groups: str) -> frozenset[int]:
    """Return the TCP ports of the built-in checks, and those of `groups` in `ports.yaml`."""
    lists = yaml.load(Path(__file__).with_name("ports.yaml").read_bytes(), yaml.CSafeLoader)
    checked = (each.ports for each in builtin_checks().values() if not each.udp)
    return frozenset[int]().union(*checked, *(parse_ports(lists[group]) for group in groups))


def parse_ports(value: object) -> list[int]:
    """Parse a port list such as `"1-1024,8080"` into sorted, unique ports. None gives the default ports."""
    if value is None:
        return sorted(builtin_ports("common", "other"))
    return [port for low, high in parse_ranges(value) for port in range(low, high + 1)]


def parse_ranges(value: object) -> Ranges:
    """Parse a number, `"1-1024,8080"` or a list of numbers and ranges, or raise `MalformedPorts`."""
    parts = str(value).split(",") if isinstance(value, str | int) else value
    if not isinstance(parts, list) or not parts or len(parts) > MAX_PORT:
        raise MalformedPorts("Specify a list of ports or port ranges, such as 1-1024,8080")
    return _join_parts(tuple(map(str, parts)))


@lru_cache(maxsize=8)  # The results of a run's port scans all repeat the same long list.
def _join_parts(parts: tuple[str, ...]) -> Ranges:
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


def _parse_part(text: str) -> tuple[int, int]:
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
