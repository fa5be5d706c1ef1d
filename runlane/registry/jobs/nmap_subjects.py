"""The selection of jobs for the nmap steps that follow a port scan."""

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

from runlane.db.connection import Connection, Record
from runlane.scanning.tools.adapters.nmap_scripts import SERVICE_SCRIPTS
from runlane.scanning.tools.harmless import LISTEN_ONLY_PORTS
from runlane.scanning.tools.portlists import format_ports

_Subjects: TypeAlias = Sequence[Record | dict[str, Any]]

# The row without an address is for a name that the worker resolves. Unless the scan is intrusive ($3), nmap
# gets only the ports whose protocol is known, because it would probe the others blindly.
_OPEN_PORTS: Final = """
SELECT asset_id, host(address) AS address, array_agg(DISTINCT port ORDER BY port) AS ports FROM ports
WHERE workspace_id = $1 AND asset_id = ANY ($2::uuid[]) AND protocol = 'tcp' AND closed_at IS NULL
  AND ($3 OR EXISTS (
    SELECT FROM asset_services s
    WHERE (s.workspace_id, s.asset_id, s.port, s.protocol) = ($1, ports.asset_id, ports.port, 'tcp')
      AND s.service IS NOT NULL AND (s.port <> ALL ($4::int[]) OR s.banner IS NOT NULL) OFFSET 0))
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


async def select_nmap_subjects(conn: Connection, step: Record, subjects: _Subjects) -> _Subjects:
    """Keep the services that nmap has scripts for, or the addresses with open ports, which join the spec.

    The subjects of other tools are returned unchanged.
    """
    if step["tool_id"] == "nmapcheck":
        return [
            each for each in subjects if each["spec"]["tls"] or each["spec"]["service"] in SERVICE_SCRIPTS
        ]
    if step["tool_id"] != "nmapprobe":
        return subjects
    asset_ids, is_intrusive = [each["asset_id"] for each in subjects], bool(step["config"].get("intrusive"))
    rows = await conn.fetch(_OPEN_PORTS, step["workspace_id"], asset_ids, is_intrusive, LISTEN_ONLY_PORTS)
    open_ports = {(row["asset_id"], row["address"]): format_ports(row["ports"]) for row in rows}
    return [
        dict(each, spec={**each["spec"], "open_ports": ports})
        for each in subjects
        if (ports := open_ports.get((each["asset_id"], each["spec"]["address"])))
    ]
