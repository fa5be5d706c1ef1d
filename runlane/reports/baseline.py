"""Comparison of a report's findings with those of an earlier JSON report, the baseline.

Findings are matched by check and place instead of by ID, because a CI machine starts with an empty database.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from runlane.scanning.tools.finding_identity import PER_FOLDER, PER_SITE, find_token_start, identify_path
from runlane.scanning.tools.records import SEVERITIES

type Finding = Mapping[str, Any]
"""An entry of `findings` in a JSON report."""


@dataclass(frozen=True, slots=True)
class _Risk:
    severity: int
    is_exploited: bool
    is_certain: bool
    variables: frozenset[str]
    """The names in an exposed environment file."""

    @classmethod
    def of(cls, finding: Finding) -> _Risk:
        severity = -SEVERITIES.index(finding["severity"])
        summary = (finding.get("evidence") or "").partition("\n\n")[0]
        variables = frozenset(re.findall(r"(?m)^[\w.-]+(?==\*\*\*$)", summary))
        return cls(severity, finding["is_exploited"], not is_possible(finding), variables)

    def covers(self, other: _Risk) -> bool:
        return (
            self.severity >= other.severity
            and self.is_exploited >= other.is_exploited
            and self.is_certain >= other.is_certain
            and self.variables >= other.variables
        )


class Baseline:
    """The findings of an earlier report, including its accepted risks and false positives.

    Raises:
        KeyError, TypeError, ValueError, AttributeError: `report` is not a JSON report.
    """

    def __init__(self, report: Mapping[str, Sequence[Finding]]) -> None:
        self._risks: dict[tuple[object, ...], list[_Risk]] = {}
        for finding in (*report["findings"], *report["suppressed"]):
            for place in _list_places(finding, with_evidence=PER_SITE not in finding.get("tags", ())):
                self._risks.setdefault(place, []).append(_Risk.of(finding))

    def list_new(self, findings: Iterable[Finding]) -> list[Finding]:
        """Return the findings that the baseline has on none of their hosts, or only with a lower risk."""
        return [
            finding
            for finding in findings
            if not any(
                known.covers(_Risk.of(finding))
                for place in _list_places(finding, with_evidence=True)
                for known in self._risks.get(place, ())
            )
        ]


def is_possible(finding: Finding) -> bool:
    return bool(finding["verdict"] == "possible")


def _list_places(finding: Finding, *, with_evidence: bool) -> list[tuple[object, ...]]:
    """Return a finding's identities. A baseline without digests identifies a secret only `with_evidence`."""
    # A query may hold a random payload, and any of its hosts may be the one that a finding is named after.
    tags = finding.get("tags", ())
    paths = {identify_path(urlsplit(finding["url"] or "").path, tags)}
    if PER_FOLDER in tags:  # Without the folder's listing, each of its files is a finding.
        paths.update(urlsplit(each["matched_at"] or "").path for each in finding["matches"])
    details: list[object] = [(path, finding["discriminator"]) for path in paths]
    if with_evidence and (start := find_token_start(finding.get("evidence"))):
        details.append(start)
    where = (finding["check_id"], finding["protocol"], finding["port"])
    return [(host, *where, detail) for host in {finding["host"], *finding["hosts"]} for detail in details]
