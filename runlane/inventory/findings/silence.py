# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The decision, at the end of a run, whether its unanswered tries count against findings.

One silent host may have been switched off. If several known addresses are all silent, it is likelier that the
scanner has lost its route. `find_silent` judges whole targets and networks. `find_outages` judges their
parts: the addresses of one subnet, and the hosts that fell silent in one scan, wherever they are.

A large estate retires a few hosts before every scan. Nothing tells those from a changed firewall rule, so
their findings stay open too, but they are announced only every `TURNOVER_ALERT_INTERVAL`.

Source: `docs/concepts/inventory.md`, "When nothing answers".
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from ipaddress import ip_address
from itertools import chain
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql, run_assets_sql
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import silent_targets, targets
from runlane.inventory.findings.conditions import IS_OPEN
from runlane.inventory.findings.lifecycle import MAX_GAP_DAYS, UNSEEN_DAYS
from runlane.inventory.findings.locations import finding_sql, of_host_sql
from runlane.inventory.findings.rechecks import IS_TRACKED, LOST_ADDRESS, Evidence, count_evidence
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason

MIN_SILENT_ADDRESSES: Final = 2
"""They must be of one IP version, because a single machine often has an address of each."""

MAX_TURNOVER_SHARE: Final = 0.1
"""The part of a network's addresses that may fall silent in one scan as ordinary turnover."""
TURNOVER_ALERT_INTERVAL: Final = timedelta(days=30)

_MAX_NAMED: Final = 5
_SAME_SCAN: Final = timedelta(hours=6)
"""The time within which two observations are taken to be from one scan."""


class Response(StrEnum):
    ANSWERED = "answered"
    SILENT = "silent"  # although a port that the run tried is known to be open
    VANISHED = "vanished"  # the name no longer leads to the address


@dataclass(frozen=True, slots=True)
class AddressReach:
    """How a target's host responded to one run on an address that has or had an open port."""

    target_id: UUID
    target: str
    network_id: UUID | None
    asset_id: UUID
    address: str
    response: str
    """A `Response`."""
    answered_at: datetime
    """When the host last had an open port there."""
    gone_at: datetime | None
    """When a second scan missed the name."""
    has_finding: bool
    """Whether the run tried in vain to see an open finding of the host."""
    is_first_miss: bool = False
    """Whether it has such a finding, against which no try has counted yet."""


_OF_RUN: Final = "j.workspace_id = $workspace_id AND j.run_id = $run_id AND j.completed_at IS NOT NULL"
_HOSTS: Final = "jsonb_array_elements_text(coalesce(j.spec -> 'shared_with', '[]') || to_jsonb(j.asset_id))"
_IS_PORT_SCAN: Final = f"j.category = '{Category.PORTS_SCANNER}'"
_WAS_FORBIDDEN: Final = "j.status = 'skipped' AND j.attempt > 0"
"""Whether the worker may not contact the address of job `j`."""

# Index: jobs_unanswered.
_HAS_WORK: Final = f"""
SELECT rescan_of IS NOT NULL AS is_rescan, created_at FROM job_histories WHERE id = $run_id AND (
  EXISTS (SELECT FROM pending_evidence WHERE workspace_id = $workspace_id)
  OR EXISTS (SELECT FROM silent_targets WHERE workspace_id = $workspace_id AND is_current)
  OR EXISTS (SELECT FROM jobs j
             WHERE {_OF_RUN} AND j.attempt > 0 AND j.reason IN ('{JobReason.UNREACHABLE}', 'out_of_scope')))
"""

_IS_REMOVED: Final = """(SELECT bool_and(withdrawn_at IS NOT NULL) IS TRUE FROM asset_origins
  WHERE (workspace_id, asset_id, kind) = (a.workspace_id, a.id, 'source'))"""
"""Whether every source that listed host `a` has removed it, which explains its silence."""

_CONNECTION_WAS_REFUSED: Final = "a.summary ->> 'note' ~* 'connection (was )?refused|errno 111'"
"""Whether attempt `a` met a closed port, which shows that the host is up.

Only port scans store that as `is_reachable`. Other tools leave it in their note, in words or as Linux's
number for `ECONNREFUSED`.
"""

_TRIED: Final = f"""
SELECT host::uuid AS asset_id, (j.spec ->> 'address')::inet AS address, j.reason,
  a.is_reachable OR {_CONNECTION_WAS_REFUSED} AS has_answered,
  coalesce(j.spec ->> 'port', a.coverage ->> 'ports', '1-65535') AS ports
FROM jobs j, {lookup_sql("job_attempts", "(job_id, attempt) = (j.id, j.attempt)")} a, {_HOSTS} host
WHERE {_OF_RUN} AND j.status = 'completed'
  AND ({_IS_PORT_SCAN}
    OR (j.service_id IS NOT NULL AND NOT EXISTS (SELECT FROM jobs j WHERE {_OF_RUN} AND {_IS_PORT_SCAN})))
"""
"""The hosts, addresses and ports of the run's port scans or, if it has none, of its jobs about services."""

_MISSED: Final = f"""
SELECT DISTINCT l.asset_id, l.address, l.rechecked_at
FROM pending_evidence e, {lookup_sql("finding_locations", "id = e.location_id")} l, {finding_sql("l")} v
WHERE e.workspace_id = $workspace_id AND e.run_id = $run_id AND l.status = 'open' AND v.{IS_OPEN}
"""
"""The locations of open findings that the run tried in vain to see. `rechecks` has deferred the evidence."""

_JOB_RESPONSES: Final = f"""
SELECT asset_id, address, ports, CASE
  WHEN has_answered THEN '{Response.ANSWERED}'
  WHEN reason = '{JobReason.UNREACHABLE}' THEN '{Response.SILENT}'
  WHEN reason = '{JobReason.UNRESOLVED}' THEN '{Response.VANISHED}'
END AS response
FROM tried
"""

_GONE_NAMES: Final = f"""
SELECT a.id, NULL, NULL, '{Response.VANISHED}'
FROM {run_assets_sql("$run_id")} a
WHERE EXISTS (SELECT FROM missed) AND a.missed > 0
"""
"""The responses of names that no longer resolve, and so get no jobs."""

_MOVED_NAMES: Final = f"""
SELECT asset_id, address, NULL, '{Response.VANISHED}'
FROM (SELECT asset_id, address FROM missed WHERE address IS NOT NULL
      EXCEPT SELECT asset_id, address FROM tried) moved
WHERE asset_id IN (SELECT asset_id FROM tried WHERE has_answered)
"""
"""The responses at the former addresses of names that now lead to another server."""

_PORT_WAS_TRIED: Final = """EXISTS (
  SELECT FROM regexp_matches(r.ports, '([0-9]{1,5})(?:-([0-9]{1,5}))?', 'g') bounds
  WHERE p.port BETWEEN bounds[1]::int AND coalesce(bounds[2], bounds[1])::int)"""
"""Whether port `p` is in the port list of response `r`, such as `22,8000-8100`."""

_KNOWN_ADDRESSES: Final = f"""
SELECT coalesce(r.address, p.address) AS address, max(p.last_seen) AS answered_at
FROM {lookup_sql("ports", "workspace_id = a.workspace_id AND asset_id = a.id")} p
WHERE CASE r.response
  WHEN '{Response.ANSWERED}' THEN r.address IS NOT NULL OR p.closed_at IS NULL
  WHEN '{Response.VANISHED}' THEN p.closed_at IS NULL OR p.closed_at = a.gone_at OR p.address = r.address
  WHEN '{Response.SILENT}' THEN p.closed_at IS NULL AND p.address = coalesce(r.address, p.address)
    AND {_PORT_WAS_TRIED}
END
GROUP BY 1
"""
"""The addresses of host `a` that response `r` is about. The ports of a name that is gone closed with it."""

_REACH: Final = f"""
WITH tried AS MATERIALIZED ({_TRIED}),
  missed AS MATERIALIZED ({_MISSED}),
  responses AS ({_JOB_RESPONSES} UNION {_GONE_NAMES} UNION {_MOVED_NAMES})
SELECT DISTINCT t.id AS target_id, t.value AS target, t.network_id, a.id AS asset_id,
  host(known.address) AS address, r.response, known.answered_at, a.gone_at,
  a.id IN (SELECT asset_id FROM missed) AS has_finding,
  a.id IN (SELECT asset_id FROM missed GROUP BY 1 HAVING max(rechecked_at) IS NULL) AS is_first_miss
FROM responses r
CROSS JOIN {lookup_sql("assets", "id = r.asset_id")} a
CROSS JOIN {containing_sql("a")} t
CROSS JOIN LATERAL ({_KNOWN_ADDRESSES}) known
WHERE r.response = '{Response.ANSWERED}'
  OR (NOT {_IS_REMOVED}
    AND EXISTS (SELECT FROM run_targets WHERE (run_id, target_id) = ($run_id, t.id) {AS_LOOKUP}))
"""
"""The run's `AddressReach` rows. An answer counts for all targets of a host, silence only for the run's."""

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
WHERE e.run_id = $run_id AND {IS_TRACKED} AND ({_IS_REMOVED}
  OR NOT coalesce(host(l.address) = ANY ($addresses::text[]), a.id = ANY ($asset_ids::uuid[]))
    AND NOT EXISTS (SELECT FROM {containing_sql("a")} t WHERE t.id = ANY ($target_ids::uuid[])))
ORDER BY e.observed_at, e.id
"""

# A name that has moved to an address outside the allowed networks, as into a VPN, gets no result to merge.
_MOVED_OUT_OF_SCOPE: Final = f"""
WITH refused AS MATERIALIZED (
  SELECT host::uuid AS asset_id, min(j.created_at) AS at, array_agg((j.spec ->> 'address')::inet) AS addresses
  FROM jobs j, {_HOSTS} host WHERE {_OF_RUN} AND {_IS_PORT_SCAN}
  GROUP BY 1 HAVING bool_and({_WAS_FORBIDDEN})
)
SELECT l.workspace_id, v.id, l.id, $run_id, r.at
FROM refused r, {of_host_sql("$workspace_id", "r.asset_id")} l, {finding_sql("l")} v,
  {lookup_sql("assets", "id = r.asset_id")} a
WHERE l.address <> ALL (r.addresses || a.addresses) AND {IS_TRACKED}
"""

_RECORD: Final = """
INSERT INTO silent_targets (workspace_id, run_id, target_id, addresses, is_quiet)
SELECT workspace_id, $2, id, $4::text[]::inet[], $5 FROM targets WHERE workspace_id = $1 AND id = $3
"""

_CURRENT: Final = """
SELECT DISTINCT target_id, host(unnest(addresses)) AS address, is_quiet FROM silent_targets
WHERE workspace_id = $1 AND is_current
"""

_WARNED_SINCE: Final = f"""
SELECT EXISTS (SELECT FROM silent_targets s, {lookup_sql("job_histories", "id = s.run_id")} h
               WHERE s.workspace_id = $1 AND NOT s.is_quiet AND h.created_at > $2)
"""

# An answer from another part of the target ends an outage only if it keeps no finding open any more.
_END_OUTAGES: Final = f"""
UPDATE silent_targets s SET is_current = false
WHERE workspace_id = $workspace_id AND is_current AND target_id = ANY ($target_ids::uuid[])
  AND (EXISTS (SELECT FROM unnest(s.addresses) silent WHERE host(silent) = ANY ($addresses::text[]))
    OR NOT EXISTS (
      SELECT FROM unnest(s.addresses) silent,
        {lookup_sql("finding_locations", "(workspace_id, address) = (s.workspace_id, silent)")} l,
        {finding_sql("l")} v
      WHERE l.status = 'open' AND v.{IS_OPEN}))
"""


def find_silent(reaches: Sequence[AddressReach]) -> set[AddressReach]:
    """Return the silent addresses of the networks and targets to which the scanner seems to have no route."""
    found: set[AddressReach] = set()
    for group in _group(reaches, lambda each: each.network_id) + _group(reaches, lambda each: each.target_id):
        silent = [each for each in group if each.response == Response.SILENT]
        has_answered = any(each.response == Response.ANSWERED for each in group)
        if _are_several(each.address for each in silent) and not has_answered:
            found.update(silent)
    return found


def _are_several(addresses: Iterable[str]) -> bool:
    by_version = Counter(":" in address for address in set(addresses))
    return max(by_version.values(), default=0) >= MIN_SILENT_ADDRESSES


@dataclass(frozen=True, slots=True)
class Outages:
    """The addresses that fell silent together. The run counts for the findings of neither kind."""

    major: set[AddressReach]
    """Subnets, and groups that are too large to be turnover."""
    minor: set[AddressReach]


def find_outages(reaches: Sequence[AddressReach], now: datetime, held: Collection[str] = ()) -> Outages:
    """Return the addresses that fell silent together, even if other parts of their targets answer.

    A group without an open finding is left out, so that a retired subnet does not cause warnings forever.
    `held` are the addresses of the outages that earlier runs found.
    """
    major: set[AddressReach] = set()
    minor: set[AddressReach] = set()
    for network in _group(reaches, lambda each: each.network_id):
        answered = {each.address for each in network if each.response == Response.ANSWERED}
        major.update(*filter(_is_outage, _group_unrouted(network)))
        for group in filter(_is_outage_of_hosts, _group_simultaneous(network, now, held)):
            count = len({each.address for each in group})
            (major if count > MAX_TURNOVER_SHARE * (count + len(answered)) else minor).update(group)
        # These need not share a time, so they stay together only through the earlier run's verdict.
        still_silent = [each for each in network if each.response == Response.SILENT and each.address in held]
        minor.update(still_silent if _is_outage_of_hosts(still_silent) else ())
    return Outages(major, minor - major)


def _is_outage(group: Sequence[AddressReach]) -> bool:
    return _are_several(each.address for each in group) and any(each.has_finding for each in group)


def _is_outage_of_hosts(group: Sequence[AddressReach]) -> bool:
    # One host may have several addresses, which all of its aliases share.
    hosts = {frozenset(each.address for each in host) for host in _group(group, lambda each: each.asset_id)}
    # An IPv4 and an IPv6 address belong to one host only if a name has both.
    are_several = _are_several(each.address for each in group) or all(len(each) == 1 for each in hosts)
    return len(hosts) > 1 and are_several and any(each.has_finding for each in group)


def _group_unrouted(reaches: Sequence[AddressReach]) -> Iterator[list[AddressReach]]:
    """Yield the groups that probably share a route, and of which the run reached nothing."""
    subnets = _group(reaches, lambda each: _get_subnet(each.address))
    private = [each for each in reaches if ip_address(each.address).is_private]
    for group in (*subnets, private, *_group(reaches, lambda each: each.target_id)):
        if all(each.response != Response.ANSWERED for each in group):
            # A host that was retired long ago does not turn the next one into an outage.
            for part in _split(group, lambda each: each.answered_at, timedelta(days=UNSEEN_DAYS)):
                if any(each.response == Response.SILENT for each in part):
                    yield part


def _group_simultaneous(
    reaches: Sequence[AddressReach], now: datetime, held: Collection[str]
) -> Iterator[list[AddressReach]]:
    """Yield the groups of hosts that one scan saw last, or that one scan missed first."""
    answered = {each.address for each in reaches if each.response == Response.ANSWERED}
    routed = set(map(_get_subnet, answered))
    # Where the route evidently works, a mistake in DNS gets some days to pass. They end no finding.
    recently = now - timedelta(days=MAX_GAP_DAYS)
    vanished = [
        each
        for each in reaches
        if each.response == Response.VANISHED
        and each.address not in answered
        and (_get_subnet(each.address) not in routed or each.answered_at < recently)
    ]
    silent = [each for each in reaches if each.response == Response.SILENT and each.address not in answered]
    # A retest of one host shifts either the time at which it was seen last, or that of its first miss.
    yield from _split(vanished + silent, lambda each: each.answered_at, _SAME_SCAN)
    yield [each for each in silent if each.is_first_miss and each.address not in held]
    for part in _split(vanished, lambda each: each.answered_at, timedelta(days=UNSEEN_DAYS)):
        yield from _split(part, lambda each: each.gone_at or datetime.max.replace(tzinfo=UTC), _SAME_SCAN)


def _get_subnet(address: str) -> bytes:
    """Return the prefix of an address's /24 or /64."""
    return ip_address(address).packed[: 8 if ":" in address else 3]


def _group(
    reaches: Iterable[AddressReach], key: Callable[[AddressReach], Hashable]
) -> list[list[AddressReach]]:
    groups = defaultdict(list)
    for each in reaches:
        groups[key(each)].append(each)
    return list(groups.values())


def _split(
    reaches: Iterable[AddressReach], time: Callable[[AddressReach], datetime], max_gap: timedelta
) -> list[list[AddressReach]]:
    """Sort by a time, and start a new group after each longer gap."""
    groups: list[list[AddressReach]] = []
    for each in sorted(reaches, key=time):
        if not groups or time(each) - time(groups[-1][-1]) > max_gap:
            groups.append([])
        groups[-1].append(each)
    return groups


async def settle_tries(conn: Connection, workspace_id: UUID, run_id: UUID) -> dict[str, list[str]]:
    """Count a run's unanswered tries against their findings, except where hosts fell silent together.

    Call it once, in the transaction that has closed the run.

    Returns:
        The silent addresses by target, if an alert about them is due. An outage alerts once.
    """
    ids = {"workspace_id": workspace_id, "run_id": run_id}
    if (run := await query.fetch_record(conn, _HAS_WORK, **ids)) is None:
        return {}
    reaches = await query.fetch_all(conn, _REACH, AddressReach, **ids)
    judged = [] if run["is_rescan"] else reaches
    unrouted = find_silent(judged)
    target_ids = {each.target_id for each in unrouted}

    await locks.lock_findings(conn, [workspace_id])
    current = await conn.fetch(_CURRENT, workspace_id)
    outages = find_outages(judged, run["created_at"], {row["address"] for row in current})
    major = unrouted | outages.major
    silent = major | outages.minor
    announced = {(row["target_id"], row["address"]) for row in current if not row["is_quiet"]}
    subnets = {(target_id, _get_subnet(address)) for target_id, address in announced}
    news = {each for each in major if (each.target_id, _get_subnet(each.address)) not in subnets}
    turnover = {each for each in outages.minor if (each.target_id, each.address) not in announced}
    since = run["created_at"] - TURNOVER_ALERT_INTERVAL
    if turnover and not await conn.fetchval(_WARNED_SINCE, workspace_id, since):
        news |= turnover
    await _end_outages(conn, workspace_id, [each for each in reaches if each.response == Response.ANSWERED])
    rows = []
    new = {}
    for group in _group(silent, lambda each: each.target_id):
        addresses = sorted({each.address for each in group})
        is_quiet = major.isdisjoint(group) and news.isdisjoint(group)
        rows.append((workspace_id, run_id, group[0].target_id, addresses, is_quiet))
        if not news.isdisjoint(group):
            new[group[0].target] = addresses
    await conn.executemany(_RECORD, rows)
    pending = await query.fetch_records(
        conn,
        _TAKE_PENDING,
        **ids,
        target_ids=list(target_ids),
        addresses=[each.address for each in silent],
        asset_ids=[each.asset_id for each in silent],
    )
    evidence = [Evidence.from_row(row, row["reason"]) for row in pending]
    for row in await query.fetch_records(conn, _MOVED_OUT_OF_SCOPE, **ids):
        evidence.append(Evidence.from_row(row, LOST_ADDRESS))
    await count_evidence(conn, evidence)
    return new


async def _end_outages(conn: Connection, workspace_id: UUID, answered: Sequence[AddressReach]) -> None:
    target_ids = list({each.target_id for each in answered})
    addresses = list({each.address for each in answered})
    await query.execute(
        conn, _END_OUTAGES, workspace_id=workspace_id, target_ids=target_ids, addresses=addresses
    )


async def list_silent_targets(conn: Connection, workspace_id: UUID, run_id: UUID) -> dict[str, list[str]]:
    """Return the silent addresses of which a finished run warns, by the value of their target."""
    row = silent_targets.c
    statement = select(targets.c.value, row.addresses).join_from(silent_targets, targets)
    rows = await query.fetch_records(
        conn, statement.where(row.workspace_id == workspace_id, row.run_id == run_id, ~row.is_quiet)
    )
    return {value: list(map(str, addresses)) for value, addresses in rows}


def describe_silence(addresses_by_target: Mapping[str, Sequence[str]]) -> str:
    """Explain that these addresses are silent, and what to do about it."""
    addresses = _name_some(chain.from_iterable(addresses_by_target.values()))
    return (
        f"Hosts of {_name_some(addresses_by_target)} fell silent together ({addresses}), "
        "so the run does not count for the findings there. Check the scanner's route and resolver. "
        "If the hosts are retired, mark their findings as resolved, or remove the hosts from the source that "
        "lists them."
    )


def _name_some(values: Iterable[str]) -> str:
    names = sorted(set(values))
    others = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
    return ", ".join(names[:_MAX_NAMED]) + others
