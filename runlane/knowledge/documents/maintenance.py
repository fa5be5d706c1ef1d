"""Maintenance of the advisory store: flagging stale facts, deleting old data and reprocessing documents.

Source: work queue specification, "Maintenance".
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import delete, or_, select

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import feeds, knowledge_settings, workspaces
from runlane.db.tables import knowledge_artifacts as artifacts
from runlane.db.tables import knowledge_docs as docs
from runlane.db.tables import knowledge_publications as publications
from runlane.db.tables import knowledge_slots as slots
from runlane.knowledge.documents import storage as documents
from runlane.knowledge.documents import truth
from runlane.knowledge.exposures import service as exposures
from runlane.knowledge.session import (
    PAGE_SIZE,
    ArtifactStatus,
    ArtifactType,
    Session,
    parse_ref,
    write_session,
)
from runlane.work import kinds, payloads

REFETCH_AFTER: Final = timedelta(hours=12)  # Well under a day, so that no daily sweep misses a publication.
RETENTION: Final = timedelta(days=30)  # For replaced documents and intermediate artifacts.
SLOTS_PER_SWEEP: Final = 5_000


async def sweep_freshness(session: Session, payload: payloads.WholeWorkspace) -> None:
    """Flag stale facts in the advisory store: those that no document has confirmed for a long time.

    Each call checks one page of facts and queues a work item for the next. After the last page, documents
    from URLs are downloaded again, and old unused documents and intermediate results are deleted. Stale facts
    are never deleted.
    """
    # Recompute the facts that became stale or fresh, and those whose last recomputation did not finish.
    after = parse_ref(payload.after or UUID(int=0), "slot")
    statement = select(slots.c.id, or_(slots.c.is_pending, slots.c.input_hash.is_(None)))
    statement = statement.where(session.owns(slots), slots.c.id > after).order_by(slots.c.id)
    page = await query.fetch_records(session.conn, statement.limit(SLOTS_PER_SWEEP))
    flipped = await truth.update_staleness(session, [slot_id for slot_id, _ in page])
    await truth.request_recompute(session, {*flipped, *(slot_id for slot_id, is_open in page if is_open)})
    if len(page) == SLOTS_PER_SWEEP or await _refetch(session) == PAGE_SIZE:
        rest = payloads.WholeWorkspace(after=str(page[-1][0] if page else after))
        await session.enqueue(kinds.FRESHNESS_SWEEP, [rest])
        return
    cutoff = query.clock_timestamp() - RETENTION
    is_latest = (
        select(1)
        .where(publications.c.id == docs.c.publication_id, publications.c.doc_id == docs.c.id)
        .exists()
    )
    expired = delete(docs).where(
        session.owns(docs), ~docs.c.is_current, ~is_latest, docs.c.confirmed_at < cutoff
    )
    await query.execute(session.conn, expired)
    await query.execute(
        session.conn, delete(artifacts).where(session.owns(artifacts), artifacts.c.created_at < cutoff)
    )


async def _refetch(session: Session) -> int:
    statement = select(publications.c.id, publications.c.uri).where(
        session.owns(publications),
        publications.c.is_fetched,
        publications.c.submitted_at < query.clock_timestamp() - REFETCH_AFTER,
    )
    due = await query.fetch_records(session.conn, statement.limit(PAGE_SIZE))
    for publication_id, uri in due:
        await documents.resubmit(session, publication_id)
        stub = payloads.PublicationStub(publication_id=str(publication_id), uri=uri)
        await session.enqueue(kinds.INGEST_SOURCE_STUB, [stub], publication_id)
    return len(due)


async def request_sweep(session: Session) -> UUID:
    """Queue a work item that flags outdated facts and downloads documents again. Return its ID."""
    return (await session.enqueue(kinds.FRESHNESS_SWEEP, [payloads.WholeWorkspace()]))[0]


async def request_reprocessing(session: Session) -> UUID:
    """Start reprocessing all documents in the advisory store, and return the ID of the first work item."""
    await exposures.request_matches(session.conn, session.workspace_id)  # The feeds use the same names.
    job_id = await session.stage(ArtifactType.REPROCESS_JOB, {"after": UUID(int=0)})
    job = payloads.ReprocessJob(reprocess_job_id=str(job_id))
    return (await session.enqueue(kinds.EXECUTE_REPROCESS_JOB, [job]))[0]


async def reprocess(session: Session, payload: payloads.ReprocessJob) -> None:
    """Queue the next page of advisory store documents to be processed again.

    Until a document has been reprocessed successfully, its earlier results stay in use.
    """
    job = await session.get_artifact(ArtifactType.REPROCESS_JOB, payload.reprocess_job_id)
    if job.status is ArtifactStatus.COMMITTED:
        return
    statement = (
        select(docs.c.id, docs.c.publication_id, publications.c.doc_id == docs.c.id)
        .select_from(docs.join(publications))
        .where(session.owns(docs), docs.c.is_current, docs.c.revision_id.is_not(None))
        .where(docs.c.id > UUID(job.body["after"]))
    )
    page = await query.fetch_records(session.conn, statement.order_by(docs.c.id).limit(PAGE_SIZE))
    for doc_id, publication_id, is_latest in page:
        if is_latest:  # Otherwise the publication keeps reporting why its latest document was rejected.
            await documents.resubmit(session, publication_id)
        await documents.update_document(session, doc_id, generation=docs.c.generation + 1)
        await session.enqueue(kinds.RENDER_DOC, [payloads.Document(doc_id=str(doc_id))], publication_id)
    if len(page) < PAGE_SIZE:
        await session.advance(job, ArtifactStatus.COMMITTED)
    else:
        await session.advance(job, ArtifactStatus.STAGED, {"after": str(page[-1][0])})
        await session.enqueue(kinds.EXECUTE_REPROCESS_JOB, [payload])


async def find_workspaces(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return the next page of IDs of workspaces that have advisories, their own or public ones."""
    has_own = workspaces.c.id.in_(select(knowledge_settings.c.workspace_id))
    statement = select(workspaces.c.id).where(has_own | select(feeds.c.name).exists())
    statement = statement.where(workspaces.c.deleted_at.is_(None), workspaces.c.id > after)
    return await query.fetch_values(conn, statement.order_by(workspaces.c.id).limit(limit))


async def start_sweeps(conn: Connection, workspace_ids: Sequence[UUID]) -> list[UUID]:
    """Queue the nightly sweeps, and match all hosts again, because a release's end of life is a date."""
    for each in workspace_ids:
        await exposures.request_matches(conn, each, delay=exposures.RETRY_DELAY)
    return [await request_sweep(await write_session(conn, each)) for each in workspace_ids]
