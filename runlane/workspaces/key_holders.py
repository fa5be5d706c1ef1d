"""The members for whom API keys act, so that nobody is two people to `prevent_self_approval`.

Runs record their suppliers by name. So a key's name stands for each member who has issued a key of that name,
which includes the keys that a rotation has replaced. Source: docs/guides/workflows/approvals.md.
"""

from collections.abc import Collection
from typing import Any
from uuid import UUID

from sqlalchemy import ColumnElement, func, select, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Forbidden
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.project_limits import whole_workspace
from runlane.db.tables import api_keys


def select_holders(workspace_id: ColumnElement[Any], name: ColumnElement[Any]) -> ColumnElement[Any]:
    """Build an SQL expression for the members whom the keys with a name count as."""
    same = api_keys.alias()
    holders = select(same.c.holder).distinct().where(same.c.holder.is_not(None)).order_by(same.c.holder)
    holders = holders.where(same.c.workspace_id == workspace_id, same.c.name == name)
    return func.array(holders.correlate_except(same).scalar_subquery())


async def find_aliases(conn: Connection, workspace_id: UUID, name: str, others: Collection[str]) -> list[str]:
    """Return those of the names `others` that can stand for the same person as `name`."""
    people = {each: {each} for each in (name, *others)}
    held = select(api_keys.c.name, api_keys.c.holder).distinct().filter_by(workspace_id=workspace_id)
    held = held.where(query.any_of(api_keys.c.name, people), api_keys.c.holder.is_not(None))
    async with whole_workspace(conn):
        for key_name, holder in await query.fetch_records(conn, held):
            people[key_name].add(holder)
    return [each for each in others if people[each] & people[name]]


async def mark_as_service(
    conn: Connection, workspace_id: UUID | None, key_id: UUID, audit: AuditContext
) -> None:
    """Let a key, and the earlier keys of its name, count as no member.

    `workspace_id` is None for the operator, who may mark the key of any workspace.

    Raises:
        NotFound: `key.not_found`.
        Forbidden: `key.own` if it counts as the caller.
    """
    is_in_scope = (
        api_keys.c.workspace_id == workspace_id if workspace_id else api_keys.c.workspace_id.is_not(None)
    )
    found = select(api_keys.c.workspace_id, api_keys.c.name).filter_by(id=key_id).where(is_in_scope)
    owner, name = require_found(await conn.fetchrow(*query.to_sql(found)), "key", key_id)
    if audit.name and await find_aliases(conn, owner, audit.name, [name]):
        detail = (
            f"The key '{name}' counts as you. Ask another administrator to mark it, or run "
            f"`runlane admin key mark-service {key_id}` on the server."
        )
        raise Forbidden(detail, code="key.own")
    own = update(api_keys).filter_by(workspace_id=owner, name=name)
    await query.execute(conn, own.values(holder=None))
    subject = names.api_key_subject(key_id)
    entry = AuditEntry(AuditAction.KEY_MARK_SERVICE, owner, subject, None, value=name)
    await record_audit(conn, audit, entry)
