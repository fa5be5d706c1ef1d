"""The fingerprints of the feed `recog`, which Rapid7 maintains under the BSD 2-Clause licence.

They apply where no built-in marker matches. Source: Recog, `xml/fingerprints.xsd`.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, cast
from xml.etree import ElementTree as ET

import re2

from runlane.scanning.tools.products import find_name_of_cpe, is_known_product, normalize_product

FILE_NAME_PATTERN: Final = (
    r"(?:(?:ssh|ftp|smtp|imap|pop)_banners|http_(?:servers|wwwauth|cookies)|html_title)\.xml"
)

_PLACES: Final = {
    "ssh.banner": "greeting:ssh",
    "ftp.banner": "greeting:ftp",
    "smtp.banner": "greeting:smtp",
    "imap4.banner": "greeting:imap",
    "pop3.banner": "greeting:pop3",
    "http_header.server": "header:server",
    "http_header.wwwauth": "header:www-authenticate",
    "http_header.cookie": "cookie",
    "html_title": "title",
}
_GREETING_PREFIX: Final = re.compile(r"^(?:SSH-[\d.]+-|220[ -]|\* OK |\+OK )")  # The patterns leave it out.
_FLAGS: Final = {"REG_ICASE": "(?i)", "REG_DOT_NEWLINE": "(?s)", "REG_MULTILINE": "(?s)"}
_MAX_TEXT: Final = 256
_WEB_SERVERS: Final = ("Apache HTTP Server", "nginx")
"""A title does not identify these: they serve each other's default pages, and all listings look alike."""


@dataclass(frozen=True, slots=True)
class _Fingerprint:
    pattern: re.Pattern[str]
    parameters: Mapping[str, int | str]
    """Each value is a constant, or the number of the group that captures it."""


_FINGERPRINTS: Final[dict[str, list[_Fingerprint]]] = {}


def split_file(content: bytes) -> Iterator[dict[str, object]]:
    """Yield the `place`, `pattern` and `parameters` of each fingerprint in a file, or raise `ValueError`."""
    try:
        root = ET.fromstring(content)  # noqa: S314  # Expat limits entities and loads no external ones.
    except ET.ParseError as error:
        raise ValueError(str(error)) from error
    if place := _PLACES.get(root.get("matches", "")):
        for element in root.iterfind("fingerprint"):
            flags = "".join(flag for name, flag in _FLAGS.items() if name in element.get("flags", ""))
            parameters = {
                each.get("name", ""): int(each.get("pos", "0")) or each.get("value", "")
                for each in element.iterfind("param")
            }
            yield {"place": place, "pattern": flags + element.get("pattern", "$^"), "parameters": parameters}


def compile_fingerprint(entry: Mapping[str, Any]) -> _Fingerprint:
    """Compile an entry of `split_file` with RE2, which matches in linear time. Raises `ValueError`."""
    options = re2.Options()
    options.log_errors, options.max_mem = False, 1024 * 1024
    try:
        pattern = cast("re.Pattern[str]", re2.compile(entry["pattern"], options))
    except re2.error as error:
        raise ValueError(f"the pattern {entry['pattern']!r:.80} is not valid RE2 syntax") from error
    if any(isinstance(at, int) and not 0 < at <= pattern.groups for at in entry["parameters"].values()):
        raise ValueError(f"the pattern {entry['pattern']!r:.80} lacks a group that a parameter refers to")
    return _Fingerprint(pattern, entry["parameters"])


def use_fingerprints(entries: Iterable[Mapping[str, Any]]) -> None:
    """Replace the fingerprints of this process with entries that `compile_fingerprint` accepts."""
    _FINGERPRINTS.clear()
    for entry in entries:
        _FINGERPRINTS.setdefault(entry["place"], []).append(compile_fingerprint(entry))


def find_product(place: str, text: str) -> tuple[str, str | None, str | None] | None:
    """Return the product, version and CPE `vendor:product` of the first fingerprint that matches, if any."""
    if place.startswith("greeting:"):
        text = _GREETING_PREFIX.sub("", text)
    line = text[:_MAX_TEXT].partition("\n")[0].strip() + ("=" if place == "cookie" else "")
    for fingerprint in _FINGERPRINTS.get(place, ()) if line else ():
        if match := fingerprint.pattern.search(line):
            items = fingerprint.parameters.items()
            found = _describe({name: (match[at] or "") if isinstance(at, int) else at for name, at in items})
            return None if found and place == "title" and found[0] in _WEB_SERVERS else found
    return None


def _describe(found: Mapping[str, str]) -> tuple[str, str | None, str | None] | None:
    def read(name: str) -> str:  # A value may refer to others, as in `{hw.model} Router`.
        return re.sub(r"\{([\w.]+)\}", lambda other: found.get(other[1], ""), found.get(name, ""))

    # An operating system is the product only if it is a device's, or one that Runlane knows.
    cpes = {kind: ":".join(read(f"{kind}.cpe23").split(":")[2:4]) for kind in ("service", "os", "hw")}
    kinds = [kind for kind in ("service", "hw", "os") if read(f"{kind}.product")]
    kinds.sort(key=lambda kind: not find_name_of_cpe(cpes[kind]))
    if not kinds or (kinds[0] == "os" and not find_name_of_cpe(cpes["os"]) and "os.device" not in found):
        return None
    kind = kinds[0]
    product, vendor = read(f"{kind}.product"), read(f"{kind}.vendor")
    if not is_known_product(product) and product.lower() not in vendor.lower():
        product = f"{vendor} {product.removeprefix(vendor).strip()}".strip()  # Many are just "FTP".
    name = find_name_of_cpe(cpes[kind]) or normalize_product(product[:100])
    return name, read(f"{kind}.version") or None, cpes[kind] or None
