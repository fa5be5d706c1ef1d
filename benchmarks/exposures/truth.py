"""Which CVEs affect a version, from sources that are not loaded and with none of Runlane's readers."""

import gzip
import json
import operator
import re
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

_OPERATORS = {"=": operator.eq, "<": operator.lt, "<=": operator.le, ">=": operator.ge, "!<": operator.ge}


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)))


def read_nginx(data: Path, text: str) -> dict[str, bool]:
    """Read nginx's security advisories page. Flaws that need Windows are left out."""
    page = (data / "nginx.org/xml/en/security_advisories.xml").read_text()
    version, found = _numbers(text), {}
    for item in ET.fromstring(re.sub(r"&\w+;", "", page)).iter("item"):  # noqa: S314  # The user's own file.
        spans = [each.split("-") for each in item.get("vulnerable", "").split(",")]
        if item.get("cve") and "Windows" not in spans[0][0]:
            fixes = [_numbers(each) for each in item.get("good", "").split(",")]
            is_fixed = any(fix[:2] == version[:2] and fix <= version for fix in fixes)
            is_listed = spans == [["all"]] or any(
                _numbers(span[0]) <= version <= _numbers(span[-1]) for span in spans
            )
            found[f"CVE-{item.get('cve')}"] = is_listed and not is_fixed
    return found


def read_apache(data: Path, text: str) -> dict[str, bool]:
    """Read the records behind Apache's page for 2.4. Flaws that need Windows are left out."""
    version, found = _numbers(text), {}
    for path in (data / "httpd-site/content/security/json").glob("CVE-*.json"):
        record = json.loads(path.read_text())
        record = record.get("containers", {}).get("cna", record)
        fixes = re.findall(r"(2\.4\.\d+) released", str(record.get("timeline")))
        if fixes and "windows" not in str(record.get("title") or record.get("CVE_data_meta")).lower():
            found[path.stem] = version < min(map(_numbers, fixes)) and _is_listed(record, version)
    return found


def _is_listed(record: Any, version: tuple[int, ...]) -> bool:
    if "affected" in record:  # CVE JSON 5. The release with the fix ends a range.
        return any(
            _numbers(each["version"]) <= version
            for product in record["affected"]
            for each in product["versions"]
            if each["status"] == "affected"
        )
    entries = record["affects"]["vendor"]["vendor_data"][0]["product"]["product_data"][0]["version"][
        "version_data"
    ]
    exact: list[bool] = []
    bounds: list[bool] = []
    for each in entries:
        sign = each["version_affected"].lstrip("?")
        matches = [_OPERATORS[sign](version, _numbers(value)) for value in each["version_value"].split(",")]
        (exact if sign == "=" else bounds).append(any(matches))
    return any(exact) or (bool(bounds) and all(bounds))


def read_changelog(package: str) -> set[str]:
    """Return the CVEs that an installed Debian package's changelog names."""
    text = gzip.decompress(Path("/usr/share/doc", package, "changelog.Debian.gz").read_bytes())
    return set(re.findall(r"CVE-\d{4}-\d+", text.decode(errors="replace")))
