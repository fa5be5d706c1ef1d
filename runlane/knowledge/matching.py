"""Identification of the software on a scanned service, and comparison of its version with advisories."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from runlane.knowledge.pack import Pack, normalize_product
from runlane.knowledge.versions import Scheme, VersionRange, parse_version
from runlane.tools.products import VAGUE_VERSION

# Drops a distribution's suffix, as in `8.2.7-1ubuntu2` or `9.6p1 Debian 4`.
_UPSTREAM: Final = re.compile(r"v?(\d+(?:\.\d+)*(?:[.-]?(?:rc|alpha|beta|m)\.?\d+|[a-z]{1,2}\d*\b)?)", re.I)
# A name includes its prefixes, because `mod_python/3.3.1` is not Python.
_PRODUCT_TOKEN: Final = re.compile(r"(?<![A-Za-z])([A-Za-z][A-Za-z_-]{0,39})[/_ (]v?(\d[\w.-]{0,60})")


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The scan results that describe a service's software."""

    product: str | None = None
    version: str | None = None
    cpe: tuple[str, ...] = ()
    server: str | None = None
    banner: str | None = None
    technologies: Mapping[str, str] | None = None

    def mentions(self) -> Iterator[tuple[str, str]]:
        """Yield the `(product name, version)` pairs that a scanned service reveals.

        Pairs from HTTP responses come before pairs from the port scan, because they are more recent.
        """
        yield from _PRODUCT_TOKEN.findall(self.server or "")
        yield from (self.technologies or {}).items()
        yield self.product or "", self.version or ""
        for cpe in self.cpe:
            if match := re.match(r"cpe:(?:/|2\.3:)a:([^:]+):([^:]+):([^:]+)(?::(p\d+))?", cpe):
                version = match[3] + (match[4] or "")
                yield from ((f"{match[1]}/{match[2]}", version), (match[2], version))
        yield from _PRODUCT_TOKEN.findall((self.banner or "").partition("\n")[0][:200])


def identify(fingerprint: Fingerprint, pack: Pack, aliases: Mapping[str, str]) -> dict[str, str]:
    """Return the version of each software product that a scanned service runs, by product name.

    An example is `{"nginx": "1.25.3"}`. A product is left out if `pack` (the knowledge base's configuration)
    does not list it, or if the service does not reveal its full version number.
    """
    found: dict[str, str] = {}
    for name, text in fingerprint.mentions():
        product, version = aliases.get(normalize_product(name), ""), _UPSTREAM.match(text)
        if product not in pack.products or version is None or re.search(VAGUE_VERSION, text):
            continue
        if version[1].count(".") + 1 >= pack.products[product].version_parts:
            found.setdefault(product, version[1])
    return found


_parse_range: Final = lru_cache(maxsize=5_000)(VersionRange.parse)


def contains(range_text: str, version: str, scheme: Scheme) -> bool:
    """Return whether a version is in a range such as `>=1.2 <1.4`, or False if either cannot be parsed."""
    try:
        return version in _parse_range(range_text, scheme)
    except ValueError:
        return False


def nearest_fix(version: str, fixes: Sequence[str], ranges: Sequence[str], scheme: Scheme) -> str | None:
    """Return the version to upgrade to: the lowest of `fixes` that is above `version`, or None.

    One advisory may list a version as fixed while another lists it as vulnerable. Fixes that are outside all
    of the vulnerable `ranges` are therefore preferred.
    """
    options = []
    for fix in fixes:
        with suppress(ValueError):  # The product's scheme has changed, and reprocessing is under way.
            if (parsed := parse_version(fix, scheme)) > parse_version(version, scheme):
                options.append((any(contains(text, fix, scheme) for text in ranges), parsed, fix))
    return min(options)[2] if options else None
