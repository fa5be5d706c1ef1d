# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The ranking of machines by their findings.

`db.example.com`, its alias `cache.example.com` and their address are three hosts, but one machine. Two
sites behind one CDN are two machines. Source: `docs/guides/reports.md`, "Worst machines".
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple
from uuid import UUID

from runlane.core.addresses import parse_address
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql
from runlane.inventory.findings.locations import ANY_NAME, MAX_LISTED, affected_locations_sql
from runlane.scanning.tools.records import SEVERITIES

_GENERATED_NAME: Final = re.compile(r"\d+([-.]\d+){3}")


class Risk(NamedTuple):
    severity: str
    is_exploited: bool


@dataclass(frozen=True, slots=True)
class RankedHost:
    id: UUID
    value: str
    findings: Sequence[UUID] = ()
    server_findings: Sequence[UUID] = ()
    """Those that hosts share only if they reach the same server. A proxy's TLS or version is not one."""
    alias_of: UUID | None = None
    addresses: Sequence[UUID] = ()
    """The hosts that are this name's addresses."""


@dataclass(frozen=True, slots=True)
class Machine:
    """The hosts that lead to one server, the most telling first, and their findings, each counted once."""

    hosts: list[str]
    severities: dict[str, int]
    exploited: int | None
    """A report gives None if no data says what is exploited."""


# A name without findings is loaded too if it leads to an address that has some, because it may name it.
_HOSTS: Final = f"""
WITH places AS (
  SELECT wanted.id, l.asset_id, l.url IS NOT NULL OR l.site = {ANY_NAME} AS is_of_server
  FROM unnest($finding_ids::uuid[]) AS wanted (id), LATERAL {affected_locations_sql("wanted")} l
), named AS (
  SELECT d.asset_id, a.id AS address_id
  FROM (SELECT DISTINCT asset_id FROM places) p, {lookup_sql("assets", "id = p.asset_id")} a, LATERAL (
    SELECT asset_id FROM asset_addresses
    WHERE workspace_id = $workspace_id AND asset_id <> a.id
      AND address = CASE WHEN pg_input_is_valid(a.value, 'inet') THEN a.value::inet END
      AND (SELECT gone_at IS NULL AND network_id IS NOT DISTINCT FROM a.network_id
           FROM assets WHERE id = asset_id)
    LIMIT {MAX_LISTED}) d
), hosts AS (
  SELECT asset_id, array_remove(array_agg(id), NULL) AS findings,
    coalesce(array_agg(id) FILTER (WHERE is_of_server), '{{}}') AS server_findings,
    array_remove(array_agg(address_id), NULL) AS addresses
  FROM places FULL JOIN named USING (asset_id) GROUP BY asset_id
)
SELECT a.id, a.value, h.findings, h.server_findings, h.addresses, (
  SELECT id FROM assets WHERE workspace_id = $workspace_id
    AND path = runlane_path(a.network_id, lower(rtrim(a.records -> 'CNAME' ->> 0, '.')))) AS alias_of
FROM hosts h, {lookup_sql("assets", "id = h.asset_id")} a
WHERE a.workspace_id = $workspace_id AND a.deleted_at IS NULL
"""


async def load_hosts(conn: Connection, workspace_id: UUID, finding_ids: Collection[UUID]) -> list[RankedHost]:
    """Load the hosts of findings for `rank_machines`."""
    return await query.fetch_all(
        conn, _HOSTS, RankedHost, workspace_id=workspace_id, finding_ids=[*finding_ids]
    )


def rank_machines(hosts: Sequence[RankedHost], risks: Mapping[UUID, Risk]) -> list[Machine]:
    """Return the machines that have findings: by exploited findings, then critical ones and so on."""
    machines = []
    for group in _group(hosts):
        group.sort(key=_name_order)
        if found := [risks[key] for key in {key for host in group for key in host.findings}]:
            counts = Counter(each.severity for each in found)
            machines.append(
                Machine(
                    [host.value for host in group],
                    {name: counts[name] for name in SEVERITIES},
                    sum(each.is_exploited for each in found),
                )
            )
    return sorted(machines, key=lambda m: (-(m.exploited or 0), [-n for n in m.severities.values()], m.hosts))


def _group(hosts: Sequence[RankedHost]) -> Iterable[list[RankedHost]]:
    """Join the hosts that have the same findings or share one of a server.

    An alias's target, and then an address, joins the names that lead to it if these are one machine.
    """
    groups = {host.id: [host] for host in hosts}

    def join(first: UUID, second: UUID) -> None:
        small, large = sorted((groups[first], groups[second]), key=len)
        if small is not large:
            large += small
            groups.update((host.id, large) for host in small)

    owners: dict[object, UUID] = {}
    aliases, names = defaultdict(list), defaultdict(list)
    for host in hosts:
        for key in filter(None, (*host.server_findings, frozenset(host.findings))):
            join(host.id, owners.setdefault(key, host.id))
        if host.alias_of and host.alias_of in groups:
            aliases[host.alias_of].append(host.id)
        for address in groups.keys() & host.addresses:
            names[address].append(host.id)
    for target, sources in (*sorted(aliases.items()), *sorted(names.items())):
        if all(groups[each] is groups[sources[0]] for each in sources):
            join(target, sources[0])
    return {id(group): group for group in groups.values()}.values()


def _name_order(host: RankedHost) -> tuple[object, ...]:
    """Prefer a name to an address or a name like `ip-10-0-0-7`, then more findings, then no alias."""
    is_address, is_generated = bool(parse_address(host.value)), bool(_GENERATED_NAME.search(host.value))
    findings = len(set(host.findings))
    return is_address, is_generated, -findings, bool(host.alias_of), len(host.value), host.value
