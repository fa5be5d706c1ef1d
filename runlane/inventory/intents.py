# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The `Intent` for a host's port, from the declarations that cover the host and a person's decision.

Source: `docs/guides/declarations.md`.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory.findings.lifecycle import CauseKind, NotSeen
from runlane.inventory.findings.locations import finding_sql, of_host_sql
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.merging.observations import PublishEvents, columns
from runlane.scanning.tools.intent import BYPASS_CHECK, INTENT_CHECKS, Access, Intent
from runlane.scanning.tools.portlists import Ranges, parse_ranges

NO_PORTS: Final = "none"


class Decision(StrEnum):
    """What a person has said about one port of one host. It takes precedence over the declarations."""

    PUBLIC = "public"  # the port may be open, and its site needs no login
    OPEN = "open"  # the port may be open, and the declarations decide about a login
    LOGIN = "login"  # its site must ask for a login on every path
    CLOSED = "closed"


@dataclass(frozen=True)
class Rule:
    """The demands of one declaration."""

    ports: str | None
    """The TCP ports that may be open, such as `80,443`. None allows any, and `NO_PORTS` none."""
    requires_login: bool
    public_paths: Sequence[str]

    @cached_property
    def _ranges(self) -> Ranges:
        return () if self.ports == NO_PORTS else parse_ranges(self.ports)

    def __str__(self) -> str:
        login = f"a login except on {', '.join(self.public_paths)}" if self.public_paths else "a login"
        return f"ports {self.ports or 'any'}{f', and {login}' if self.requires_login else ''}"

    def forbids(self, port: int) -> bool:
        return self.ports is not None and not any(low <= port <= high for low, high in self._ranges)


@dataclass(frozen=True, slots=True)
class HostRules:
    """All that decides about the ports of one host."""

    rules: Sequence[Rule] = ()
    decisions: dict[int, Decision] | None = None
    login_port: int | None = None
    """The port of its main site, if that asks for a login."""

    def get_decision(self, port: int) -> Decision | None:
        return (self.decisions or {}).get(port)

    def get_intent(self, port: int) -> Intent:
        decision = self.get_decision(port)
        paths = [list(rule.public_paths) for rule in self.rules if rule.requires_login]
        if decision is Decision.PUBLIC:
            return Intent()
        is_forbidden = decision is not Decision.OPEN and any(rule.forbids(port) for rule in self.rules)
        if is_forbidden or decision or paths:
            paths += [[]] if decision is Decision.LOGIN else []
            return Intent(is_forbidden or decision is Decision.CLOSED, paths)
        return Intent(login_port=None if port == self.login_port else self.login_port)


_DECISIONS: Final = """(SELECT jsonb_object_agg(port, decision) FROM port_decisions p
  WHERE (p.workspace_id, p.host) = (a.workspace_id, a.value)
    AND p.network_id IS NOT DISTINCT FROM a.network_id)"""

_DECIDED_HOSTS: Final = f"""
SELECT a.id, {_DECISIONS}
FROM unnest($2::uuid[]) wanted, {lookup_sql("assets", "(workspace_id, id) = ($1, wanted)")} a
"""

# A public site beside a protected port for its administrators is ordinary, so only the main site counts.
_HOSTS: Final = f"""
SELECT a.id, ARRAY(
    SELECT d.id FROM declarations d
    WHERE d.workspace_id = a.workspace_id AND (d.network_id IS NULL OR d.network_id = a.network_id)
      AND runlane_in_scope(d.scope, a.workspace_id, a.network_id, a.value)) AS declarations,
  {_DECISIONS} AS decisions,
  (SELECT CASE s.access WHEN '{Access.LOGIN}' THEN s.port END FROM asset_services s
   WHERE (s.workspace_id, s.asset_id, s.protocol) = (a.workspace_id, a.id, 'tcp') AND s.port IN (80, 443)
     AND s.missed = 0 AND s.closed_at IS NULL AND s.access <> '{Access.NONE}'
   ORDER BY s.port DESC LIMIT 1) AS login_port
FROM unnest($1::uuid[], $2::uuid[]) AS wanted (workspace_id, id),
  {lookup_sql("assets", "(workspace_id, id) = (wanted.workspace_id, wanted.id)")} a
"""

_RULES: Final = "SELECT id, ports, requires_login, public_paths FROM declarations WHERE id = ANY ($1::uuid[])"

_DECLARING: Final = """
SELECT id FROM unnest($1::uuid[]) AS wanted (id)
WHERE EXISTS (SELECT FROM declarations WHERE workspace_id = wanted.id)
   OR EXISTS (SELECT FROM port_decisions WHERE workspace_id = wanted.id)
"""

_VIOLATIONS: Final = f"""
SELECT v.id AS finding_id, l.id, l.workspace_id, l.asset_id, l.port, v.check_id,
  ARRAY(SELECT m ->> 'matched_at' FROM jsonb_array_elements(v.matches) m) || l.url AS urls,
  clock_timestamp() AS now
FROM {{}} WHERE l.status = 'open' AND v.ended_at IS NULL AND v.check_id = ANY ($check_ids) {AS_LOOKUP}
"""
_OF_HOSTS: Final = _VIOLATIONS.format(
    f"unnest($asset_ids::uuid[]) wanted, {of_host_sql('$workspace_id', 'wanted')} l, {finding_sql('l')} v"
)
_OF_WORKSPACE: Final = _VIOLATIONS.format(
    "(SELECT * FROM vulnerabilities WHERE workspace_id = $workspace_id) v, "
    f"{lookup_sql('finding_locations', 'finding_id = v.id')} l"
)


async def load_rules(conn: Connection, hosts: Iterable[tuple[UUID, UUID]]) -> dict[UUID, HostRules]:
    """Return the rules of hosts, each given as the IDs of its workspace and asset. Any other ID has none."""
    wanted = list(set(hosts))
    rows = await conn.fetch(_HOSTS, *columns(wanted)) if wanted else ()
    ids = {each for row in rows for each in row["declarations"]}
    rules = {row["id"]: Rule(*row[1:]) for row in (await conn.fetch(_RULES, ids) if ids else ())}
    found: dict[UUID, HostRules] = defaultdict(HostRules)
    for row in rows:
        own = [rules[each] for each in row["declarations"] if each in rules]
        found[row["id"]] = HostRules(own, _read_decisions(row["decisions"]), row["login_port"])
    return found


async def load_decisions(
    conn: Connection, workspace_id: UUID, asset_ids: Collection[UUID]
) -> dict[UUID, dict[int, Decision]]:
    """Return the decisions about these hosts, by ID and port."""
    return {
        row[0]: _read_decisions(row[1]) for row in await conn.fetch(_DECIDED_HOSTS, workspace_id, asset_ids)
    }


def _read_decisions(stored: dict[str, str] | None) -> dict[int, Decision]:
    return {int(port): Decision(each) for port, each in (stored or {}).items()}


async def select_declaring(conn: Connection, workspace_ids: Collection[UUID]) -> list[UUID]:
    """Return those of the workspaces that have a declaration or a decision."""
    return await query.fetch_values(conn, _DECLARING, workspace_ids)


def explain_allowed(check_id: str) -> str:
    """Return why a finding ends although nothing was fixed."""
    if check_id == BYPASS_CHECK:
        return "The main site no longer asks for a login, or the exposure of this port has been declared."
    return "The declared exposure of the host now allows it. Nothing was fixed."


async def end_allowed(
    conn: Connection,
    workspace_id: UUID,
    asset_ids: Collection[UUID] | None = None,
    publish: PublishEvents | None = None,
) -> int:
    """End the findings of these hosts, or of all, that no longer depart from an intent. Return how many.

    The caller holds `lock_findings`.
    """
    values = {"workspace_id": workspace_id, "check_ids": INTENT_CHECKS}
    if asset_ids is None:
        rows = await query.fetch_records(conn, _OF_WORKSPACE, **values)
    else:
        rows = await query.fetch_records(conn, _OF_HOSTS, asset_ids=asset_ids, **values)
    rules = await load_rules(conn, ((workspace_id, row["asset_id"]) for row in rows))
    causes = []
    for row in rows:
        intent, check_id = rules[row["asset_id"]].get_intent(row["port"]), row["check_id"]
        if not any(intent.is_violated(check_id, url) for url in row["urls"]):
            reason = explain_allowed(check_id)
            causes.append(
                NotSeen(row["finding_id"], CauseKind.MOVE, row["now"], reason, location_ids=[row["id"]])
            )
    return sum(state.ended_at is not None for state in (await apply_causes(conn, causes, publish)).values())
