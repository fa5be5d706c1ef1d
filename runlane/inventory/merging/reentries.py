"""Findings that a person enters again. Nothing that the earlier entry said is lost."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from runlane.core.names import MANUAL_TOOL
from runlane.core.redaction.scrub import scrub_text
from runlane.db.connection import Connection, Record
from runlane.inventory.merging.sightings import Sighting

_LABELS: Final = {
    "severity": "severity",
    "description": "description",
    "evidence": "evidence",
    "reproduction": "reproduction",
    "remediation": "remediation",
    "references": "references",
    "cve": "CVE",
    "cwe": "CWE",
    "cvss_score": "CVSS score",
    "cvss_vector": "CVSS vector",
    "tags": "tags",
}
"""By the field of the record."""
_EMPTY: Final = (None, "", ())

_STORED: Final = """
SELECT id, fingerprint, last_seen, severity, description, evidence, reproduction, remediation,
  reference_urls AS references, cve, cwe, cvss_score, cvss_vector, tags
FROM vulnerabilities WHERE workspace_id = $1 AND fingerprint = ANY ($2::bytea[]) AND tool_id = $3
"""

_RECORD: Final = """
INSERT INTO finding_activity (workspace_id, finding_id, comment, changes, cause)
SELECT $1, id, comment, '{}', 'person' FROM unnest($2::uuid[], $3::text[]) AS e (id, comment)
"""


async def keep_earlier_entries(conn: Connection, sightings: Sequence[Sighting]) -> None:
    """Fill the empty fields of manual sightings from their findings, and record the values that they replace.

    The sightings have their fingerprints. The caller holds `lock_findings`.
    """
    manual = [each for each in sightings if each.check.job.tool_id == MANUAL_TOOL]
    for workspace_id in {each.check.job.workspace_id for each in manual}:
        own = [each for each in manual if each.check.job.workspace_id == workspace_id]
        rows = await conn.fetch(_STORED, workspace_id, [each.fingerprint for each in own], MANUAL_TOOL)
        stored = {row["fingerprint"]: row for row in rows}
        entries: dict[bytes, list[Sighting]] = {}
        for each in own:
            if (row := stored.get(each.fingerprint)) and each.check.job.observed_at >= row["last_seen"]:
                entries.setdefault(each.fingerprint, []).append(each)
        comments = {}
        for fingerprint, group in entries.items():
            if replaced := _fill_in(group, stored[fingerprint]):
                comments[stored[fingerprint]["id"]] = "\n".join(["It was entered again.", *replaced])
        if comments:
            await conn.execute(_RECORD, workspace_id, list(comments), list(comments.values()))


def _fill_in(group: Sequence[Sighting], stored: Record) -> list[str]:
    """Complete the sightings of one finding, and return a line for each stored value that they replace."""
    replaced = []
    for name, label in _LABELS.items():
        before: Any = tuple(stored[name]) if isinstance(stored[name], list) else stored[name]
        if before in _EMPTY:
            continue
        given = [value for each in group if (value := getattr(each.record, name)) not in _EMPTY]
        if not given:
            for each in group:
                each.record = replace(each.record, **{name: before})
        elif _format(before) not in {
            _format(value) for value in (*given, tuple(sorted(set(map(str, given)))))
        }:
            replaced.append(f"Previous {label}: {_format(before)}")
    return replaced


def _format(value: object) -> str:
    """Return a value as it is stored. The evidence of several rows is stored as one line each."""
    if isinstance(value, float):
        return f"{value:.1f}"
    return scrub_text("\n".join(value) if isinstance(value, tuple) else str(value))
