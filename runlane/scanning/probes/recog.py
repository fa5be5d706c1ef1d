"""Optional product fingerprints from Recog, which Rapid7 maintains under the BSD 2-Clause licence.

They apply where the built-in patterns name no product. Source: Recog, `xml/fingerprints.xsd`.
"""

import re
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET

from runlane.core.errors import Invalid
from runlane.scanning.tools.products import is_known_product

SOURCES: Final = {
    "ssh": ("ssh_banners.xml", r"SSH-[\d.]+-"),
    "ftp": ("ftp_banners.xml", r"220[ -]"),
    "smtp": ("smtp_banners.xml", r"220[ -]"),
    "imap": ("imap_banners.xml", r"\* OK "),
    "pop3": ("pop_banners.xml", r"\+OK "),
    "header:server": ("http_servers.xml", ""),
    "header:www-authenticate": ("http_wwwauth.xml", ""),
    "title": ("html_title.xml", ""),
}
"""For each source of text, its file and the prefix that the file's patterns leave out."""

_FLAGS: Final = {"REG_ICASE": re.IGNORECASE, "REG_DOT_NEWLINE": re.DOTALL, "REG_MULTILINE": re.DOTALL}
_MAX_TEXT: Final = 256


@dataclass(frozen=True, slots=True)
class RecogFingerprint:
    pattern: re.Pattern[str]
    parameters: dict[str, int | str]
    """Each value is a constant, or the number of the group that captures it."""


FINGERPRINTS: Final[dict[str, list[RecogFingerprint]]] = {}
"""The fingerprints in use, by source. The launcher fills this before it forks the probes."""


def read_fingerprints(folder: Path) -> tuple[dict[str, list[RecogFingerprint]], int]:
    """Read Recog's `xml` folder. Return the fingerprints by source, and how many Python cannot compile.

    Raises:
        Invalid: A file is missing or malformed.
    """
    fingerprints: dict[str, list[RecogFingerprint]] = {source: [] for source in SOURCES}
    skipped = 0
    for source, (name, _) in SOURCES.items():
        try:
            root = ET.parse(folder / name)  # noqa: S314  # The worker's operator installed the file.
        except (OSError, ET.ParseError) as error:
            detail = f"Cannot read {folder / name}: {error}. Set RUNLANE_RECOG_DIR to Recog's xml folder."
            raise Invalid(detail) from error
        for element in root.iterfind("fingerprint"):
            try:
                fingerprints[source].append(_compile(element))
            except (re.error, FutureWarning, KeyError, ValueError):
                skipped += 1
    return fingerprints, skipped


def _compile(element: ET.Element) -> RecogFingerprint:
    flags = sum({flag for name, flag in _FLAGS.items() if name in element.get("flags", "")})
    with warnings.catch_warnings(action="error"):  # Python only warns about POSIX character classes.
        pattern = re.compile(element.attrib["pattern"], flags)
    items = (item.attrib for item in element.iterfind("param"))
    return RecogFingerprint(pattern, {item["name"]: int(item["pos"]) or item["value"] for item in items})


def find_product(source: str, text: str) -> tuple[str, str | None, str | None] | None:
    """Return the product, version and CPE `vendor:product` of the first fingerprint that matches, if any."""
    if source not in FINGERPRINTS:
        return None
    line = re.sub(f"^{SOURCES[source][1]}", "", text[:_MAX_TEXT]).partition("\n")[0].strip()
    for fingerprint in FINGERPRINTS[source]:
        if match := fingerprint.pattern.search(line):
            found = {
                name: match[at] if isinstance(at, int) else at for name, at in fingerprint.parameters.items()
            }
            kind = "service" if "service.product" in found else "hw"
            if not (product := found.get(f"{kind}.product")):
                return None
            vendor = found.get(f"{kind}.vendor") or ""
            if not is_known_product(product) and product.lower() not in vendor.lower():
                product = f"{vendor} {product.removeprefix(vendor).strip()}".strip()  # Many are just "FTP".
            cpe = ":".join(found.get("service.cpe23", "").split(":")[2:4])
            return product[:100], found.get("service.version"), cpe or None
    return None
