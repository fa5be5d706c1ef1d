"""Matching of the hosts in an imported scan file to the targets that contain them."""

from collections.abc import Collection
from itertools import islice
from typing import Final
from uuid import UUID

from runlane.core.hosts import containing_values
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import targets
from runlane.inventory.targets.service import Target, select_targets

_HOSTS_PER_QUERY: Final = 250
"""Limits memory and the time between awaits: one name can have over 100 parent domains."""


async def find_host_targets(
    conn: Connection, workspace_id: UUID, network_id: UUID | None, hosts: Collection[str]
) -> dict[str, UUID]:
    """Map each normalized host to the id of the most specific target that contains it.

    For example, `a.shop.example.com` maps to the target `shop.example.com` rather than `example.com`. A host
    is left out if no target contains it.
    """
    found: dict[str, UUID] = {}
    remaining = iter(hosts)
    while candidates := {host: list(containing_values(host)) for host in islice(remaining, _HOSTS_PER_QUERY)}:
        statement = select_targets(workspace_id).where(
            targets.c.network_id == network_id,
            query.any_of(targets.c.value, {value for values in candidates.values() for value in values}),
        )
        ids = {row.value: row.id for row in await query.fetch_all(conn, statement, Target)}
        found |= {
            host: ids[value] for host, values in candidates.items() for value in values[::-1] if value in ids
        }
    return found


def outermost_hosts(hosts: Collection[str], domains: Collection[str]) -> set[str]:
    """Choose the scan targets to create for `hosts`, leaving out hosts that another target would contain.

    For example, the hosts `a.example.com` and `example.com` need only the target `example.com`. An entry of
    `domains` is chosen instead of the hosts that it contains, even if it is not in `hosts` itself.
    """
    known = {*hosts, *domains}
    return {[value for value in containing_values(host) if value in known][-1] for host in hosts}
