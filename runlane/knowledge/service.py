"""Operations that users perform on the advisory store, such as adding a document.

They do not wait for documents to be processed, which happens in the work queue.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, Literal
from uuid import UUID, uuid4

from sqlalchemy import delete, select

from runlane.bridge.bus.audit import AuditAction, AuditContext
from runlane.core.config import ModelConfig
from runlane.core.errors import Invalid, TooLarge
from runlane.core.redaction.scrub import scrub_text
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import knowledge_publications as publications
from runlane.db.tables import knowledge_slots as slots
from runlane.db.tables import work_dead_letters, work_items
from runlane.knowledge.documents import claims, ingestion, maintenance, truth, wiki
from runlane.knowledge.documents import storage as documents
from runlane.knowledge.documents.patches import audit_change
from runlane.knowledge.exposures import service as exposures
from runlane.knowledge.feeds.service import FeedStatus, list_statuses
from runlane.knowledge.model import MAX_DOCUMENT_BYTES, IngestMode, PublisherRank
from runlane.knowledge.pack import load_pack
from runlane.knowledge.session import KnowledgeSettings, Session, find_settings
from runlane.work import kinds, payloads
from runlane.work.queries import error_message
from runlane.work.states import WorkStatus

MAX_URI_BYTES: Final = 2_000
MAX_LISTED_FAILURES: Final = 20


@dataclass(frozen=True, slots=True)
class NewPublication:
    """A document to add to the advisory store. If `content` is None, it is downloaded from `uri`.

    If the URI was added before, each optional setting that is None keeps its earlier value.
    """

    uri: str
    content: bytes | None = None
    publisher: str | None = None
    rank: PublisherRank | None = None
    mode: IngestMode | None = None


@dataclass(frozen=True, slots=True)
class FailedItem:
    id: UUID
    kind: str
    reason: str
    ended_at: datetime


@dataclass(frozen=True, slots=True)
class AdvisoryStatus:
    """The status of a workspace's advisory store.

    Its facts and its list of vulnerable services are up to date when `queued_items` is 0.
    """

    pack: str
    publications: int
    facts: int
    exposures: int
    feeds: list[FeedStatus]
    queued_items: int
    recent_failures: list[FailedItem]
    wiki: bool
    model: str | None
    trust_model: bool
    daily_tokens: int | None
    tokens_used_today: int


async def add_publication(session: Session, new: NewPublication, audit: AuditContext) -> UUID:
    """Queue a file or URL and return its publication's ID. Adding the same URI again updates it.

    Raises:
        Invalid: The URI is too long, or a URL contains credentials (`advisory.uri`).
        TooLarge: The content exceeds `MAX_DOCUMENT_BYTES`.
        Conflict: `publication.too_many`.
    """
    if len(new.uri.encode()) > MAX_URI_BYTES:
        raise Invalid(
            f"The document's URL or path is too long. The limit is {MAX_URI_BYTES} bytes.",
            code="advisory.uri",
        )
    parameters = new.uri.partition("?")[2]
    if scrub_text(parameters) != parameters:
        detail = (
            "The URL seems to contain a credential, which citations would reveal. Upload the file instead."
        )
        raise Invalid(detail, code="advisory.uri")
    if (size := len(new.content or b"")) > MAX_DOCUMENT_BYTES:
        raise TooLarge(f"The document has {size} bytes, but the limit is {MAX_DOCUMENT_BYTES}. Split it.")
    publication_id = await documents.ensure_publication(session, new.uri)
    options = {name: value for name in ("publisher", "rank", "mode") if (value := getattr(new, name))}
    await documents.resubmit(session, publication_id, is_fetched=new.content is None, **options)
    doc_id = (
        None
        if new.content is None
        else str(await documents.store_content(session, publication_id, new.content))
    )
    stub = payloads.PublicationStub(publication_id=str(publication_id), uri=new.uri, doc_id=doc_id)
    await session.enqueue(kinds.INGEST_SOURCE_STUB, [stub], publication_id)
    await audit_change(session, audit, AuditAction.ADVISORY_ADD, new.uri)
    return publication_id


async def upgrade_publication(
    session: Session, publication_id: UUID, mode: Literal["retrieval", "graph"], audit: AuditContext
) -> None:
    """Make a file or URL in the advisory store searchable, or also extract facts from it.

    The mode `retrieval` makes the content searchable, and `graph` also extracts facts. The mode applies to
    future versions of the content too.

    Raises:
        NotFound: The file or URL does not exist in the advisory store.
        Conflict: Its latest version was skipped, was withdrawn or has not been read yet.
    """
    doc = await documents.get_publication_document(session, publication_id)
    ingestion.require_processable(doc)
    await documents.resubmit(session, publication_id, mode=doc.mode if doc.mode is IngestMode.GRAPH else mode)
    await documents.update_document(session, doc.id, generation=doc.generation + 1)
    upgrade = payloads.ModeUpgrade(publication_id=str(publication_id), mode=mode)
    await session.enqueue(kinds.UPGRADE_INGEST_MODE, [upgrade], publication_id)
    await audit_change(session, audit, AuditAction.ADVISORY_PROCESS, f"{mode} {publication_id}")


async def remove_publication(session: Session, publication_id: UUID, audit: AuditContext) -> None:
    """Delete a file or URL, and everything extracted from it, from the advisory store.

    If other files or URLs were ignored as duplicates of this one, they are queued for processing again.
    Raises `NotFound` if the publication does not exist.
    """
    publication = await documents.get_publication(session, publication_id)
    for other in await documents.find_displaced_publications(session, publication_id):
        await documents.resubmit(session, other.id)
        stub = payloads.PublicationStub(publication_id=str(other.id), uri=other.uri, doc_id=str(other.doc_id))
        await session.enqueue(kinds.INGEST_SOURCE_STUB, [stub], other.id)
    await truth.request_recompute(session, await claims.find_slots(session, publication_id))
    await query.execute(
        session.conn,
        delete(publications).where(session.owns(publications), publications.c.id == publication_id),
    )
    await audit_change(session, audit, AuditAction.ADVISORY_REMOVE, publication.uri)


async def start_maintenance(
    session: Session, task: Literal["refresh", "reprocess"], audit: AuditContext
) -> UUID:
    """Queue a check for stale facts or a reprocessing of all documents, and return its work item's ID."""
    await audit_change(session, audit, AuditAction.ADVISORY_PROCESS, task)
    return await (maintenance.request_sweep if task == "refresh" else maintenance.request_reprocessing)(
        session
    )


async def configure(session: Session, changes: Mapping[str, Any], audit: AuditContext) -> None:
    """Change the advisory store's settings, and queue any reprocessing that the change requires.

    The keys of `changes` are `pack`, `trust_model` (whether to use the language model's answers without
    review), `daily_tokens` (its budget) and `wiki` (whether to generate articles). A new pack must have
    passed `check_pack`.

    Raises:
        Invalid: The pack is not valid (`advisory.pack`).
    """
    before, values = session.settings, dict(changes)
    pack = load_pack(values.get("pack", before.pack))
    has_wiki = before.wiki_grant_id is not None
    if values.pop("wiki", has_wiki) != has_wiki:
        values |= {"wiki_grant_id": None if has_wiki else uuid4(), "wiki_item_id": None}
    if values:
        await session.change_settings(**values)
    if not has_wiki:
        await wiki.request_reconciliation(session)
    if session.settings.pack != before.pack:
        await maintenance.request_reprocessing(session)
    if (session.settings.pack, session.settings.trust_model) != (before.pack, before.trust_model):
        every_slot = await query.fetch_values(session.conn, select(slots.c.id).where(session.owns(slots)))
        await truth.request_recompute(session, every_slot)
    summary = ", ".join(f"{name} {pack.name if name == 'pack' else value}" for name, value in changes.items())
    await audit_change(session, audit, AuditAction.ADVISORY_CONFIGURE, summary)


async def get_status(conn: Connection, workspace_id: UUID, model: ModelConfig | None) -> AdvisoryStatus:
    stored = await find_settings(conn, workspace_id)
    settings = stored or KnowledgeSettings()
    own = (
        work_items.c.workspace_id == workspace_id,
        query.any_of(work_items.c.kind, [kind.name for kind in kinds.DOCUMENT_KINDS]),
    )
    # Counted first, so that the other numbers are final if this is 0.
    is_queued = work_items.c.status.in_([WorkStatus.RUNNABLE, WorkStatus.RUNNING])
    queued = await query.count(conn, work_items, *own, is_queued)
    failures = (
        select(*query.columns(work_items, FailedItem, reason=error_message(work_dead_letters.c.error)))
        .select_from(work_items.join(work_dead_letters))
        .where(
            *own, work_items.c.status == WorkStatus.FAILED, work_dead_letters.c.epoch == work_items.c.epoch
        )
        .order_by(work_items.c.id.desc())
        .limit(MAX_LISTED_FAILURES)
    )
    return AdvisoryStatus(
        pack=load_pack(settings.pack).name,
        publications=await query.count(conn, publications, publications.c.workspace_id == workspace_id),
        facts=await query.count(conn, slots, slots.c.workspace_id == workspace_id, slots.c.state != "empty"),
        exposures=await exposures.count_open(conn, workspace_id),
        feeds=await list_statuses(conn),
        queued_items=queued,
        recent_failures=await query.fetch_all(conn, failures, FailedItem),
        wiki=stored is None or stored.wiki_grant_id is not None,
        model=model.name if model else None,
        trust_model=settings.trust_model,
        daily_tokens=settings.token_limit(model) if model else settings.daily_tokens,
        tokens_used_today=settings.tokens_used,
    )
