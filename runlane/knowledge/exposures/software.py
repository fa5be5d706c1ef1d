"""Identification of the software on a scanned service, under the names that advisories use."""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from runlane.knowledge.pack import Pack, normalize_product
from runlane.knowledge.versions import parse_version
from runlane.scanning.tools import products
from runlane.scanning.tools.products import VAGUE_VERSION, Build, Cpe

SYSTEMS: Final = {
    "windows": r"windows|win32|win64|microsoft-iis",
    "macos": r"mac.?os|darwin",
    "bsd": r"(?:free|net|open)bsd",
    "linux": r"linux|debian|ubuntu|fedora|red ?hat|centos|suse|amazon|glibc|musl",
    "unix": r"unix",
}
"""Operating system families, and patterns for their names."""

# Drops a distribution's suffix, as in `8.2.7-1ubuntu2` or `9.6p1 Debian 4`.
_UPSTREAM: Final = re.compile(
    r"(?:\d+:)?v?(\d+(?:\.\d+)*(?:[.-]?(?:rc|alpha|beta|milestone|m)\.?\d+|[a-z]{1,2}\d*\b)?)",
    re.I | re.ASCII,
)
# A vendor's own build or hotfix after that, as in `10.2.9-h1`, `13.1-48.47`, `21.4R3-S2` or `11.3.4_26`.
_VENDOR_BUILD: Final = re.compile(r"(?:[._-][a-z]{0,2}\d{1,9}[a-z]{0,2})+(?![^\s(])", re.I | re.ASCII)
# A name includes its prefixes, because `mod_python/3.3.1` is not Python.
_PRODUCT_TOKEN: Final = re.compile(r"(?<![A-Za-z])([A-Za-z][A-Za-z_-]{0,39})[/_ (]v?(\d[\w.+~-]{0,60})")


@dataclass(frozen=True, slots=True)
class Software:
    """A product on a service. `version` is empty unless the service reveals all of it."""

    product: str
    names: frozenset[str]
    cpes: frozenset[tuple[str, str]]  # Vendor and product.
    is_known: bool  # Its vendor is known, so another vendor's product of the same name is a different one.
    version: str = ""
    build: Build = Build()  # noqa: RUF009  # immutable
    system: str = ""
    release: str = ""
    """As much of the version as the service reveals, such as Drupal's `7`."""

    @property
    def edition(self) -> str | None:
        return find_edition(self.product, self.version)

    @property
    def search_names(self) -> set[str]:
        return {*self.names, *(product for _, product in self.cpes)}

    def is_made_by(self, vendor: str) -> bool:
        """Return whether a normalized name, such as `the-exim-project`, is that of the product's vendor."""
        words = f"-{vendor.replace(',', '').removesuffix('.org')}-"
        return any(f"-{name}-" in words for name in (*self.names, *(each for each, _ in self.cpes)))


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The scan results that describe a service's software."""

    product: str | None = None
    version: str | None = None
    cpe: tuple[str, ...] = ()
    server: str | None = None
    banner: str | None = None
    technologies: Mapping[str, str | None] | None = None


def name_system(text: str) -> str:
    """Return the key of `SYSTEMS` that the text mentions, or empty text."""
    return next((name for name, pattern in SYSTEMS.items() if re.search(pattern, text, re.I)), "")


def upstream_version(text: str) -> str:
    """Return `9.2p1` for `1:9.2p1-2+deb12u3`, or empty text if it does not start with a version."""
    match = _UPSTREAM.match(text[:64])
    return match[1] if match else ""


def find_edition(product: str, version: str) -> str | None:
    """Return the edition that a version shows, empty text for the ordinary one, or None if it shows none."""
    if product == "jenkins":  # Weekly releases have two numbers.
        return "lts" if version.count(".") > 1 else ""
    return None


def _read_version(text: str, *, is_vendor_build: bool) -> str:
    if re.search(VAGUE_VERSION, text) or not (match := _UPSTREAM.match(text[:64])):
        return ""
    if is_vendor_build and (build := _VENDOR_BUILD.match(text[:64], match.end())):
        with suppress(ValueError):
            parse_version(match[1] + build[0], "server")
            return match[1] + build[0]
    return match[1]


def describe_product(name: str, pack: Pack, cpes: Iterable[Cpe] = ()) -> Software:
    """Collect a product's names from the inventory's normalizer, the pack and a scanner's `cpes`."""
    usual = products.normalize_product(name)
    listed = pack.find_product(usual) or pack.find_product(name)
    aliases = [usual, *((listed, *pack.products[listed].aliases) if listed else ())]
    cpes = [*cpes, *(cpe for alias in aliases for cpe in products.find_cpes(alias))]
    pairs = [(cpe.vendor, cpe.product) for cpe in cpes]
    pairs += [alias.partition("/")[::2] for alias in aliases if "/" in alias]
    if not pairs and " " in usual:  # As in `Fortinet FortiOS`.
        pairs.append(usual.partition(" ")[::2])
    return Software(
        listed or normalize_product(usual),
        frozenset(normalize_product(alias) for alias in aliases if "/" not in alias),
        frozenset((normalize_product(vendor), normalize_product(product)) for vendor, product in pairs),
        bool(listed or cpes or products.is_known_product(usual)),
    )


def _mentions(fingerprint: Fingerprint, pack: Pack) -> Iterator[tuple[str, str, Build, list[Cpe]]]:
    """Yield names with their versions, builds and CPEs. HTTP responses are newest, so they come first."""
    server, banner = fingerprint.server or "", fingerprint.banner or ""

    def find_build(version: str) -> Build:
        # Text before the version may be a host name such as `debian`.
        remarks = banner.partition(version)[2].partition("\n")[0][:60] if version else ""
        return max(products.find_build(version), products.find_build(remarks))

    for name, version in _PRODUCT_TOKEN.findall(server):
        yield name, version, max(find_build(version), Build(products.find_build(server).distribution)), []
    if products.is_known_product(server):
        yield server, "", Build(), []
    for name, version in (fingerprint.technologies or {}).items():
        text = (version or "") if products.has_comparable_version(name) else ""
        yield name, text, products.find_build(text), []
    cpes = [products.parse_cpe(each) for each in fingerprint.cpe]
    if fingerprint.product:
        version = fingerprint.version or ""
        own = [cpe for cpe in cpes[:1] if cpe.part == "a" and version.startswith(cpe.version)]
        builds = [Build(cpe.vendor, cpe.update) for cpe in cpes if cpe.part == "o" and not cpe.product]
        yield fingerprint.product, version, max([find_build(version), *builds]), own
        cpes = cpes[len(own) :]
    for cpe in cpes:
        if cpe.version and cpe.product != "linux_kernel":
            yield pack.find_product(f"{cpe.vendor}/{cpe.product}") or cpe.product, cpe.release, Build(), [cpe]
    for name, version in _PRODUCT_TOKEN.findall(banner.partition("\n")[0][:200]):
        if pack.find_product(name) or products.is_known_product(name):
            yield name, version, find_build(version), []


def identify(fingerprint: Fingerprint, pack: Pack, aliases: Mapping[str, str]) -> list[Software]:
    """Return each product that a service runs. `aliases` has the names that analysts have bound."""
    found: dict[str, Software] = {}
    hints = [fingerprint.server or "", *(each for each in fingerprint.cpe if each.startswith("cpe:/o"))]
    system = "windows" if "for_Windows" in (fingerprint.banner or "") else name_system(" ".join(hints))
    for reported, reported_version, build, cpes in _mentions(fingerprint, pack):
        name, text = products.normalize_software(reported, reported_version)
        is_fork = name != products.normalize_product(reported)
        new = describe_product(aliases.get(normalize_product(name), name), pack, () if is_fork else cpes)
        if new.product == "exim" and text:  # Release 4.90.1 calls itself 4.90_1.
            text = text.replace("_", ".")
        # After the version of a product in the pack, a suffix is always a packager's.
        is_vendor_build = not build.distribution and new.product not in pack.products
        version = _read_version(text or "", is_vendor_build=is_vendor_build)
        parts = pack.products[new.product].version_parts if new.product in pack.products else 2
        is_whole = version.count(".") + 1 >= parts
        new = replace(new, version=version if is_whole else "", release=version, build=build)
        old = found.get(new.product) or next((each for each in found.values() if each.cpes & new.cpes), new)
        first = old if old.version or (old.release and not new.version) else new
        best = max(each.build for each in (old, new) if each.version == first.version)
        found[old.product] = replace(
            first,
            product=old.product,
            names=old.names
            | new.names
            | {alias for alias, target in aliases.items() if target == new.product},
            cpes=old.cpes | new.cpes,
            is_known=old.is_known or new.is_known,
            build=best,
            system=name_system(best.distribution) or system,
        )
    return list(found.values())
