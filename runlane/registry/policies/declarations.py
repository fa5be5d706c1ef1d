"""Declarations of intended exposure, and people's decisions about single ports.

Neither creates a finding. A scan does, once it has seen the departure.

Source: `docs/guides/declarations.md`.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from enum import StrEnum
from typing import Final
from uuid import UUID

from sqlalchemy import delete, literal, null, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.payloads.inventory import ViolationsExpected
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.hosts import format_endpoint
from runlane.core.read_models import described, get_values, read_model
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, require_found
from runlane.db.pagination import Page, PageRequest, Statement, fetch_page
from runlane.db.tables import asset_services, assets, declarations, port_decisions
from runlane.inventory import intents
from runlane.inventory.intents import Decision, HostRules, Rule
from runlane.inventory.lists import queries
from runlane.inventory.lists.queries import InventoryFilter
from runlane.inventory.scopes import Scope
from runlane.registry.policies import coverage
from runlane.scanning.tools.intent import PUBLIC_PATH, Access
from runlane.scanning.tools.portlists import MalformedPorts, parse_ranges

QUOTA: Final = Quota("declaration", declarations, 100)
MAX_PUBLIC_PATHS: Final = 100
MAX_PREVIEWED: Final = 20
_MAX_NAMED: Final = 5


class Standing(StrEnum):
    """How an open port compares with its owner's intent."""

    PORT_NOT_ALLOWED = "port_not_allowed"
    LOGIN_MISSING = "login_missing"
    CANNOT_TELL = "cannot_tell"
    INTENDED = "intended"
    UNDECLARED = "undeclared"


class Choice(StrEnum):
    INTENDED = "intended"
    PRIVATE = "private"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class DeclarationRow(coverage.PolicyRow):
    ports: str | None
    requires_login: bool
    public_paths: list[str]
    reason: str | None
    created_by: str | None
    created_at: datetime


@read_model
class OpenPort:
    """An open TCP port of a host, compared with its owner's intent."""

    id: UUID = described("The service's ID.")
    host_id: UUID
    host: str
    port: int
    service: str | None = described("The application protocol, such as `ssh`.")
    title: str | None
    status: int | None = described("The HTTP status of the front page.")
    access: str | None = described("For a site's front page: `open`, `login`, `unknown` or `none`.")
    standing: Standing
    decision: Decision | None = described("What a person has said about this port.")

    def compare(self, rules: HostRules) -> OpenPort:
        intent, decision = rules.get_intent(self.port), rules.get_decision(self.port)
        standing = Standing.INTENDED if rules.rules or decision else Standing.UNDECLARED
        if intent.is_forbidden:
            standing = Standing.PORT_NOT_ALLOWED
        elif intent.needs_login("/") and self.access in (Access.OPEN, Access.UNKNOWN):
            # The inventory does not know whether a redirect leads to a public path.
            may_be_public = (self.status or 0) // 100 == 3 and all(intent.public_paths)
            is_known = self.access == Access.OPEN and not may_be_public
            standing = Standing.LOGIN_MISSING if is_known else Standing.CANNOT_TELL
        return replace(self, standing=standing, decision=decision)

    def describe(self) -> str:
        problem = "is open" if self.standing is Standing.PORT_NOT_ALLOWED else "opens without a login"
        return f"{format_endpoint(self.host, self.port)} {problem}"


@dataclass(frozen=True, slots=True)
class Saved(DeclarationRow):
    violations: list[OpenPort]
    """The first of those that the inventory already shows."""
    violation_count: int
    findings_ended: int


async def set_declaration(
    conn: Connection, workspace_id: UUID, scope: Scope, network: str | None, rule: Rule, audit: AuditContext
) -> Saved:
    """Create a declaration, or replace the one with the same scope and network.

    Idempotent. If something changed and the inventory shows violations, one event sums them up.

    Raises:
        Invalid: `declaration.ports`, `declaration.public_paths`, `declaration.empty`.
        NotFound: The errors of `resolve_coverage`.
        Conflict: `declaration.too_many`.
    """
    rule = _normalize(rule)
    scope, network_id = await coverage.resolve_coverage(conn, workspace_id, scope, network)
    violations = await _find_violations(conn, workspace_id, scope, network_id, rule)
    key = {"workspace_id": workspace_id, "scope": scope.as_json(), "network_id": network_id}
    await QUOTA.lock(conn, workspace_id)
    await locks.lock_findings(conn, [workspace_id])
    row = await query.fetch_optional(conn, select(declarations).filter_by(**key), DeclarationRow)
    ended = 0
    if row is None or Rule(row.ports, row.requires_login, row.public_paths) != rule:
        values = asdict(rule) | {"reason": audit.clean_reason, "created_by": audit.name}
        values["created_at"] = query.clock_timestamp()
        if row is None:
            await QUOTA.reserve(conn, workspace_id)
        change = update(declarations).filter_by(**key) if row else insert(declarations).values(**key)
        row = await query.fetch_one(conn, change.values(**values).returning(declarations), DeclarationRow)
        subject = names.declaration_subject(row.id)
        await record_audit(
            conn, audit, AuditEntry(AuditAction.DECLARATION, workspace_id, subject, None, value=str(rule))
        )
        ended = await intents.end_allowed(conn, workspace_id)
        if violations:
            await _announce(conn, workspace_id, await coverage.with_names(conn, row), violations)
    stored = get_values(await coverage.with_names(conn, row))
    return Saved(
        **stored, violations=violations[:MAX_PREVIEWED], violation_count=len(violations), findings_ended=ended
    )


async def delete_declaration(
    conn: Connection, workspace_id: UUID, declaration_id: UUID, audit: AuditContext
) -> DeclarationRow:
    """Delete a declaration, and end the findings that only it caused. Raises `declaration.not_found`."""
    await locks.lock_findings(conn, [workspace_id])
    statement = delete(declarations).filter_by(workspace_id=workspace_id, id=declaration_id)
    found = await query.fetch_optional(conn, statement.returning(declarations), DeclarationRow)
    row = require_found(found, "declaration", declaration_id)
    subject = names.declaration_subject(row.id)
    await record_audit(conn, audit, AuditEntry(AuditAction.DECLARATION_REMOVE, workspace_id, subject))
    await intents.end_allowed(conn, workspace_id)
    return await coverage.with_names(conn, row)


async def list_declarations(conn: Connection, workspace_id: UUID) -> list[DeclarationRow]:
    statement = select(declarations).filter_by(workspace_id=workspace_id).order_by("id")
    rows = await query.fetch_all(conn, statement, DeclarationRow)
    return [await coverage.with_names(conn, row) for row in rows]


async def list_open_ports(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[OpenPort]:
    """List the open TCP ports of each host, with how they compare with its declarations."""
    statement = _select_ports(workspace_id, await queries.resolve_filter(conn, workspace_id, filters))
    found = await fetch_page(conn, statement, queries.SERVICE_ORDERS, page, OpenPort)
    rules = await intents.load_rules(conn, ((workspace_id, each.host_id) for each in found.items))
    return Page([each.compare(rules[each.host_id]) for each in found.items], found.next)


async def decide(
    conn: Connection, workspace_id: UUID, service_ids: Sequence[UUID], choice: Choice, audit: AuditContext
) -> list[OpenPort]:
    """Accept ports as they are now, mark them as private, or leave them to the declarations again.

    A decision is kept by the host's name, so that deleting the host does not undo it.

    Raises:
        NotFound: `service.not_found`.
    """
    await locks.lock_findings(conn, [workspace_id])
    statement = _select_ports(workspace_id, InventoryFilter(include_gone=True)).add_columns(
        assets.c.network_id
    )
    rows = await query.fetch_records(conn, statement.where(query.any_of(asset_services.c.id, service_ids)))
    by_id = {row["id"]: row for row in rows}
    hosts = {row["host_id"] for row in rows}
    rules = await intents.load_rules(conn, ((workspace_id, each) for each in hosts))
    for service_id in dict.fromkeys(service_ids):
        row = require_found(by_id.get(service_id), "service", service_id)
        key = {"workspace_id": workspace_id} | {name: row[name] for name in ("network_id", "host", "port")}
        await query.execute(conn, delete(port_decisions).filter_by(**key))
        if decision := _interpret(choice, row["access"], rules[row["host_id"]].rules):
            await query.execute(conn, insert(port_decisions).values(**key, decision=decision))
        subject = names.asset_subject(row["host_id"])
        value = f"{format_endpoint(row['host'], row['port'])}: {decision or choice}"
        entry = AuditEntry(AuditAction.PORT_DECISION, workspace_id, subject, None, value=value)
        await record_audit(conn, audit, entry)
    await intents.end_allowed(conn, workspace_id, hosts)
    rules = await intents.load_rules(conn, ((workspace_id, each) for each in hosts))
    return [query.to_row(row, OpenPort).compare(rules[row["host_id"]]) for row in rows]


def _interpret(choice: Choice, access: str | None, rules: Sequence[Rule]) -> Decision | None:
    """Accepting allows no more than the row shows. A login is demanded only where a scan could see it."""
    if choice is Choice.PRIVATE:
        return Decision.LOGIN if access in (Access.OPEN, Access.LOGIN) else Decision.CLOSED
    if choice is Choice.UNDECIDED:
        return None
    intent = HostRules(rules).get_intent(0)
    has_private_paths = intent.public_paths and not intent.needs_login("/")
    is_site = access in (Access.OPEN, Access.UNKNOWN)
    return Decision.PUBLIC if is_site and not has_private_paths else Decision.OPEN


def _select_ports(workspace_id: UUID, filters: InventoryFilter) -> Statement:
    services = asset_services.c
    named = (services.asset_id.label("host_id"), assets.c.value.label("host"))
    columns = (
        services.id,
        *named,
        services.port,
        services.service,
        services.title,
        services.status,
        services.access,
    )
    uncompared = (literal(str(Standing.UNDECLARED)).label("standing"), null().label("decision"))
    return queries.select_service_columns(workspace_id, filters, *columns, *uncompared).where(
        services.protocol == "tcp"
    )


async def _find_violations(
    conn: Connection, workspace_id: UUID, scope: Scope, network_id: UUID | None, rule: Rule
) -> list[OpenPort]:
    """Return the open ports and front pages in a scope that depart from one rule."""
    statement = _select_ports(workspace_id, InventoryFilter(scope)).order_by("host", "port")
    statement = statement.where(assets.c.network_id == network_id) if network_id else statement
    wrong = (Standing.PORT_NOT_ALLOWED, Standing.LOGIN_MISSING)
    ports = (
        query.to_row(row, OpenPort).compare(HostRules([rule]))
        for row in await query.fetch_records(conn, statement)
    )
    suspects = [each for each in ports if each.standing in wrong]
    decisions = await intents.load_decisions(conn, workspace_id, {each.host_id for each in suspects})
    compared = (each.compare(HostRules([rule], decisions.get(each.host_id))) for each in suspects)
    return [each for each in compared if each.standing in wrong]


async def _announce(
    conn: Connection, workspace_id: UUID, row: DeclarationRow, violations: Sequence[OpenPort]
) -> None:
    more = f", and {others:,} more" if (others := len(violations) - _MAX_NAMED) > 0 else ""
    named = ", ".join(each.describe() for each in violations[:_MAX_NAMED])
    payload = ViolationsExpected(
        declaration_id=row.id,
        name=str(row.scope),
        count=len(violations),
        description=f"{named}{more}. Each becomes a finding when the next scan confirms it.",
    )
    event = envelope(
        EVENT_CATALOG.target.violations_expected,
        payload,
        workspace_id=workspace_id,
        subject=names.declaration_subject(row.id),
        ordinal=row.created_at.isoformat(),
    )
    await outbox.insert(conn, [event])


def _normalize(rule: Rule) -> Rule:
    if rule.ports is None and not rule.requires_login:
        detail = "This would allow anything. List the ports that may be open, or require a login."
        raise Invalid(detail, code="declaration.empty", fields={"ports": detail})
    if rule.public_paths and not rule.requires_login:
        detail = "Public paths are exceptions to a login. Require a login too, or leave them out."
        raise Invalid(detail, code="declaration.public_paths", fields={"public_paths": detail})
    for path in rule.public_paths:
        if not PUBLIC_PATH.fullmatch(path):
            detail = f"Use paths such as /docs or /static/*.png, without a host or a query, not {path!r:.80}."
            raise Invalid(detail, code="declaration.public_paths", fields={"public_paths": detail})
    ports = rule.ports
    if ports is not None:
        try:
            ranges = () if ports.strip().lower() == intents.NO_PORTS else parse_ranges(ports)
        except MalformedPorts as error:
            detail = f"{error}. Use '{intents.NO_PORTS}' if no port may be open."
            raise Invalid(detail, code="declaration.ports", fields={"ports": detail}) from error
        parts = (f"{low}-{high}" if high > low else str(low) for low, high in ranges)
        ports = ",".join(parts) or intents.NO_PORTS
    return Rule(ports, rule.requires_login, sorted(set(rule.public_paths)))
