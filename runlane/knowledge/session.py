"""Database access to one workspace's advisory store, within a transaction.

Every writer takes the workspace's advisory lock, so writers cannot deadlock on row locks. Slow work (parsing,
downloads and language model calls) is done without holding the lock.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cache
from typing import Any, Final
from uuid import UUID, uuid4

from pydantic import TypeAdapter
from sqlalchemy import Date, Table, bindparam, case, cast, func, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.core.config import ModelConfig
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.crud import not_found, require_found
from runlane.db.query import Condition
from runlane.db.tables import knowledge_artifacts, knowledge_claims, knowledge_settings, work_items
from runlane.knowledge.model import ClaimStatus
from runlane.knowledge.operations import Environment
from runlane.knowledge.pack import Pack, load_pack
from runlane.work.enqueue import enqueue
from runlane.work.model import new_item
from runlane_sdk.kinds import Payload, WorkKind

PAGE_SIZE: Final = 200
"""Slots, documents or articles per work item."""

LABEL_PREFIX: Final = "advisory/"
"""With a publication's ID, the `label` of the work items that it causes."""

TODAY: Final = cast(func.timezone("UTC", query.clock_timestamp()), Date)
TOKENS_USED_TODAY: Final = case(
    (knowledge_settings.c.tokens_day == TODAY, knowledge_settings.c.tokens_used), else_=0
)


@dataclass(frozen=True, slots=True)
class KnowledgeSettings:
    pack: str | None = None
    trust_model: bool = False
    daily_tokens: int | None = None
    tokens_used: int = 0
    wiki_grant_id: UUID | None = None
    wiki_item_id: UUID | None = None

    def token_limit(self, model: ModelConfig) -> int:
        return model.daily_tokens if self.daily_tokens is None else min(self.daily_tokens, model.daily_tokens)


class ArtifactType(StrEnum):
    PLAN = "plan"
    BUNDLE = "bundle"
    EVENT = "event"
    RESOLUTION = "resolution"
    PATCH = "patch"
    REPROCESS_JOB = "reprocess_job"


class ArtifactStatus(StrEnum):
    STAGED = "staged"
    VALID = "valid"
    COMMITTED = "committed"


@cache
def _adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


@dataclass(frozen=True, slots=True)
class Artifact:
    id: UUID
    status: ArtifactStatus
    body: Any
    doc_id: UUID | None
    plan_id: UUID | None
    node_id: UUID | None

    def read[T](self, kind: type[T]) -> T:
        """Parse the stored JSON `body` into an object of type `kind`."""
        hashable: type = kind
        body: T = _adapter(hashable).validate_python(self.body)
        return body


def parse_ref(ref: object, resource: str) -> UUID:
    """Return the UUID in a reference of the form `<uuid>` or `<type>:<uuid>`, or raise `NotFound`."""
    try:
        return UUID(str(ref).rpartition(":")[2])
    except ValueError:
        raise not_found(resource, ref, f"The {resource} ID must be a UUID.") from None


@dataclass(slots=True)
class Session:
    """Database access to one workspace's advisory store. Every method limits its query to that workspace."""

    conn: Connection
    workspace_id: UUID
    settings: KnowledgeSettings
    model: ModelConfig | None = None
    item_id: UUID | None = None  # The work item being processed.

    @property
    def pack(self) -> Pack:
        return load_pack(self.settings.pack)

    @property
    def environment(self) -> Environment:
        if self.model is None:
            return Environment(self.settings.pack, None, 0)
        left = self.settings.token_limit(self.model) - self.settings.tokens_used
        return Environment(self.settings.pack, self.model.name, max(0, left))

    @property
    def claim_counts(self) -> Condition:
        """A SQL condition that selects the claims that are in effect.

        A claim stops being in effect when a newer document replaces it or an analyst retracts it. A claim
        from the language model takes effect only when an analyst accepts it, or if the workspace setting
        `trust_model` is on.
        """
        status = knowledge_claims.c.status
        is_counted = (
            status != ClaimStatus.RETRACTED if self.settings.trust_model else status == ClaimStatus.ACTIVE
        )
        return is_counted & knowledge_claims.c.superseded_at.is_(None)

    def owns(self, table: Table) -> Condition:
        return table.c.workspace_id == self.workspace_id

    async def find[RowT](self, table: Table, row_type: type[RowT], *conditions: Condition) -> list[RowT]:
        """Return the matching rows in primary key order."""
        statement = select(*query.columns(table, row_type)).where(self.owns(table), *conditions)
        return await query.fetch_all(self.conn, statement.order_by(*table.primary_key), row_type)

    async def get[RowT](
        self, table: Table, row_type: type[RowT], resource: str, ref: object, *conditions: Condition
    ) -> RowT:
        """Return a row by ID, or raise `NotFound`."""
        rows = await self.find(table, row_type, table.c.id == parse_ref(ref, resource), *conditions)
        return require_found(rows[0] if rows else None, resource, ref)

    async def update(self, table: Table, *conditions: Condition, **values: object) -> None:
        await query.execute(self.conn, update(table).where(self.owns(table), *conditions).values(values))

    async def change_settings(self, **values: Any) -> None:
        await self.update(knowledge_settings, **values)
        self.settings = replace(self.settings, **values)

    async def enqueue(
        self, kind: WorkKind[Any], payloads: Sequence[Payload], publication_id: UUID | None = None
    ) -> list[UUID]:
        """Enqueue one work item per payload, and return the items' IDs.

        The items are labeled with `publication_id`, the file or URL that they will process. If it is
        omitted, they inherit the label of the work item that is currently running.
        """
        if not payloads:
            return []
        label = f"{LABEL_PREFIX}{publication_id}" if publication_id else None
        if label is None and self.item_id:
            current = select(work_items.c.label).where(self.owns(work_items), work_items.c.id == self.item_id)
            label = await query.fetch_value(self.conn, current)
        provenance = {"parent": str(self.item_id)} if self.item_id else {}
        items = [replace(new_item(kind, each, label=label), provenance=provenance) for each in payloads]
        return [result.id for result in await enqueue(self.conn, self.workspace_id, items)]

    async def stage(
        self, kind: ArtifactType, body: object, key: str | None = None, **references: UUID | None
    ) -> UUID | None:
        """Store an intermediate result of document processing, and return its ID.

        Returns None, and stores nothing, if a result with this `key` already exists.
        """
        statement = insert(knowledge_artifacts).values(
            workspace_id=self.workspace_id, type=kind, key=key or str(uuid4()), body=_dump(body), **references
        )
        created: UUID | None = await query.fetch_value(
            self.conn, statement.on_conflict_do_nothing().returning(knowledge_artifacts.c.id)
        )
        return created

    async def get_artifact(self, kind: ArtifactType, ref: object) -> Artifact:
        return await self.get(knowledge_artifacts, Artifact, kind, ref, knowledge_artifacts.c.type == kind)

    async def find_artifact(self, kind: ArtifactType, key: str) -> Artifact | None:
        table = knowledge_artifacts
        return next(iter(await self.find(table, Artifact, table.c.type == kind, table.c.key == key)), None)

    async def advance(self, artifact: Artifact, status: ArtifactStatus, body: object = None) -> None:
        """Update the status, and optionally the body, of an intermediate result of document processing."""
        values = {} if body is None else {"body": _dump(body)}
        await self.update(
            knowledge_artifacts, knowledge_artifacts.c.id == artifact.id, status=status, **values
        )


def _dump(body: object) -> object:
    kind: type = type(body)
    return _adapter(kind).dump_python(body, mode="json")


_SETTINGS: Final = select(
    *query.columns(knowledge_settings, KnowledgeSettings, tokens_used=TOKENS_USED_TODAY)
).where(knowledge_settings.c.workspace_id == bindparam("workspace_id"))


async def find_settings(conn: Connection, workspace_id: UUID) -> KnowledgeSettings | None:
    """Return a workspace's advisory store settings, or None if it has never used the advisory store."""
    return await query.fetch_optional(conn, _SETTINGS, KnowledgeSettings, workspace_id=workspace_id)


async def read_session(conn: Connection, workspace_id: UUID, model: ModelConfig | None = None) -> Session:
    return Session(conn, workspace_id, await find_settings(conn, workspace_id) or KnowledgeSettings(), model)


async def write_session(
    conn: Connection, workspace_id: UUID, model: ModelConfig | None = None, item_id: UUID | None = None
) -> Session:
    """Open a session that locks the workspace's advisory store until the caller's transaction ends."""
    await locks.lock(conn, f"knowledge/{workspace_id}")
    while (settings := await find_settings(conn, workspace_id)) is None:
        await query.execute(conn, insert(knowledge_settings).values(workspace_id=workspace_id))
    return Session(conn, workspace_id, settings, model, item_id)
