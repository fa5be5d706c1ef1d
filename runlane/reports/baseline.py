"""Comparison of a report's findings with those of an earlier JSON report, the baseline.

Findings are matched by check and place instead of by ID, because a CI machine starts with an empty database.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias
from urllib.parse import urlsplit

from runlane.scanning.tools.build_hashes import mask_build_hash
from runlane.scanning.tools.records import SEVERITIES

Finding: TypeAlias = Mapping[str, Any]
"""An entry of `findings` in a JSON report."""


@dataclass(frozen=True, slots=True)
class _Risk:
    severity: int
    is_exploited: bool
    is_certain: bool

    @classmethod
    def of(cls, finding: Finding) -> "_Risk":
        return cls(-SEVERITIES.index(finding["severity"]), finding["is_exploited"], not is_possible(finding))

    def covers(self, other: "_Risk") -> bool:
        return (
            self.severity >= other.severity
            and self.is_exploited >= other.is_exploited
            and self.is_certain >= other.is_certain
        )


class Baseline:
    """The findings of an earlier report, including its accepted risks and false positives.

    Raises:
        KeyError, TypeError, ValueError, AttributeError: `report` is not a JSON report.
    """

    def __init__(self, report: Mapping[str, Sequence[Finding]]) -> None:
        self._risks: dict[tuple[object, ...], list[_Risk]] = {}
        for finding in (*report["findings"], *report["suppressed"]):
            for place in _list_places(finding):
                self._risks.setdefault(place, []).append(_Risk.of(finding))

    def list_new(self, findings: Iterable[Finding]) -> list[Finding]:
        """Return the findings that the baseline has on none of their hosts, or only with a lower risk."""
        return [
            finding
            for finding in findings
            if not any(
                known.covers(_Risk.of(finding))
                for place in _list_places(finding)
                for known in self._risks.get(place, ())
            )
        ]


def is_possible(finding: Finding) -> bool:
    return bool(finding["verdict"] == "possible")


def _list_places(finding: Finding) -> list[tuple[object, ...]]:
    # A query may hold a random payload, and any of its hosts may be the one that a finding is named after.
    path = mask_build_hash(urlsplit(finding["url"] or "").path)
    where = (finding["check_id"], finding["protocol"], finding["port"], path, finding["discriminator"])
    return [(host, *where) for host in {finding["host"], *finding["hosts"]}]
