"""The selection of jobs for the nmap steps that follow a port scan."""

from collections.abc import Sequence
from typing import Any, Final, TypeAlias
from uuid import UUID

from runlane.db.connection import Connection, Record
from runlane.tools.adapters.nmap_scripts import SERVICE_SCRIPTS
from runlane.tools.portlists import format_ports

_Subjects: TypeAlias = Sequence[Record | dict[str, Any]]

# The row without an address is for a name that the worker resolves.
_OPEN_PORTS: Final = """
SELECT asset_id, host(address) AS address, array_agg(DISTINCT port ORDER BY port) AS ports FROM ports
WHERE workspace_id = $1 AND asset_id = ANY ($2::uuid[]) AND protocol = 'tcp' AND closed_at IS NULL
GROUP BY asset_id, ROLLUP (ports.address)
"""

# Older addresses do not count, because an alias may since have moved.
_SCANNED_ADDRESSES: Final = """
SELECT asset_id, array_agg(DISTINCT address) AS addresses FROM ports
WHERE workspace_id = $1 AND asset_id = ANY ($3::uuid[]) AND closed_at IS NULL
  AND last_seen >= (SELECT created_at FROM job_histories WHERE workspace_id = $1 AND id = $2)
GROUP BY asset_id
"""


async def add_scanned_addresses(conn: Connection, step: Record, assets: Sequence[Record]) -> _Subjects:
    """Give assets without an address, such as CNAMEs, those at which the run has found open ports."""
    asset_ids = [each["asset_id"] for each in assets if not each["addresses"]]
    rows = await conn.fetch(_SCANNED_ADDRESSES, step["workspace_id"], step["run_id"], asset_ids)
    scanned = {row["asset_id"]: row["addresses"] for row in rows}
    return [dict(each, addresses=scanned.get(each["asset_id"], each["addresses"])) for each in assets]


async def select_nmap_subjects(
    conn: Connection, workspace_id: UUID, tool_id: str, subjects: _Subjects
) -> _Subjects:
    """Keep the services that nmap has scripts for, or the addresses with open ports, which join the spec.

    The subjects of other tools are returned unchanged.
    """
    if tool_id == "nmapcheck":
        return [
            each for each in subjects if each["spec"]["tls"] or each["spec"]["service"] in SERVICE_SCRIPTS
        ]
    if tool_id != "nmapprobe":
        return subjects
    rows = await conn.fetch(_OPEN_PORTS, workspace_id, [each["asset_id"] for each in subjects])
    open_ports = {(row["asset_id"], row["address"]): format_ports(row["ports"]) for row in rows}
    return [
        dict(each, spec={**each["spec"], "open_ports": ports})
        for each in subjects
        if (ports := open_ports.get((each["asset_id"], each["spec"]["address"])))
    ]
