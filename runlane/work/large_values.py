"""The table of large inputs, results and signals. `runlane_sdk._values.large_values` says what goes there.

A value is stored in the transaction that writes its reference. It stays while a run, or a signal that waits
in a chain, *holds* it. Whatever copies a reference to another run calls `hold`.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from asyncpg import ForeignKeyViolationError

from runlane.core.errors import NotFound
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection
from runlane_sdk._values.large_values import expand, expand_snapshot, list_digests

NOT_FOUND: Final = "value.not_found"

_INSERT: Final = """
INSERT INTO large_values (workspace_id, digest, text) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING
"""
_HELD: Final = """
SELECT digest FROM large_value_holders
WHERE workspace_id = $1 AND digest = ANY ($2::text[]) AND holder_id = $3
"""
_HOLD: Final = """
INSERT INTO large_value_holders (workspace_id, digest, holder_id)
SELECT workspace_id, digest, $3 FROM large_values WHERE workspace_id = $1 AND digest = ANY ($2::text[])
ON CONFLICT DO NOTHING
"""
_INHERIT: Final = """
INSERT INTO large_value_holders (workspace_id, digest, holder_id)
SELECT workspace_id, digest, $3 FROM large_value_holders WHERE workspace_id = $1 AND holder_id = $2
ON CONFLICT DO NOTHING
"""
_RELEASE: Final = """
DELETE FROM large_value_holders WHERE holder_id = ANY ($1::uuid[]) RETURNING workspace_id, digest
"""
_LOCK_RELEASED: Final = """
SELECT FROM large_values v JOIN unnest($1::uuid[], $2::text[]) AS k (workspace_id, digest)
  USING (workspace_id, digest)
ORDER BY digest FOR UPDATE OF v
"""
_DELETE_UNHELD: Final = """
DELETE FROM large_values v USING unnest($1::uuid[], $2::text[]) AS k (workspace_id, digest)
WHERE (v.workspace_id, v.digest) = (k.workspace_id, k.digest) AND NOT EXISTS (
  SELECT FROM large_value_holders h WHERE (h.workspace_id, h.digest) = (v.workspace_id, v.digest))
"""
_TEXT: Final = "SELECT text FROM large_values WHERE workspace_id = $1 AND digest = $2"
_BEGINNINGS: Final = """
SELECT digest, substr(text, 1, $3) FROM large_values WHERE workspace_id = $1 AND digest = ANY ($2::text[])
"""


@dataclass(frozen=True, slots=True)
class Holder:
    """A run, or a row of `sent_values`."""

    workspace_id: UUID
    id: UUID


async def store(conn: Connection, holder: Holder, texts: Mapping[str, str]) -> None:
    """Store the `texts` of a `Splitter`, unless the workspace already has them, and hold them. Idempotent."""
    missing = set(texts)
    while missing:  # Retention can delete a value that is already there, until this transaction holds it.
        with suppress(ForeignKeyViolationError):
            async with conn.transaction():
                for digest in sorted(missing):
                    await conn.execute(_INSERT, holder.workspace_id, digest, texts[digest])
                await hold(conn, holder, missing)
                held = await query.fetch_values(conn, _HELD, holder.workspace_id, list(missing), holder.id)
            missing.difference_update(held)


async def hold(conn: Connection, holder: Holder, digests: Collection[str]) -> None:
    """Keep values for another holder. The caller has read their references from a row that holds them."""
    if digests:
        await conn.execute(_HOLD, holder.workspace_id, sorted(digests), holder.id)


async def inherit(conn: Connection, holder: Holder, original_id: UUID) -> None:
    """Let a rerun hold all values of its original, any of which it may take over."""
    await conn.execute(_INHERIT, holder.workspace_id, original_id, holder.id)


async def release(conn: Connection, holder_ids: Sequence[UUID]) -> None:
    """Delete the values that only these holders have."""
    if released := await conn.fetch(_RELEASE, holder_ids):
        keys = list(zip(*released, strict=True))
        await conn.execute(_LOCK_RELEASED, *keys)  # The next statement then sees a holder that was under way.
        await conn.execute(_DELETE_UNHELD, *keys)


async def load_text(conn: Connection, workspace_id: UUID, digest: str) -> str:
    """Return the JSON text of a value, or raise `value.not_found`."""
    text: str | None = await conn.fetchval(_TEXT, workspace_id, digest)
    if text is None:
        detail = f"The large value {digest!r:.80} does not exist, or is past its retention period."
        raise NotFound(f"{detail} Start a new run.", code=NOT_FOUND)
    return text


async def load(conn: Connection, workspace_id: UUID, stored: Any) -> Any:
    """Return stored JSON values with their large parts. Raises `value.not_found`."""
    texts = {digest: await load_text(conn, workspace_id, digest) for digest in list_digests(stored)}
    return await run_in_thread(workspace_id, lambda: expand(stored, texts.__getitem__)) if texts else stored


async def load_snapshot(conn: Connection, workspace_id: UUID, snapshot: str | None) -> str | None:
    """Like `load`, for a snapshot."""
    texts = {digest: await load_text(conn, workspace_id, digest) for digest in list_digests(None, snapshot)}
    if not texts:
        return snapshot
    return await run_in_thread(workspace_id, lambda: expand_snapshot(snapshot, texts.__getitem__))


async def load_beginnings(
    conn: Connection, workspace_id: UUID, digests: Collection[str], chars: int
) -> dict[str, str]:
    """Return the first characters of each value that still exists, without reading the rest."""
    return {row[0]: row[1] for row in await conn.fetch(_BEGINNINGS, workspace_id, list(digests), chars)}
