"""The destinations to which each secret may be sent.

Bindings follow a secret's name, so that a definition can be saved before its secret is set.
Source: docs/guides/scanning.md, "Where a secret may go".
"""

from collections.abc import Collection
from typing import Any, Final, NamedTuple
from uuid import UUID

from sqlalchemy import ARRAY, ColumnElement, Text, and_, case, func, literal, select

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Forbidden
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import internal_networks, secret_bindings, targets

_MAX_SHOWN: Final = 5
_HOST: Final = "host "

_UNBOUND: Final = """
SELECT * FROM unnest($2::text[], $3::text[]) AS wanted (secret, destination)
WHERE NOT EXISTS (
  SELECT FROM secret_bindings b
  WHERE (b.workspace_id, b.secret, b.destination) = ($1, wanted.secret, wanted.destination))
ORDER BY 1, 2
"""
_BIND: Final = """
INSERT INTO secret_bindings (workspace_id, secret, destination)
SELECT $1, * FROM unnest($2::text[], $3::text[]) ORDER BY 2, 3
ON CONFLICT DO NOTHING RETURNING secret, destination
"""


class SecretUse(NamedTuple):
    secret: str
    destination: str
    """A kind and a name, such as `host shop.example.com` or `provider shodan`."""


async def list_network_uses(
    conn: Connection, workspace_id: UUID, uses: Collection[SecretUse], is_scanned: query.Condition
) -> list[SecretUse]:
    """Return the uses in the internal networks of some targets. A host is another machine in each."""
    hosts = {use: use.destination.removeprefix(_HOST) for use in uses if use.destination.startswith(_HOST)}
    if not hosts:
        return []
    host = func.unnest(literal(list(set(hosts.values())), ARRAY(Text))).column_valued("host")
    contains = case(
        (
            targets.c.kind == "domain",
            literal(".").concat(host).endswith(literal(".").concat(targets.c.value)),
        ),
        else_=func.runlane_is_in_network(host, targets.c.value),
    )
    statement = select(host, internal_networks.c.name).distinct().select_from(targets.join(internal_networks))
    is_live = and_(targets.c.workspace_id == workspace_id, targets.c.deleted_at.is_(None))
    found = await query.fetch_records(conn, statement.where(is_live, is_scanned, contains))
    return [
        SecretUse(use.secret, f"{use.destination} in {network}")
        for name, network in found
        for use in hosts
        if hosts[use] == name
    ]


async def require_bound(
    conn: Connection, workspace_id: UUID, uses: Collection[SecretUse], actor: AuditContext | None
) -> None:
    """Bind the new uses if the actor may, and audit each. Otherwise raise `secret.unbound`."""
    if not uses:
        return
    columns = [list(each) for each in zip(*uses, strict=True)]
    if actor and actor.may_bind_secrets:
        subject = names.workspace_subject(workspace_id)
        for secret, destination in await conn.fetch(_BIND, workspace_id, *columns):
            value = f"{secret} to {destination}"
            entry = AuditEntry(AuditAction.SECRET_BIND, workspace_id, subject, None, value=value)
            await record_audit(conn, actor, entry)
    elif unbound := await conn.fetch(_UNBOUND, workspace_id, *columns):
        listed = "; ".join(f"'{secret}' to {destination}" for secret, destination in unbound[:_MAX_SHOWN])
        more = f", and {len(unbound) - _MAX_SHOWN} more" if len(unbound) > _MAX_SHOWN else ""
        detail = (
            f"This would send a secret to a new destination: {listed}{more}. Someone with the permission "
            "'secrets:write' must first start this scan, or save its definition or schedule."
        )
        raise Forbidden(detail, code="secret.unbound")


def select_destinations(workspace_id: ColumnElement[Any], name: ColumnElement[Any]) -> ColumnElement[Any]:
    """Build an SQL expression for the destinations of a secret."""
    row = secret_bindings.c
    bound = select(row.destination).where(row.workspace_id == workspace_id, row.secret == name)
    return func.array(bound.order_by(row.destination).correlate_except(secret_bindings).scalar_subquery())
