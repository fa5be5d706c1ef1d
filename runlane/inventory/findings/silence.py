# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The decision, at the end of a run, whether its unanswered tries count against findings.

One silent host may have been switched off. If several known addresses are all silent, it is likelier that the
scanner has lost its route. That is judged for each target, and for all targets of a network together.

Source: `docs/concepts/inventory.md`, "When nothing answers".
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from sqlalchemy import select, update

from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import silent_targets, targets
from runlane.inventory.findings.locations import finding_sql, of_host_sql
from runlane.inventory.findings.rechecks import IS_TRACKED, LOST_ADDRESS, Evidence, count_evidence
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason

MIN_SILENT_ADDRESSES: Final = 2
"""They must be of one IP version, because a single machine often has an address of each."""

_MAX_NAMED: Final = 5


@dataclass(frozen=True, slots=True)
class TargetReach:
    """How a target responded to one run."""

    id: UUID
    value: str
    network_id: UUID | None
    has_answered: bool
    """Whether a host answered that has or had an open port. Any other may be the scanner's own machine."""
    silent: Sequence[str]
    """The addresses that gave no answer, although a port that the run tried is known to be open."""


_OF_RUN: Final = "j.workspace_id = $workspace_id AND j.run_id = $run_id AND j.completed_at IS NOT NULL"
_HOSTS: Final = "jsonb_array_elements_text(coalesce(j.spec -> 'shared_with', '[]') || to_jsonb(j.asset_id))"
_IS_PORT_SCAN: Final = f"j.category = '{Category.PORTS_SCANNER}'"
_WAS_REFUSED: Final = "j.status = 'skipped' AND j.attempt > 0"
"""Whether the worker may not contact the address of job `j`."""

# Index: jobs_unanswered.
_HAS_WORK: Final = f"""
SELECT rescan_of IS NOT NULL AS is_rescan FROM job_histories WHERE id = $run_id AND (
  EXISTS (SELECT FROM pending_evidence WHERE workspace_id = $workspace_id)
  OR EXISTS (SELECT FROM silent_targets WHERE workspace_id = $workspace_id AND is_current)
  OR EXISTS (SELECT FROM jobs j
             WHERE {_OF_RUN} AND j.attempt > 0 AND j.reason IN ('{JobReason.UNREACHABLE}', 'out_of_scope')))
"""

# Port scans decide if the run has any. Other tools report a refused connection only in their note.
_REACH: Final = f"""
WITH tried AS MATERIALIZED (
  SELECT host::uuid AS asset_id, (j.spec ->> 'address')::inet AS address, j.reason,
    a.is_reachable OR a.summary ->> 'note' ~* 'connection (was )?refused|errno 111' AS has_answered,
    coalesce(j.spec ->> 'port', a.coverage ->> 'ports', '1-65535') AS ports
  FROM jobs j, {lookup_sql("job_attempts", "(job_id, attempt) = (j.id, j.attempt)")} a, {_HOSTS} host
  WHERE {_OF_RUN} AND j.status = 'completed' AND ({_IS_PORT_SCAN} OR j.service_id IS NOT NULL
    AND NOT EXISTS (SELECT FROM jobs j WHERE {_OF_RUN} AND {_IS_PORT_SCAN}))
)
SELECT t.id, t.value, t.network_id,
  bool_or(tried.has_answered AND EXISTS (
    SELECT FROM ports WHERE workspace_id = a.workspace_id AND asset_id = a.id {AS_LOOKUP}))
    IS TRUE AS has_answered,
  array_remove(array_agg(DISTINCT host(known.address)), NULL) AS silent
FROM tried
CROSS JOIN {lookup_sql("assets", "id = tried.asset_id")} a
CROSS JOIN {containing_sql("a")} t
LEFT JOIN LATERAL (
  SELECT p.address FROM {lookup_sql("ports", "workspace_id = a.workspace_id AND asset_id = a.id")} p
  WHERE tried.reason = '{JobReason.UNREACHABLE}' AND p.closed_at IS NULL
    AND p.address = coalesce(tried.address, p.address)
    AND EXISTS (SELECT FROM regexp_matches(tried.ports, '([0-9]{{1,5}})(?:-([0-9]{{1,5}}))?', 'g') bounds
                WHERE p.port BETWEEN bounds[1]::int AND coalesce(bounds[2], bounds[1])::int)
  {AS_LOOKUP}) known ON true
WHERE tried.has_answered
  OR EXISTS (SELECT FROM run_targets WHERE (run_id, target_id) = ($run_id, t.id) {AS_LOOKUP})
GROUP BY t.id, t.value, t.network_id
"""

# This also deletes what cancelled runs have left, which may have ended before their first answer.
_TAKE_PENDING: Final = f"""
WITH taken AS (
  DELETE FROM pending_evidence e
  WHERE workspace_id = $workspace_id AND (SELECT closed_at IS NOT NULL FROM job_histories WHERE id = e.run_id)
  RETURNING *
)
SELECT e.workspace_id, v.id, l.id, e.run_id, e.observed_at, e.reason
FROM taken e, {lookup_sql("finding_locations", "id = e.location_id")} l, {finding_sql("l")} v,
  {lookup_sql("assets", "id = l.asset_id")} a
WHERE e.run_id = $run_id AND {IS_TRACKED} AND (host(l.address) = ANY ($addresses::text[])) IS NOT TRUE
  AND NOT EXISTS (SELECT FROM {containing_sql("a")} t WHERE t.id = ANY ($target_ids::uuid[]))
ORDER BY e.observed_at, e.id
"""

# A name that has moved to an address outside the allowed networks, as into a VPN, gets no result to merge.
_MOVED_OUT_OF_SCOPE: Final = f"""
WITH refused AS MATERIALIZED (
  SELECT host::uuid AS asset_id, min(j.created_at) AS at, array_agg((j.spec ->> 'address')::inet) AS addresses
  FROM jobs j, {_HOSTS} host WHERE {_OF_RUN} AND {_IS_PORT_SCAN}
  GROUP BY 1 HAVING bool_and({_WAS_REFUSED})
)
SELECT l.workspace_id, v.id, l.id, $run_id, r.at
FROM refused r, {of_host_sql("$workspace_id", "r.asset_id")} l, {finding_sql("l")} v,
  {lookup_sql("assets", "id = r.asset_id")} a
WHERE l.address <> ALL (r.addresses || a.addresses) AND {IS_TRACKED}
"""

_RECORD: Final = """
INSERT INTO silent_targets (workspace_id, run_id, target_id, addresses)
SELECT workspace_id, $2, id, $4::text[]::inet[] FROM targets WHERE workspace_id = $1 AND id = $3
"""


def find_silent(reaches: Sequence[TargetReach]) -> list[TargetReach]:
    """Return the targets to which the scanner seems to have no route."""
    by_network = defaultdict(list)
    for each in reaches:
        by_network[each.network_id].append(each)
    networks = {key for key, group in by_network.items() if _is_silent(group)}
    return [each for each in reaches if each.silent and (each.network_id in networks or _is_silent([each]))]


def _is_silent(group: Sequence[TargetReach]) -> bool:
    addresses = {address for each in group for address in each.silent}
    by_version = Counter(":" in address for address in addresses)
    has_several = max(by_version.values(), default=0) >= MIN_SILENT_ADDRESSES
    return has_several and not any(each.has_answered for each in group)


async def settle_tries(conn: Connection, workspace_id: UUID, run_id: UUID) -> list[str]:
    """Count a run's unanswered tries against their findings, except for its silent targets.

    Call it once, in the transaction that has closed the run.

    Returns:
        The values of the targets that have fallen silent with this run, so that an outage alerts once.
    """
    ids = {"workspace_id": workspace_id, "run_id": run_id}
    if (run := await query.fetch_record(conn, _HAS_WORK, **ids)) is None:
        return []
    reaches = await query.fetch_all(conn, _REACH, TargetReach, **ids)
    silent = [] if run["is_rescan"] else find_silent(reaches)
    target_ids = [each.id for each in silent]
    addresses = [address for each in silent for address in each.silent]

    await locks.lock_findings(conn, [workspace_id])
    still_silent = await _end_outages(conn, workspace_id, [each.id for each in reaches if each.has_answered])
    await conn.executemany(_RECORD, [(workspace_id, run_id, each.id, each.silent) for each in silent])
    pending = await query.fetch_records(
        conn, _TAKE_PENDING, **ids, target_ids=target_ids, addresses=addresses
    )
    evidence = [Evidence.from_row(row, row["reason"]) for row in pending]
    for row in await query.fetch_records(conn, _MOVED_OUT_OF_SCOPE, **ids):
        evidence.append(Evidence.from_row(row, LOST_ADDRESS))
    await count_evidence(conn, evidence)
    return [each.value for each in silent if each.id not in still_silent]


async def _end_outages(conn: Connection, workspace_id: UUID, answered_ids: Collection[UUID]) -> set[UUID]:
    """Note that targets have answered, and return the IDs of those that remain silent."""
    row = silent_targets.c
    is_current = (row.workspace_id == workspace_id, row.is_current)
    ended = update(silent_targets).where(*is_current, query.any_of(row.target_id, answered_ids))
    await query.execute(conn, ended.values(is_current=False))
    return set(await query.fetch_values(conn, select(row.target_id).distinct().where(*is_current)))


async def list_silent_targets(conn: Connection, workspace_id: UUID, run_id: UUID) -> list[str]:
    """Return the values of the targets of which no known address answered a finished run."""
    ids = select(silent_targets.c.target_id).filter_by(workspace_id=workspace_id, run_id=run_id)
    return await query.fetch_values(conn, select(targets.c.value).where(targets.c.id.in_(ids)))


def describe_silence(values: Iterable[str]) -> str:
    """Explain that these targets are silent, and what to do about it."""
    names = sorted(values)
    others = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
    return (
        f"No known address of {', '.join(names[:_MAX_NAMED])}{others} answered, "
        "so the run does not count for the findings there. Check the scanner's route. "
        "If the network is retired, mark its findings as resolved."
    )
