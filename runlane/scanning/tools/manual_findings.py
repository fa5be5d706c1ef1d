"""Findings that people report, such as those of a penetration test: entered by hand, or rows of a CSV file.

Sources of the column names: Runlane's own CSV files, and DefectDojo's "Generic Findings Import".
"""

import csv
import io
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlsplit

from runlane.core.csv_cells import read_csv_cell
from runlane.core.errors import Invalid
from runlane.core.hosts import normalize_host
from runlane.core.names import MANUAL_TOOL
from runlane.core.redaction.scrub import scrub_text
from runlane.core.severities import RecordSeverity
from runlane.scanning.tools.adapters.adapter import RawRecord
from runlane.scanning.tools.records import MAX_EVIDENCE_LENGTH, MalformedRecord, digest, parse_sent_url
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
"""Each field's column headings, in lower case and without punctuation. The first that has a value is used."""
_REQUIRED: Final = {"name": "Title", "severity": "Severity", "location": "Location"}
_TRUE, _FALSE = ("true", "t", "yes", "1"), ("false", "f", "no", "0")
_OPEN_VALUES: Final = {
    "status": ("open", "confirmed", "new", "active", "verified"),
    "Active": _TRUE,
    "FalsePositive": _FALSE,
    "Duplicate": _FALSE,
    "IsMitigated": _FALSE,
}
_DELIMITERS: Final = ",;\t"
_EXCEL_HINT: Final = re.compile(r"\Asep=.(?=\r?\n)")
_MAX_HEADER_LENGTH: Final = 10_000


def _read_header(text: str) -> tuple[str, list[str]]:
    """Return the delimiter and the normalized headings."""
    line = next(iter(_EXCEL_HINT.sub("", text[:_MAX_HEADER_LENGTH]).lstrip().splitlines()), "")
    delimiter = max(_DELIMITERS, key=line.count)
    return delimiter, [_normalize(each) for each in line.split(delimiter)]


def _normalize(heading: str) -> str:
    return re.sub("[^a-z0-9]", "", heading.lower())


def is_csv(text: str) -> bool:
    """Return whether the first line has several columns, of which one is a required one."""
    headings = _read_header(text)[1]
    known = {heading for name in _REQUIRED for heading in _HEADINGS[name].split()}
    is_markup = text[:_MAX_HEADER_LENGTH].lstrip().startswith(("{", "[", "<"))
    return not is_markup and len(headings) > 1 and not known.isdisjoint(headings)


def read_rows(text: str) -> Iterator[tuple[int, dict[str, str] | None]]:
    """Yield each row's first line number and its values by field name, or None if it has too many cells.

    Raises:
        Invalid: `import.malformed`, a required column is missing or the quoting is wrong.
    """
    source = io.StringIO(_EXCEL_HINT.sub("", text), newline="")
    reader = csv.reader(source, delimiter=_read_header(text)[0], strict=True)
    headings: list[str] = []
    next_line = 1
    try:
        for cells in reader:
            line, next_line = next_line, reader.line_num + 1
            if not any(map(str.strip, cells)):
                continue
            if not headings:
                headings = list(map(_normalize, cells))
                _require_columns(headings)
            elif any(cells[len(headings) :]):
                yield line, None
            else:
                row = dict(zip(headings, (read_csv_cell(cell).strip() for cell in cells), strict=False))
                found = {name: filter(None, map(row.get, each.split())) for name, each in _HEADINGS.items()}
                yield line, {name: value for name, values in found.items() if (value := next(values, ""))}
    except csv.Error as error:
        detail = (
            f"Nothing was imported. Fix line {next_line}: The CSV is malformed: {error}. Check its quotes."
        )
        raise Invalid(detail, code="import.malformed") from error


def _require_columns(headings: list[str]) -> None:
    if missing := [
        each for name, each in _REQUIRED.items() if set(_HEADINGS[name].split()).isdisjoint(headings)
    ]:
        raise Invalid(
            f"Nothing was imported. The first row lacks these columns: {', '.join(missing)}. "
            "A CSV file of findings needs Title, Severity and Location.",
            code="import.malformed",
        )


def read_finding(values: Mapping[str, str]) -> RawRecord:
    """Convert texts, named by the keys of `_HEADINGS`, to the input of `parse_finding_record`.

    Unless `check` is given, the title identifies the finding at its location, whatever its case.

    Raises:
        MalformedRecord: With the offending value and a remedy.
    """
    _require_open(values)
    if not 0 < len(name := " ".join(values.get("name", "").split())) <= MAX_NAME_LENGTH:
        raise _invalid("title", name, f"Use 1 to {MAX_NAME_LENGTH} characters.")
    severity = values.get("severity", "").lower().replace("informational", "info")
    if severity not in list(RecordSeverity):
        raise _invalid("severity", values.get("severity", ""), f"Use one of: {', '.join(RecordSeverity)}.")
    slug = "-".join(re.findall("[a-z0-9]+", name.lower()))[:60]
    impact = values.get("impact") and f"Impact: {values['impact']}"
    return {
        "check": values.get("check") or f"{MANUAL_TOOL}:{slug}-{digest(name.casefold()).hex()[:8]}",
        "name": name,
        "severity": severity,
        "description": _fit_evidence("\n\n".join(filter(None, (values.get("description"), impact)))),
        **{key: _fit_evidence(values.get(key, "")) for key in ("evidence", "reproduction", "remediation")},
        **{key: values.get(key) for key in ("discriminator", "cvss_vector", "verdict")},
        "references": re.findall(r"https?://[^\s\"<>]*[^\s\"<>,;.]", values.get("references", "")),
        "cve": re.findall("CVE-[0-9]{4}-[0-9]+", values.get("cve", "").upper()),
        "cwe": [f"CWE-{number}" for number in re.findall("[1-9][0-9]*", values.get("cwe", ""))],
        "cvss_score": _read_score(values.get("cvss_score", "")),
        "tags": values.get("tags", "").replace(",", " ").split(),
        **_read_location(values),
    }


def read_date(text: str | None) -> datetime | None:
    """Parse an ISO time, MM/DD/YYYY or DD.MM.YYYY, by default in UTC. Raises `MalformedRecord`."""
    if not text:
        return None
    for pattern in (None, "%m/%d/%Y", "%d.%m.%Y"):
        with suppress(ValueError):
            time = datetime.strptime(text, pattern) if pattern else datetime.fromisoformat(text)  # noqa: DTZ007
            if 1970 < time.year < 9999:
                return time.replace(tzinfo=time.tzinfo or UTC)
    raise _invalid("date", text, "Use YYYY-MM-DD.")


def _invalid(field: str, value: str, remedy: str) -> MalformedRecord:
    problem = f"{scrub_text(value[:1000])!r:.60} is invalid" if value else "is missing"
    return MalformedRecord(f"The {field} {problem}. {remedy}")


def _require_open(values: Mapping[str, str]) -> None:
    if "verdict" in values and ("product" in values or values["verdict"] != "possible"):
        raise MalformedRecord("The row is an exposure, which comes from CVE data. Scan the host instead.")
    for name, accepted in _OPEN_VALUES.items():
        if (value := values.get(name, accepted[0])).lower() not in accepted:
            raise MalformedRecord(
                f"Only open findings are imported, but {name} is {value!r:.40}. "
                f"To import the row, set it to {accepted[0]}."
            )


def _read_location(values: Mapping[str, str]) -> RawRecord:
    text = values.get("location", "")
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
    number = str(port) if port is not None else values.get("port")
    if number and not (re.fullmatch("[0-9]{1,5}", number) and 0 < int(number) <= 65_535):
        raise _invalid("port", number, "Use a number from 1 to 65535.")
    protocol = "udp" if "udp" in (parts.scheme, values.get("protocol", "").lower()) else "tcp"
    # Without a scheme, a path makes no URL. It still tells findings apart.
    path = parts.path.rstrip("/")
    return {"host": host, "port": number and int(number), "protocol": protocol} | (
        {"matched_at": text, "discriminator": path} if path else {}
    )


def _read_score(text: str) -> float | None:
    if not text:
        return None
    with suppress(ValueError):
        if 0 <= (score := float(text.replace(",", "."))) <= 10:
            return score
    raise _invalid("CVSS score", text, "Use a number from 0 to 10.")


def _fit_evidence(text: str) -> str:
    return shorten(text, MAX_EVIDENCE_LENGTH, f"… (cut from {len(text):,} characters)")
