"""Conversion of a report to SARIF. Source: OASIS Static Analysis Results Interchange Format 2.1.0."""

import hashlib
import re
from collections.abc import Iterator
from importlib.metadata import version
from typing import Final
from urllib.parse import quote, urlsplit

from runlane.core.hosts import format_endpoint
from runlane.inventory.lists.queries import Finding
from runlane.reports.model import FINDING_FIELDS, Report
from runlane.scanning.tools.finding_identity import identify_path
from runlane_sdk._values.text import shorten

_SCHEMA: Final = "https://docs.oasis-open.org/sarif/sarif/v2.1.0/errata01/os/schemas/sarif-schema-2.1.0.json"
_LEVELS: Final = {"critical": "error", "high": "error", "medium": "warning", "low": "note", "info": "note"}
_SCORES: Final = {"critical": "9.5", "high": "8.0", "medium": "5.5", "low": "2.0", "info": "0.0"}
"""SARIF has only three levels, so consumers derive the severity from a score in the matching CVSS range."""

MAX_RULE_DESCRIPTION: Final = 1_024
MAX_RULE_TAGS: Final = 10
"""GitHub shows this many, and rejects a log in which a rule has more than 20."""
MAX_GITHUB_RESULTS: Final = 25_000
"""GitHub rejects a log with more. Leaving results out would close their alerts."""

_RULE_FIELDS: Final = ("check_id", "name", "description", "remediation", "reference_urls", "tags")
_PROPERTIES: Final = tuple(name for name in FINDING_FIELDS if name not in _RULE_FIELDS)


def build_sarif(report: Report) -> dict[str, object]:
    """Convert a report to a SARIF log.

    Each vulnerability check becomes a SARIF rule, and each finding a result. Anything that was not scanned is
    listed in the log's notifications.
    """
    rules: dict[str, object] = {}
    for finding in (*report.findings, *report.suppressed):
        if finding.check_id not in rules:
            rules[finding.check_id] = _rule(finding)
    results = [_result(finding) | {"suppressions": []} for finding in report.findings]
    for finding in report.suppressed:
        reason = (finding.triage and finding.triage.reason) or finding.status
        suppression = {"kind": "external", "status": "accepted", "justification": reason}
        results.append(_result(finding) | {"suppressions": [suppression]})
    invocation = {
        "executionSuccessful": report.summary is None or report.summary.warning is None,
        "toolExecutionNotifications": [
            {"level": "warning", "message": _message(text)} for text in _notifications(report)
        ],
    }
    driver = {"name": "Runlane", "version": version("runlane"), "rules": list(rules.values())}
    run = {"tool": {"driver": driver}, "invocations": [invocation], "results": results}
    return {"$schema": _SCHEMA, "version": "2.1.0", "runs": [run]}


def _rule(finding: Finding) -> dict[str, object]:
    weaknesses = (f"external/cwe/{cwe.lower()}" for cwe in finding.cwe)
    tags = list(dict.fromkeys(("security", *weaknesses, *finding.tags)))[:MAX_RULE_TAGS]
    description = finding.description or finding.name
    uncut = [description] if description[MAX_RULE_DESCRIPTION:] else []
    return {
        "id": finding.check_id,
        "shortDescription": {"text": finding.name},
        "fullDescription": {"text": shorten(description, MAX_RULE_DESCRIPTION, "…")},
        "help": {"text": "\n".join([*uncut, finding.remediation or finding.name, *finding.reference_urls])},
        "defaultConfiguration": {"level": _LEVELS[finding.severity]},
        "properties": {"tags": sorted(tags), "security-severity": _SCORES[finding.severity]},
    }


def _result(finding: Finding) -> dict[str, object]:
    uri = _uri(finding)
    # Database IDs would change with every run on a fresh CI machine, and queries may hold random payloads.
    path = urlsplit(uri).path if finding.url else ""
    place = uri.partition("?")[0].removesuffix(path) + identify_path(path, finding.tags)
    identity = "\n".join([finding.check_id, place, finding.discriminator or ""])
    fingerprint = hashlib.sha256(identity.encode()).hexdigest()
    # GitHub rejects a whole log that has an absolute URI, and reads only its own kind of fingerprint.
    location = {"artifactLocation": {"uri": _to_relative(uri)}, "region": {"startLine": 1}}
    evidence = f"\nEvidence: {finding.evidence}" if finding.evidence else ""
    doubt = "" if finding.is_counted else " (possible)"
    return {
        "ruleId": finding.check_id,
        "level": _LEVELS[finding.severity],
        "message": _message(f"{finding.name}{doubt} at {finding.location}{evidence}"),
        "locations": [{"physicalLocation": location}],
        "partialFingerprints": {"runlane/v1": fingerprint, "primaryLocationLineHash": fingerprint},
        "properties": {name: value for name in _PROPERTIES if (value := getattr(finding, name)) is not None},
    }


def _uri(finding: Finding) -> str:
    if finding.url is not None:
        *origin, path = finding.url.split("/", 3)
        path = re.sub("%(?![0-9A-Fa-f]{2})", "%25", path)
        return "/".join([*origin, quote(path, safe="/?%:@!$&'()*+,;=")])
    if finding.port is not None:
        return f"{finding.protocol or 'tcp'}://{format_endpoint(finding.host, finding.port)}"
    return quote(finding.host)


def _to_relative(uri: str) -> str:
    """Turn the scheme into a path's first segment. Brackets are valid only around the host of a URI."""
    return uri.replace("://", "/", 1).replace("[", "%5B").replace("]", "%5D")


def _message(text: str) -> dict[str, str]:
    """Build a SARIF message from plain text, escaping characters that would form placeholders or links.

    Source: SARIF 2.1.0, sections 3.11.5 and 3.11.6.
    """
    text = text.replace("{", "{{").replace("}", "}}")
    return {"text": re.sub(r"[\\\[\]]", r"\\\g<0>", text) if "](" in text else text}


def _notifications(report: Report) -> Iterator[str]:
    yield from report.warnings
    if (count := len(report.findings) + len(report.suppressed)) > MAX_GITHUB_RESULTS:
        yield (
            f"GitHub accepts at most {MAX_GITHUB_RESULTS:,} results, and this log has {count:,}. "
            "Export each target or project on its own, and upload each under its own category."
        )
    if report.checks.unchecked:
        yield f"No check ran on: {', '.join(report.checks.unchecked)}"
    for gap in report.summary.gaps if report.summary else ():
        subjects = ", ".join(
            each.subject + (f" ({each.detail})" if each.detail else "") for each in gap.subjects
        )
        yield f"Step {gap.step_id}: {gap.description}. {gap.action}".rstrip() + (
            f" Jobs ({gap.jobs}): {subjects}" if subjects else ""
        )
