# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The end of a dismissal when an exposed file gains a secret, or its folder another file.

Source: `docs/concepts/inventory.md`, "Secrets".
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection, Record
from runlane.db.lookups import lookup_sql
from runlane.inventory.findings.lifecycle import CauseKind, Unjudged
from runlane.inventory.merging.observations import columns
from runlane.inventory.merging.sightings import Sighting
from runlane.scanning.tools.finding_identity import FILE_NAME_PREFIX, PER_FOLDER

_NEW_VALUE: Final = "The file now holds a secret that was not there when the finding was dismissed."
_NEW_FILE: Final = "The folder now holds a file that was not there when the finding was dismissed."
_UNKNOWN_SECRETS: Final = (
    "The earlier evidence does not show whether the file still holds only the secrets that were dismissed. "
    "Dismiss it again if it does."
)

_LOCATIONS: Final = f"""
SELECT l.finding_id, l.contents, l.site FROM unnest($1::uuid[], $2::uuid[]) AS v (workspace_id, id),
  {lookup_sql("finding_locations", "finding_id = v.id")} l
WHERE l.workspace_id = v.workspace_id
"""


async def find_unjudged(
    conn: Connection, sightings: Sequence[Sighting], findings: Mapping[bytes, Record]
) -> list[Unjudged]:
    """Return a cause for each dismissed finding that has new contents. `findings` are by fingerprint.

    Call it before the sightings' locations are stored.
    """
    dismissed: dict[UUID, list[Sighting]] = defaultdict(list)
    for each in sightings:
        if each.record.contents and (finding := findings[each.fingerprint])["is_dismissed"]:
            dismissed[finding["id"]].append(each)
    ids = [(seen[0].check.job.workspace_id, finding_id) for finding_id, seen in dismissed.items()]
    locations = defaultdict(list)
    for row in await conn.fetch(_LOCATIONS, *columns(ids)) if ids else ():
        locations[row["finding_id"]].append(row)
    causes = []
    for finding_id, seen in dismissed.items():
        if reason := _find_reason(seen, locations[finding_id]):
            job = seen[-1].check.job
            causes.append(Unjudged(finding_id, CauseKind.SCAN, job.observed_at, reason, run_id=job.run_id))
    return causes


def _find_reason(seen: Sequence[Sighting], locations: Sequence[Record]) -> str | None:
    judged = {item for row in locations for item in row["contents"] or ()}
    # Not every stored result has the contents. But a site's hash has the ETag, which shows an unchanged file.
    sites = {row["site"] for row in locations if row["contents"] is None}
    for each in seen:
        record = each.record
        if record.etag and Sighting(each.check, replace(record, tags=())).site in sites:
            continue
        new = set(record.contents) - judged
        names = {item for item in new if item.startswith(FILE_NAME_PREFIX)}
        if names and judged and PER_FOLDER in record.tags:
            return _NEW_FILE
        if new - names:
            return _NEW_VALUE if judged else _UNKNOWN_SECRETS
    return None
