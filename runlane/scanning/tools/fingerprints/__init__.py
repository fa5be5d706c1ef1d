"""The products that Runlane knows by name, and the markers by which the probes recognize them.

They are read from this package's YAML files on first use. `docs/reference/fingerprints.md` gives the format.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final

import yaml

from runlane.scanning.tools.checks.model import compile_pattern

_PLACEHOLDERS: Final = {
    "{/version}": "(?:[/ ]v?{version})?",
    "{version}": r"(\d[\w.-]{0,30})",
    "{release}": r"(\d+(?:\.\d+){1,3}(?:[a-z]{1,4}\d{0,3})?)",
}
_CASE_SENSITIVE: Final = ("cookie", "greeting:")


@dataclass(frozen=True, slots=True)
class Marker:
    """An RE2 pattern for one place of a response, such as `title` or `header:server`."""

    place: str
    pattern: str
    source: str = ""
    example: str = ""
    path: str = ""
    """For a version: the URL to request, relative to the page on which the product was recognized."""

    def find_version(self, text: bytes) -> str | None:
        """Return the version in `text`, empty text if it matches without one, or None if it does not match.

        Several groups are the numbers of one version.
        """
        if (match := compile_pattern(self.pattern).search(text)) is None:
            return None
        parts = [group.decode(errors="replace") for group in match.groups() if group]
        return ".".join(part.lstrip("0") or "0" for part in parts) if parts[1:] else "".join(parts)


@dataclass(frozen=True, slots=True)
class Product:
    name: str
    aliases: tuple[str, ...]
    """The names that other tools use."""
    cpes: tuple[str, ...]
    """Each `vendor:product` under which advisories list it. The first is its CPE."""
    markers: tuple[Marker, ...]
    version: Marker | None
    """Where to look for the version once a marker has matched."""
    is_comparable: bool
    """Whether the version that it shows can be compared with those in advisories."""
    is_appliance: bool


@cache
def builtin_products() -> Mapping[str, Product]:
    """Return the products by name. A test validates their files, so workers do not."""
    return {
        name: Product(
            name,
            tuple(entry.get("aliases", ())),
            tuple(entry.get("cpe", "").split()),
            tuple(map(_read_marker, entry.get("markers", ()))),
            _read_marker({"in": "body"} | entry["version"]) if "version" in entry else None,
            entry.get("comparable", True),
            path.stem == "appliances",
        )
        for path in sorted(Path(__file__).parent.glob("*.yaml"))
        for name, entry in yaml.load(path.read_bytes(), yaml.CSafeLoader).items()
    }


@cache
def markers_by_place() -> Mapping[str, list[tuple[Product, Marker]]]:
    """Return all markers with their products, in the order of the files."""
    found: dict[str, list[tuple[Product, Marker]]] = {}
    for product in builtin_products().values():
        for marker in product.markers:
            found.setdefault(marker.place, []).append((product, marker))
    return found


def _read_marker(entry: dict[str, Any]) -> Marker:
    place, pattern = entry.pop("in"), entry.pop("match")
    for name, text in _PLACEHOLDERS.items():
        pattern = pattern.replace(name, text)
    return Marker(place, pattern if place.startswith(_CASE_SENSITIVE) else f"(?i){pattern}", **entry)
