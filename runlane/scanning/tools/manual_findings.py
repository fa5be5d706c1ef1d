"""Findings that people report, such as those of a penetration test: entered by hand, or rows of a CSV file.

Sources of the column names: Runlane's own CSV files, and DefectDojo's "Generic Findings Import".
"""

import re
import unicodedata
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from runlane.core.csv_tables import Header, MalformedTable, find_header, normalize_heading
from runlane.core.hosts import normalize_host
from runlane.core.names import MANUAL_TOOL
from runlane.core.redaction.scrub import scrub_text
from runlane.core.severities import RecordSeverity
from runlane.scanning.tools.adapters.adapter import RawRecord
from runlane.scanning.tools.records import (
    CHECK_ID,
    MAX_EVIDENCE_LENGTH,
    MAX_TAGS,
    MalformedRecord,
    SkippedRecord,
    digest,
    parse_sent_url,
)
from runlane_sdk._values.text import shorten

MAX_NAME_LENGTH: Final = 500

_HEADINGS: Final = {
    "name": "name title finding",
    "severity": "severity",
    "location": "location url endpoint host",
    "port": "port",
    "protocol": "protocol",
    "description": "description",
    "impact": "impact",
    "evidence": "evidence",
    "reproduction": "reproduction stepstoreproduce",
    "remediation": "remediation mitigation",
    "references": "references referenceurls",
    "cve": "cve vulnerabilityid",
    "cwe": "cwe cweid",
    "cvss_score": "cvssscore cvssv3score",
    "cvss_vector": "cvssvector cvssv3",
    "tags": "tags",
    "date": "lastseen date",
    "check": "checkid",
    "discriminator": "discriminator",
    "verdict": "verdict",
    "product": "product",
    "status": "status",
    "Active": "active",
    "FalsePositive": "falsepositive",
    "Duplicate": "duplicate",
    "IsMitigated": "ismitigated",
}
_COLUMNS: Final = {name: headings.split() for name, headings in _HEADINGS.items()}
_REQUIRED: Final = {"name": "Title", "severity": "Severity", "location": "Location"}
_TRUE, _FALSE = ("true", "t", "yes", "y", "1"), ("false", "f", "no", "n", "0")
_ENDED: Final = (
    "accepted", "acceptedrisk", "closed", "done", "duplicate", "falsepositive", "fixed", "inactive",
    "mitigated", "outofscope", "remediated", "resolved", "riskaccepted", "wontfix",
)  # fmt: skip
_STATUS_VALUES: Final = {
    "status": (("open", "confirmed", "new", "active", "verified"), _ENDED),
    "Active": (_TRUE, _FALSE),
    "FalsePositive": (_FALSE, _TRUE),
    "Duplicate": (_FALSE, _TRUE),
    "IsMitigated": (_FALSE, _TRUE),
}
"""For each field, the values of an open finding and those of any other."""
_EXPOSURE_VERDICTS: Final = ("confirmed", "likely")
_SEVERITY_NAMES: Final = {
    "informational": "info",
    "information": "info",
    "none": "info",
    "moderate": "medium",
}
_REFERENCE: Final = r'https?://[^\s"<>]*[^\s"<>,;.|]'
_CVE: Final = re.compile(r"(?i)CVE[\W_]{0,3}([0-9]{4})[\W_]{1,3}([0-9]+)")  # Documents have other dashes.
_HOST: Final = re.compile(r"[\w-]+[.:][\w.:-]+|\[[\w:.]+\](?::[0-9]+)?")
_PLACEHOLDERS: Final = frozenset({"-", "--", "–", "—", "?", "n/a", "#n/a", "na", "none", "null", "unknown"})
"""What people write into an optional cell that has no value."""

type Warn = Callable[[str], None]
"""Takes a sentence about an optional value that was left out."""


def find_finding_header(text: str) -> Header | None:
    """Return the header of a table that has several columns, of which one is a required one."""
    header = find_header(text, _COLUMNS)
    return header if header and header.headings[1:] and header.positions.keys() & _REQUIRED else None


def read_rows(text: str) -> Iterator[tuple[int, dict[str, str] | None]]:
    """Yield each row's first line number and its values by field name, or None if it has too many cells.

    Raises:
        MalformedTable: A required column is missing, a finding is above the header, or the quoting is wrong.
    """
    header = find_header(text, _COLUMNS)
    missing = [label for name, label in _REQUIRED.items() if header is None or name not in header.positions]
    if header is None or missing:
        raise MalformedTable(
            header.line if header else 1,
            f"The header lacks these columns: {', '.join(missing)}. "
            "A CSV file of findings needs Title, Severity and Location.",
        )
    for row in header.read_rows(text):
        values = {
            name: value
            for name, value in header.read(row).items()
            if name in _REQUIRED or value.lower() not in _PLACEHOLDERS
        }
        if row.line > header.line:
            yield row.line, None if row.cells[len(header.headings) :] else values
        elif values.keys() >= _REQUIRED.keys() and _read_severity(values["severity"]):
            raise MalformedTable(row.line, "This finding is above the header. Move the header to the top.")


def read_finding(values: Mapping[str, str], warn: Warn) -> RawRecord:
    """Convert texts, named by the keys of `_HEADINGS`, to the input of `parse_finding_record`.

    Unless `check` is given, the title identifies the finding at its location, whatever its case.

    Raises:
        MalformedRecord: A required value is invalid. The message has the value and a remedy.
        SkippedRecord: The row is no open finding.
    """
    _require_open(values, warn)
    name = " ".join(unicodedata.normalize("NFC", values.get("name", "")).split())
    if not 0 < len(name) <= MAX_NAME_LENGTH:
        raise _invalid("title", name, f"Use 1 to {MAX_NAME_LENGTH} characters.")
    if (severity := _read_severity(values.get("severity", ""))) is None:
        raise _invalid("severity", values.get("severity", ""), f"Use one of: {', '.join(RecordSeverity)}.")
    slug = "-".join(re.findall("[a-z0-9]+", name.lower()))[:60]
    impact = values.get("impact") and f"Impact: {values['impact']}"
    return {
        "check": _read_check(values.get("check", ""), warn)
        or f"{MANUAL_TOOL}:{slug}-{digest(name.casefold()).hex()[:8]}",
        "name": name,
        "severity": severity,
        "description": _fit_evidence("\n\n".join(filter(None, (values.get("description"), impact)))),
        **{key: _fit_evidence(values.get(key, "")) for key in ("evidence", "reproduction", "remediation")},
        **{key: values.get(key) for key in ("discriminator", "cvss_vector")},
        "verdict": values.get("verdict", "").lower() or None,
        "references": re.findall(_REFERENCE, re.sub("[,;|](?=https?://)", " ", values.get("references", ""))),
        "cve": _read_cves(values.get("cve", ""), warn),
        "cwe": _read_cwes(values.get("cwe", ""), warn),
        "cvss_score": _read_score(values.get("cvss_score", ""), warn),
        "tags": _read_tags(values.get("tags", ""), warn),
        **_read_location(values, warn),
    }


def split_locations(text: str) -> list[str]:
    """Return the URLs or the hosts in a cell. A space or a comma can also be a part of one URL."""
    lines = filter(None, (line.strip(" ,;") for line in text.splitlines()))
    return [location for line in lines for location in _split_line(line)] or [text]


def _split_line(text: str) -> list[str]:
    parts = re.split(r"[,;]?\s+" if "?" in text else r"[,;]?\s+|[,;]", text)
    kinds = ["url" if re.match("(?i)https?://", each) else _HOST.fullmatch(each) and "host" for each in parts]
    # After a space, a name such as `file.pdf` is more likely the end of a URL than a host.
    is_list = len(set(kinds)) == 1 or not re.search(r"[^,;\s]\s|[,;]\S", text)
    return parts if all(kinds) and is_list else [text]


def _read_cves(text: str, warn: Warn) -> list[str]:
    found = _CVE.findall(text)
    if text and len(found) < max(1, text.upper().count("CVE")):
        warn(describe_omission("CVE", _CVE.sub("", text).strip(" ,;"), "Use the form CVE-2021-44228."))
    return [f"CVE-{year}-{number}" for year, number in found]


def _read_cwes(text: str, warn: Warn) -> list[str]:
    """Return the CWEs in a list. Beside words, a number counts only after `CWE` or at an entry's start."""
    start = (
        r"(?i)(?:CWE[\W_]{0,3}|(?:^|[,;/\n] *)(?![0-9]+-?[a-z]))" if re.search("[A-Za-z]", text) else r"\b"
    )
    found = re.findall(rf"{start}([1-9][0-9]*)", text)
    if text.strip("0") and not found:  # DefectDojo writes 0 for none.
        warn(describe_omission("CWE", text, "Use the form CWE-79."))
    return [f"CWE-{number}" for number in found]


def _read_tags(text: str, warn: Warn) -> list[str]:
    tags = list(dict.fromkeys(re.findall(r"[^\s,;]+", text)))
    if tags[MAX_TAGS:]:
        warn(f"A finding can have {MAX_TAGS} tags, so the others were left out.")
    return tags[:MAX_TAGS]


def _read_severity(text: str) -> str | None:
    severity = _SEVERITY_NAMES.get(text.lower(), text.lower())
    return severity if severity in list(RecordSeverity) else None


def describe_omission(field: str, value: str, remedy: str) -> str:
    return f"The {field} {scrub_text(value[:1000])!r:.60} is invalid, and was left out. {remedy}"


def _invalid(field: str, value: str, remedy: str) -> MalformedRecord:
    problem = f"{scrub_text(value[:1000])!r:.60} is invalid" if value else "is missing"
    return MalformedRecord(f"The {field} {problem}. {remedy}")


def _require_open(values: Mapping[str, str], warn: Warn) -> None:
    verdict = values.get("verdict", "").lower()
    if verdict in _EXPOSURE_VERDICTS or (verdict == "possible" and "product" in values):
        raise SkippedRecord("The row is an exposure, which comes from CVE data. Scan the host instead.")
    for name, (open_values, other_values) in _STATUS_VALUES.items():
        value = values.get(name, open_values[0])
        if normalize_heading(value) in other_values:
            raise SkippedRecord(
                f"Only open findings are imported, but {name} is {value!r:.40}. "
                f"To import the row, set it to {open_values[0]}."
            )
        if normalize_heading(value) not in open_values:
            warn(describe_omission(name, value, "The finding was imported as open."))


def _read_check(text: str, warn: Warn) -> str | None:
    if text and not CHECK_ID.fullmatch(text):
        warn(describe_omission("check ID", text, "The title identifies the finding."))
        return None
    return text


def _read_port(text: str, warn: Warn) -> tuple[int | None, str | None]:
    """Return the number and the protocol in a cell such as `53` or `53/udp`."""
    match = re.fullmatch(r"([0-9]{1,5})(?:[.,]0+)?(?: ?/ ?(tcp|udp))?", text.lower())
    if match and int(match[1]) <= 65_535:
        return int(match[1]) or None, match[2]  # Scanners write 0 for a finding of the whole host.
    if text:
        warn(describe_omission("port", text, "Use a number from 1 to 65535."))
    return None, None


def _read_location(values: Mapping[str, str], warn: Warn) -> RawRecord:
    if split_locations(text := values.get("location", ""))[1:]:
        raise _invalid("location", text, "Add one finding for each location.")
    try:
        if text.lower().startswith(("http://", "https://")):
            parse_sent_url(text)
            return {"url": text}
        with suppress(ValueError):
            text = f"[{normalize_host(text)}]" if text.count(":") > 1 else text
        parts = urlsplit(text if "://" in text else f"//{text}")
        host, port = normalize_host(parts.hostname or ""), parts.port
    except ValueError as error:
        remedy = "Use a URL, a host or host:port, such as https://example.com/login."
        raise _invalid("location", text, remedy) from error
    if port == 0:
        raise _invalid("port", "0", "Use a number from 1 to 65535.")
    port, suffix = (port, None) if port else _read_port(values.get("port", ""), warn)
    protocol = "udp" if "udp" in (parts.scheme, suffix, values.get("protocol", "").lower()) else "tcp"
    # Without a scheme, a path makes no URL. It still tells findings apart.
    path = parts.path.rstrip("/")
    return {"host": host, "port": port, "protocol": protocol} | (
        {"matched_at": text, "discriminator": path} if path else {}
    )


def _read_score(text: str, warn: Warn) -> float | None:
    if not text:
        return None
    with suppress(ValueError):
        if 0 <= (score := float(unicodedata.normalize("NFKC", text).replace(",", "."))) <= 10:
            return score
    warn(describe_omission("CVSS score", text, "Use a number from 0 to 10."))
    return None


def _fit_evidence(text: str) -> str:
    return shorten(text, MAX_EVIDENCE_LENGTH, f"… (cut from {len(text):,} characters)")
