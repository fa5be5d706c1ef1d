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


async def mark_as_service(conn: Connection, workspace_id: UUID, name: str, audit: AuditContext) -> None:
    """Let the keys with a name count as no member.

    Raises:
        NotFound: `key.not_found`.
        Forbidden: `key.own` if they count as the caller.
    """
    if audit.name and await find_aliases(conn, workspace_id, audit.name, [name]):
        detail = (
            f"The key '{name}' counts as you. Ask another administrator to mark it, or use "
            "`runlane admin workspace update` with `--service-key` on the server."
        )
        raise Forbidden(detail, code="key.own")
    named = update(api_keys).filter_by(workspace_id=workspace_id, name=name)
    key_ids = await query.fetch_values(conn, named.values(holder=None).returning(api_keys.c.id))
    newest = require_found(max(key_ids, default=None), "key", name, "See `runlane admin key list`.")
    subject = names.api_key_subject(newest)
    entry = AuditEntry(AuditAction.KEY_MARK_SERVICE, workspace_id, subject, None, value=name)
    await record_audit(conn, audit, entry)
