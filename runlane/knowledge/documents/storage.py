"""Storage of the advisory store's publications (files and URLs) and of the documents read from them."""

from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from typing import Final
from uuid import UUID

from sqlalchemy import or_, select
from sqlalchemy.dialects.postgresql import insert

from runlane.core.errors import Conflict
from runlane.db import query
from runlane.db.crud import Quota
from runlane.db.tables import knowledge_docs as docs
from runlane.db.tables import knowledge_publications as publications
from runlane.knowledge.model import DocumentFormat, IngestMode, PublisherRank
from runlane.knowledge.session import Session

QUOTA: Final = Quota("publication", publications, 50_000)


@dataclass(frozen=True, slots=True)
class Publication:
    id: UUID
    uri: str
    is_fetched: bool
    publisher: str | None
    rank: PublisherRank
    mode: IngestMode | None
    doc_id: UUID | None


@dataclass(frozen=True, slots=True)
class Document:
    id: UUID
    publication_id: UUID
    sha256: bytes
    generation: int
    format: DocumentFormat | None
    mode: IngestMode | None
    title: str | None
    lineage: str | None
    modified_at: datetime | None
    revision_id: UUID | None
    is_current: bool
    is_withdrawn: bool
    publisher: str | None
    rank: PublisherRank | None
    confirmed_at: datetime


async def get_publication(session: Session, ref: object) -> Publication:
    return await session.get(publications, Publication, "publication", ref)


async def get_document(session: Session, ref: object) -> Document:
    return await session.get(docs, Document, "document", ref)


async def get_publication_document(
    session: Session, publication_ref: object, doc_ref: object = None
) -> Document:
    """Return a stored version of an advisory store file or URL, by default the latest.

    Raises:
        NotFound: The publication or document does not exist.
        Conflict: Nothing has been downloaded yet (`advisory.no_document`).
    """
    publication = await get_publication(session, publication_ref)
    if publication.doc_id is None:
        raise Conflict(
            f"No content is stored for {publication.uri}. If its download is still pending, try again later. "
            "Otherwise, add it again with `runlane advisory add`.",
            code="advisory.no_document",
        )
    return await session.get(
        docs, Document, "document", doc_ref or publication.doc_id, docs.c.publication_id == publication.id
    )


async def find_displaced_publications(session: Session, publication_id: UUID) -> list[Publication]:
    """Return the other files and URLs that are ignored because they duplicate this publication.

    A duplicate has identical content, or is another version of the same advisory. The advisory store uses
    only one copy of each.
    """
    own = docs.alias()
    displaced = select(docs.c.id).where(
        session.owns(docs),
        ~docs.c.is_current,
        own.c.workspace_id == session.workspace_id,
        own.c.publication_id == publication_id,
        own.c.is_current,
        or_(docs.c.sha256 == own.c.sha256, docs.c.lineage == own.c.lineage),
    )
    return await session.find(
        publications, Publication, publications.c.id != publication_id, publications.c.doc_id.in_(displaced)
    )


async def find_rejected(session: Session) -> set[str]:
    """Return the IDs of the CVEs whose records are rejected."""
    statement = select(docs.c.lineage).where(
        session.owns(docs), docs.c.is_current, docs.c.is_withdrawn, docs.c.format == DocumentFormat.CVE
    )
    return {lineage.removeprefix("cve/") for lineage in await query.fetch_values(session.conn, statement)}


async def update_document(session: Session, doc_id: UUID, **values: object) -> None:
    await session.update(docs, docs.c.id == doc_id, **values)


async def resubmit(session: Session, publication_id: UUID, **values: object) -> None:
    """Record that a file or URL was submitted to the advisory store again.

    Errors from its earlier submissions are no longer shown in its status. `values` has any other columns to
    update in its row.
    """
    await session.update(
        publications, publications.c.id == publication_id, submitted_at=query.clock_timestamp(), **values
    )


async def ensure_publication(session: Session, uri: str, new_id: UUID | None = None) -> UUID:
    """Return the ID of the knowledge publication with this URI.

    If there is none, it is created as a URL to download, with default options.
    """
    if existing := await session.find(publications, Publication, publications.c.uri == uri):
        return existing[0].id
    await QUOTA.reserve(session.conn, session.workspace_id)
    statement = insert(publications).values(workspace_id=session.workspace_id, uri=uri, is_fetched=True)
    statement = (statement.values(id=new_id) if new_id else statement).on_conflict_do_nothing()
    created: UUID | None = await query.fetch_value(session.conn, statement.returning(publications.c.id))
    if created is None:
        raise Conflict(
            f"Another document publication already has the ID {new_id}. Use a new UUID.",
            code="publication.duplicate",
        )
    return created


async def store_content(session: Session, publication_id: UUID, content: bytes) -> UUID:
    """Store `content` as the latest document of a file or URL. Return the document's ID."""
    statement = (
        insert(docs)
        .values(
            workspace_id=session.workspace_id,
            publication_id=publication_id,
            sha256=sha256(content).digest(),
            content=content,
        )
        .on_conflict_do_update(
            index_elements=["workspace_id", "sha256", "publication_id"],
            set_={"confirmed_at": query.clock_timestamp()},
        )
    )
    doc_id: UUID = await query.fetch_value(session.conn, statement.returning(docs.c.id))
    await session.update(publications, publications.c.id == publication_id, doc_id=doc_id)
    return doc_id
