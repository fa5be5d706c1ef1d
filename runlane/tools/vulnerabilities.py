import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from runlane.tools.records import Fields, MalformedRecord, digest


class Severity(StrEnum):
    """The severity of a finding, in ascending order."""

    INFO = "info"
    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"
    CRITICAL = "critical"


SEVERITIES: Final = frozenset(severity.value for severity in Severity)


@dataclass(frozen=True, slots=True)
class FindingRecord:
    """A finding at one URL. The natural key is `key`, the hash of check, host, port, path and query."""

    key: bytes
    check: str
    name: str
    severity: Severity
    url: str
    host: str
    port: int
    description: str | None
    evidence: str | None
    """The tool is expected to mask secrets."""
    remediation: str | None
    references: tuple[str, ...]
    cwe: tuple[str, ...]


def parse_finding_record(raw: object) -> FindingRecord:
    """Parse a finding. Host and port are always derived from its URL."""
    fields = Fields.from_raw(raw)
    check = fields.text("check", 200)
    if not _CHECK.fullmatch(check):
        raise MalformedRecord("Field 'check' must be a lower-case identifier.")
    url = fields.url("url")
    return FindingRecord(
        key=digest(check, url.host, url.port, url.path, url.query),
        check=check,
        name=fields.text("name", 500),
        severity=Severity(fields.one_of("severity", SEVERITIES)),
        url=str(url),
        host=url.host,
        port=url.port,
        description=fields.excerpt("description", 4_000),
        evidence=fields.excerpt("evidence", 500),
        remediation=fields.excerpt("remediation", 4_000),
        references=fields.texts("references", 1_000, 20),
        cwe=_parse_cwe(fields),
    )


def _parse_cwe(fields: Fields) -> tuple[str, ...]:
    weaknesses = fields.texts("cwe", 20, 20)
    if not all(_CWE.fullmatch(weakness) for weakness in weaknesses):
        raise MalformedRecord("Field 'cwe' must contain identifiers such as CWE-79.")
    return weaknesses
