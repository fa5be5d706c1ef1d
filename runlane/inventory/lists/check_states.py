# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Whether hosts and services were checked, which tells what their lack of findings means.

Source: `docs/guides/console.md`.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Final
from uuid import UUID

from sqlalchemy import func, select

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.project_limits import whole_workspace
from runlane.db.tables import asset_services, assets
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import FanOut
from runlane.scanning.tools.outcomes import JobReason


class CheckState(StrEnum):
    CHECKED = "checked"
    PARTLY_CHECKED = "partly_checked"
    BLOCKED = "blocked"
    NOT_SCANNED = "not_scanned"
    NO_RESPONSE = "no_response"
    NO_ADDRESS = "no_address"


INCOMPLETE_STATES: Final = (CheckState.BLOCKED, CheckState.PARTLY_CHECKED)
"""The states of hosts that answer, and may have findings that no scan could see. The worse one is first."""

_OBSTACLES: Final[dict[str | None, CheckState]] = {
    JobReason.BLOCKED: CheckState.BLOCKED,
    JobReason.RATE_LIMITED: CheckState.BLOCKED,
    JobReason.LOGIN_REQUIRED: CheckState.BLOCKED,
    JobReason.LOGIN_REFUSED: CheckState.BLOCKED,
    JobReason.TLS_REJECTED: CheckState.BLOCKED,
    JobReason.ALL_PORTS_OPEN: CheckState.BLOCKED,
    JobReason.CATCH_ALL: CheckState.PARTLY_CHECKED,
    JobReason.TOO_SLOW: CheckState.PARTLY_CHECKED,
    JobReason.UNREACHABLE: CheckState.NO_RESPONSE,
    JobReason.UNRESOLVED: CheckState.NO_ADDRESS,
}
_PORT_TOOLS: Final = {name for name, tool in TOOLS.items() if tool.fans_out is FanOut.SERVICES}
_HARMLESS: Final = (
    None,
    JobReason.WITHHELD,
    JobReason.NO_APPLICATION,
    JobReason.NO_SCREENSHOT,
    JobReason.REDIRECTED,
)


@dataclass(frozen=True, slots=True)
class Attempt:
    """A tool's latest job for a service, or without one a port scan. An untried service has no `tool_id`."""

    host_id: UUID
    service_id: UUID | None
    is_web: bool
    tool_id: str | None
    reason: str | None
    tried_at: datetime | None
    has_checked: bool

    @property
    def is_conclusive(self) -> bool:
        """A site needs more than the checks of its port. One that only redirects has nothing to check."""
        if self.reason in _OBSTACLES or (self.is_web and self.tool_id in _PORT_TOOLS):
            return False
        return self.has_checked or self.reason == JobReason.REDIRECTED


class Checks(dict[UUID, CheckState]):
    """The states of hosts and of their open services, by ID. Other IDs count as not scanned."""

    tried_at: dict[UUID, datetime | None]
    """The time of each host's latest attempt."""

    def __missing__(self, _key: UUID) -> CheckState:
        return CheckState.NOT_SCANNED


# A service that does not depend on a name is checked under only one of its hosts.
_ATTEMPTS: Final = f"""
SELECT wanted.id AS host_id, NULL::uuid AS service_id, false AS is_web, tool_id, reason, tried_at,
  true AS has_checked
FROM unnest($ids::uuid[]) AS wanted (id), {lookup_sql("service_checks", "asset_id = wanted.id")} c
WHERE c.workspace_id = $workspace_id
UNION ALL
SELECT a.id, s.id, s.web_seen_at IS NOT NULL, c.tool_id, c.reason, c.tried_at, c.checked_at IS NOT NULL
FROM unnest($ids::uuid[]) AS wanted (id), {lookup_sql("assets", "id = wanted.id")} a,
  {lookup_sql("asset_services", "workspace_id = $workspace_id AND asset_id = a.id")} s
  LEFT JOIN LATERAL (
    SELECT * FROM service_checks WHERE service_id = s.id
    UNION ALL
    SELECT * FROM service_checks
    WHERE s.web_seen_at IS NULL AND s.tls IS NULL AND s.protocol = 'tcp'
      AND (workspace_id, address, port) = (s.workspace_id, s.address, s.port)
      AND network_id IS NOT DISTINCT FROM a.network_id) c ON true
WHERE s.closed_at IS NULL
ORDER BY tried_at NULLS FIRST, reason NULLS FIRST, has_checked DESC
"""

# Every address of a scanned range is a host, whether or not anything responds there.
IS_IN_USE: Final = ~func.pg_input_is_valid(assets.c.value, query.inline("inet")).is_(True) | (
    select(asset_services.c.id)
    .filter_by(workspace_id=assets.c.workspace_id, asset_id=assets.c.id)
    .correlate(assets)
    .suffix_with(AS_LOOKUP)
    .exists()
)


def judge(attempts: Sequence[Attempt]) -> CheckState:
    """Return the state of a service or host from its attempts, oldest first. Each tool's latest counts."""
    latest = {(each.service_id, each.tool_id): each for each in attempts}.values()
    services = {each.service_id for each in latest if each.service_id}
    obstacles = {_OBSTACLES[each.reason] for each in latest if each.reason in _OBSTACLES}
    if CheckState.BLOCKED in obstacles:
        return CheckState.BLOCKED
    checked = {each.service_id for each in latest if each.is_conclusive and (each.service_id or not services)}
    if not checked:
        return min(obstacles, default=CheckState.NOT_SCANNED)
    is_whole = checked >= services and all(each.reason in _HARMLESS for each in latest)
    return CheckState.CHECKED if is_whole else CheckState.PARTLY_CHECKED


async def load_checks(conn: Connection, workspace_id: UUID, host_ids: Sequence[UUID]) -> Checks:
    async with whole_workspace(conn):
        attempts = await query.fetch_all(conn, _ATTEMPTS, Attempt, workspace_id=workspace_id, ids=host_ids)
    groups = defaultdict(list)
    for each in attempts:
        for key in filter(None, {each.host_id, each.service_id}):
            groups[key].append(each)
    checks = Checks({key: judge(own) for key, own in groups.items()})
    checks.tried_at = {each.host_id: each.tried_at for each in attempts}
    return checks
