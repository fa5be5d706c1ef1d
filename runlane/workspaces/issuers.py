"""The issuers of API keys, invitations, sign-in links, passwords and sessions.

The creator of a credential sees its secret and can keep using it. So each credential lists its creator,
followed by the issuers of the credential that the creator used, and ends with any of them. The list is empty
for single sign-on and for the operator's CLI. Source: docs/guides/access/removal.md.
"""

from collections.abc import Collection
from typing import Any, Final
from uuid import UUID

import orjson
from sqlalchemy import ARRAY, ColumnElement, Text, cast, delete, func, select, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota
from runlane.db.listener import notify_servers
from runlane.db.tables import api_keys, members, passwords, sessions, sign_in_links, workers

MAX_ISSUERS: Final = 32
"""Issuers per credential. Every event that the credential causes carries their ids."""

MEMBER_QUOTA: Final = Quota("member", members, 1_000)
"""Its lock also serializes issuing and ending a workspace's credentials, so none escapes a revocation."""


def select_names(workspace_id: ColumnElement[Any], issuers: ColumnElement[Any]) -> ColumnElement[Any]:
    """Build an SQL expression that maps an array of issuer ids to an array of their names, in order."""
    ids = func.unnest(cast(issuers, ARRAY(Text))).table_valued("id", with_ordinality="place").render_derived()
    member, key = members.alias(), api_keys.alias()
    lookups = (
        select(name)
        .where(table.c.workspace_id == workspace_id, cast(table.c.id, Text) == ids.c.id)
        .correlate_except(table)
        .scalar_subquery()
        for table, name in ((member, member.c.subject), (key, key.c.name + " (key)"))
    )
    return func.array(select(func.coalesce(*lookups, ids.c.id)).order_by(ids.c.place).scalar_subquery())


async def end_sign_ins(conn: Connection, workspace_id: UUID | None, issuers: Collection[UUID]) -> None:
    """Delete the links, passwords and sessions that come from `issuers`, and expire their invitations."""
    ids, now = list(issuers), query.clock_timestamp()
    for table in (sign_in_links, passwords, sessions):
        issued = delete(table).filter_by(workspace_id=workspace_id).where(table.c.issuers.overlap(ids))
        await query.execute(conn, issued)
    invited = update(members).filter_by(workspace_id=workspace_id).where(members.c.issuers.overlap(ids))
    await query.execute(
        conn, invited.where(members.c.invitation_expires_at > now).values(invitation_expires_at=now)
    )


async def revoke_workers(
    conn: Connection, workspace_id: UUID | None, condition: query.Condition, audit: AuditContext
) -> list[UUID]:
    """Revoke and disconnect the scan workers that meet `condition`, and return their ids.

    Unless the caller requeues their jobs, the next `frequent` sweep does.
    """
    statement = update(workers).filter_by(workspace_id=workspace_id, deleted_at=None).where(condition)
    statement = statement.where(workers.c.status != "revoked").values(status="revoked", stream_seen_at=None)
    worker_ids = await query.fetch_values(conn, statement.returning(workers.c.id))
    for worker_id in worker_ids:
        message = orjson.dumps({"kind": "revoked", "worker": str(worker_id)}).decode()
        await notify_servers(conn, names.CONTROL_CHANNEL, [message])
        await query.execute(conn, select(func.pg_notify(names.WORKERS_CHANNEL, str(worker_id))))
        if workspace_id is not None:
            entry = AuditEntry(AuditAction.WORKER_REVOKE, workspace_id, names.worker_subject(worker_id))
            await record_audit(conn, audit, entry)
    return worker_ids
