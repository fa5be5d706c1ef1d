"""Idempotency keys: a repeated request returns the first response and has no effect.

The key is stored in the request's transaction, so it commits or rolls back together with the change.
"""

import hashlib
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from datetime import timedelta
from typing import ClassVar
from uuid import UUID

import orjson
from sqlalchemy import select
from sqlalchemy.dialects.postgresql import insert

from runlane.core import names
from runlane.core.errors import Conflict, Invalid
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.tables.tenancy import idempotency_keys


class RequestInFlight(Conflict):
    """Another request with the same key is in progress."""

    default_code: ClassVar[str] = names.IN_FLIGHT_CODE


@dataclass(frozen=True, slots=True)
class IdempotentRequest:
    """A request with an Idempotency-Key. Keys are scoped to a workspace and route."""

    workspace_id: UUID
    route: str
    key: str
    body_sha256: bytes


@dataclass(frozen=True, slots=True)
class StoredResponse:
    """The saved HTTP status and body of a response, which are returned again if the request is repeated."""

    status: int
    response: dict[str, object]


def hash_body(body: object) -> bytes:
    """Return the SHA-256 of a JSON value, independent of key order."""
    return hashlib.sha256(orjson.dumps(body, option=orjson.OPT_SORT_KEYS)).digest()


async def run_once(
    conn: Connection, request: IdempotentRequest | None, operation: Callable[[], Awaitable[StoredResponse]]
) -> StoredResponse:
    """Run `operation`, or return the saved response if its idempotency key was used in the last 24 hours.

    Raises:
        RequestInFlight, Invalid: See `lock_key`.
    """
    if request is None:
        return await operation()
    if stored := await lock_key(conn, request):
        return stored
    stored = await operation()
    values = {**asdict(request), "status": stored.status, "response": stored.response}
    statement = insert(idempotency_keys).values(**values, created_at=query.clock_timestamp())
    replaced = {
        name: statement.excluded[name] for name in ("body_sha256", "status", "response", "created_at")
    }
    await query.execute(
        conn, statement.on_conflict_do_update(index_elements=["workspace_id", "route", "key"], set_=replaced)
    )
    return stored


async def lock_key(conn: Connection, request: IdempotentRequest) -> StoredResponse | None:
    """Lock an idempotency key until the transaction ends.

    Return the response that was saved for it in the last 24 hours, if any.

    Raises:
        RequestInFlight: Another transaction holds the key.
        Invalid: `idempotency.body_mismatch` if the key was used with another request body.
    """
    if not await locks.try_lock(conn, f"idempotency/{request.workspace_id}/{request.route}/{request.key}"):
        raise RequestInFlight("A request with this Idempotency-Key is in progress. Try again shortly.")
    keys = idempotency_keys.c
    statement = select(keys.body_sha256, keys.status, keys.response).where(
        keys.workspace_id == request.workspace_id,
        keys.route == request.route,
        keys.key == request.key,
        keys.created_at > query.clock_timestamp() - timedelta(hours=24),
    )
    row = await conn.fetchrow(*query.to_sql(statement))
    if row is None:
        return None
    if row["body_sha256"] != request.body_sha256:
        detail = "This Idempotency-Key was used with a different body in the last 24 hours. Use a new key."
        raise Invalid(detail, code="idempotency.body_mismatch", fields={"Idempotency-Key": detail})
    return query.to_row(row, StoredResponse)
