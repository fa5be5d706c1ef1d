"""The database operations for each stage of adding a document to the advisory store.

They are listed in the order in which they run, from receiving the document to storing its claims.
"""

from typing import Final
from uuid import UUID

from sqlalchemy import select
from sqlalchemy.dialects.postgresql import insert

from runlane.core.errors import Conflict
from runlane.db import query
from runlane.db.crud import not_found, require_found
from runlane.db.tables import knowledge_artifacts as artifacts
from runlane.db.tables import knowledge_docs as docs
from runlane.db.tables import knowledge_nodes as nodes
from runlane.db.tables import knowledge_revisions as revisions
from runlane.knowledge import operations as ops
from runlane.knowledge.documents import claims, truth
from runlane.knowledge.documents import storage as documents
from runlane.knowledge.documents.storage import Document, get_document, get_publication, update_document
from runlane.knowledge.model import (
    Bundle,
    IngestMode,
    Metadata,
    Node,
    PublicationStatus,
    digest,
    limit_warnings,
)
from runlane.knowledge.session import Artifact, ArtifactStatus, ArtifactType, Session, parse_ref
from runlane.work import kinds, payloads


async def receive(session: Session, received: ops.Received) -> None:
    """Store a document that was uploaded or downloaded to the advisory store, and queue its processing.

    If the same content was processed before, it is only marked as recently seen. This keeps the facts that
    were extracted from it from being flagged as outdated.
    """
    stub = received.stub
    if received.content is None:
        doc = await documents.get_publication_document(session, stub.publication_id, stub.doc_id)
    else:
        publication_id = await documents.ensure_publication(
            session, stub.uri, parse_ref(stub.publication_id, "publication")
        )
        doc = await get_document(
            session, await documents.store_content(session, publication_id, received.content)
        )
    if same := await _find_in_effect(session, doc):
        reason = (
            None
            if same.id == doc.id
            else f"Same as {(await get_publication(session, same.publication_id)).uri}."
        )
        await update_document(session, same.id, confirmed_at=max(same.confirmed_at, doc.confirmed_at))
        await update_document(session, doc.id, outcome=PublicationStatus.UNCHANGED, reason=reason)
        slot_ids = await claims.find_slots(session, same.publication_id)
        await truth.request_recompute(session, await truth.update_staleness(session, slot_ids))
        return
    await update_document(session, doc.id, generation=doc.generation + 1, outcome=None, reason=None)
    payload = payloads.Publication(publication_id=str(doc.publication_id), doc_id=str(doc.id))
    await session.enqueue(kinds.TRIAGE_SOURCE, [payload], doc.publication_id)


async def _find_in_effect(session: Session, doc: Document) -> Document | None:
    """Return a processed document with the same content as `doc`, or None if `doc` needs processing."""
    # The duplicate must have the same publisher and rank, and be processed at least as far as `doc` would be.
    # If the publication of `doc` has an older document in use, duplicates from others do not count,
    # because `doc` must still replace that older document.
    publication = await get_publication(session, doc.publication_id)
    has_own = await query.exists(
        session.conn, docs, session.owns(docs), docs.c.publication_id == publication.id, docs.c.is_current
    )
    for other in await session.find(docs, Document, docs.c.sha256 == doc.sha256, docs.c.is_current):
        wanted = (
            publication.mode or (other.format and session.pack.modes.get(other.format)) or IngestMode.GRAPH
        )
        is_deep_enough = other.mode is not None and other.mode.depth >= wanted.depth
        has_same_options = (other.rank, other.publisher) == (publication.rank, publication.publisher)
        if is_deep_enough and has_same_options and (other.id == doc.id or not has_own):
            return other
    return None


async def load_publication(session: Session, payload: payloads.Publication) -> ops.LoadedDocument:
    return await _load(
        session, await documents.get_publication_document(session, payload.publication_id, payload.doc_id)
    )


async def load_document(session: Session, payload: payloads.Document) -> ops.LoadedDocument:
    return await _load(session, await get_document(session, payload.doc_id))


async def _load(session: Session, doc: Document) -> ops.LoadedDocument:
    publication = await get_publication(session, doc.publication_id)
    statement = select(docs.c.content).where(session.owns(docs), docs.c.id == doc.id)
    content = await query.fetch_value(session.conn, statement)
    return ops.LoadedDocument(
        doc.id, publication.uri, content, doc.format, publication.mode, session.environment
    )


async def save_triage(session: Session, triage: ops.Triage) -> None:
    doc = await get_document(session, triage.doc_id)
    if triage.mode is IngestMode.SKIP:
        await update_document(session, doc.id, outcome=PublicationStatus.SKIPPED, reason=triage.reason)
        return
    mode = _deeper(triage.mode, doc.mode)
    await update_document(session, doc.id, format=triage.format, mode=mode, reason=triage.reason)
    payload = payloads.Publication(publication_id=str(doc.publication_id), doc_id=str(doc.id))
    await session.enqueue(kinds.INGEST_METADATA, [payload], doc.publication_id)


def _deeper(mode: IngestMode, other: IngestMode | None) -> IngestMode:
    return other if other and other.depth > mode.depth else mode


def require_processable(doc: Document) -> None:
    """Raise `Conflict` if the document's metadata has not been stored, or its advisory was withdrawn."""
    if doc.lineage is None or doc.is_withdrawn:
        detail = (
            f"The document of publication {doc.publication_id} cannot be processed further, because it "
            "was skipped, was withdrawn or has not been read yet. Check the publication's status."
        )
        raise Conflict(detail, code="advisory.not_ingested")


async def upgrade_mode(session: Session, payload: payloads.ModeUpgrade) -> None:
    """Queue further processing of a stored document: indexing it for search, or extracting its facts.

    `payload.mode` says which of the two is wanted. A document that is already set to have its facts extracted
    is never downgraded to indexing only.
    """
    doc = await documents.get_publication_document(session, payload.publication_id, payload.doc_id)
    require_processable(doc)
    mode = _deeper(IngestMode(payload.mode), doc.mode)
    if mode is not doc.mode:
        await update_document(session, doc.id, mode=mode, reason=None)
    if doc.revision_id and mode is IngestMode.GRAPH:
        await _request_plan(session, doc, doc.revision_id)
    else:
        await session.enqueue(kinds.RENDER_DOC, [payloads.Document(doc_id=str(doc.id))], doc.publication_id)


async def _request_plan(session: Session, doc: Document, revision_id: UUID | None) -> None:
    payload = payloads.Revision(doc_revision_id=str(revision_id))
    await session.enqueue(kinds.PLAN_EXTRACTION, [payload], doc.publication_id)


_INSERT_NODE: Final = """
INSERT INTO knowledge_nodes (workspace_id, revision_id, ordinal, parent, page, headings, text, data, terms)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8,
  setweight(to_tsvector('english', array_to_string($6::text[], ' ')), 'A')
  || to_tsvector('english', $7::text))
ON CONFLICT DO NOTHING
"""


async def save_revision(session: Session, rendering: ops.Rendering) -> None:
    doc = await get_document(session, rendering.doc_id)
    require_processable(doc)
    key = {
        "workspace_id": session.workspace_id,
        "doc_id": doc.id,
        "renderer_version": rendering.renderer_version,
    }
    statement = insert(revisions).values(key).on_conflict_do_update(index_elements=list(key), set_=key)
    revision_id = await query.fetch_value(session.conn, statement.returning(revisions.c.id))
    if revision_id != doc.revision_id:
        rows = [
            (
                session.workspace_id,
                revision_id,
                index,
                node.parent,
                node.page,
                node.headings,
                node.text,
                node.data,
            )
            for index, node in enumerate(rendering.nodes)
        ]
        await session.conn.executemany(_INSERT_NODE, rows)
        await update_document(session, doc.id, revision_id=revision_id)
    if doc.mode is IngestMode.GRAPH:
        await _request_plan(session, doc, revision_id)
    else:
        await claims.activate(session, doc, {})


async def load_revision(session: Session, payload: payloads.Revision) -> ops.LoadedRevision:
    revision_id = parse_ref(payload.doc_revision_id, "revision")
    owner = select(revisions.c.doc_id).where(session.owns(revisions), revisions.c.id == revision_id)
    doc_id = require_found(await query.fetch_value(session.conn, owner), "revision", revision_id)
    doc = await get_document(session, doc_id)
    statement = select(nodes.c.id, *query.columns(nodes, Node)).order_by(nodes.c.ordinal)
    statement = statement.where(session.owns(nodes), nodes.c.revision_id == revision_id)
    found = {row["id"]: query.to_row(row, Node) for row in await query.fetch_records(session.conn, statement)}
    kind = require_found(doc.format, "revision", revision_id)
    replaces_claims = not doc.is_current and await claims.has_claims(session, doc.lineage)
    return ops.LoadedRevision(doc.id, doc.generation, kind, found, replaces_claims, session.environment)


async def save_plan(session: Session, plan: ops.Plan) -> None:
    doc = await get_document(session, plan.doc_id)
    key = digest(doc.revision_id, plan.generation, plan.pack_digest, plan.model)
    if plan_id := await session.stage(ArtifactType.PLAN, plan, key, doc_id=doc.id):
        planned = [
            payloads.PlannedNode(plan_id=str(plan_id), doc_node_id=str(each)) for each in plan.node_ids
        ]
        await session.enqueue(kinds.EXTRACT_ASSERTIONS, planned, doc.publication_id)
        if not planned:  # The previous version's claims must still be replaced.
            await stage_bundle(session, ops.NewBundle(doc.id, Bundle(), plan_id))


async def load_node(session: Session, payload: payloads.PlannedNode) -> ops.LoadedNode:
    artifact = await session.get_artifact(ArtifactType.PLAN, payload.plan_id)
    plan, node_id = artifact.read(ops.Plan), parse_ref(payload.doc_node_id, "node")
    if node_id not in plan.node_ids:
        raise not_found(
            "node",
            node_id,
            f"Extraction plan {artifact.id} lists the document sections to process, and this section is not "
            "among them. Check the work item's `plan_id` and `doc_node_id`.",
        )
    node = await session.get(nodes, Node, "node", node_id)
    bundle = await session.find_artifact(ArtifactType.BUNDLE, f"{artifact.id}/{node_id}")
    return ops.LoadedNode(artifact.id, node_id, plan, node, session.settings.pack, bundle is not None)


async def stage_bundle(session: Session, new: ops.NewBundle) -> None:
    doc = await get_document(session, new.doc_id)
    key = f"{new.plan_id}/{new.node_id}" if new.plan_id else f"{doc.id}/{doc.generation}"
    if bundle_id := await session.stage(
        ArtifactType.BUNDLE, new.bundle, key, doc_id=doc.id, plan_id=new.plan_id, node_id=new.node_id
    ):
        payload = payloads.ArtifactBundle(bundle_id=str(bundle_id))
        await session.enqueue(kinds.VALIDATE_ARTIFACTS, [payload], doc.publication_id)


async def load_bundle(session: Session, payload: payloads.ArtifactBundle) -> ops.LoadedBundle:
    artifact = await session.get_artifact(ArtifactType.BUNDLE, payload.bundle_id)
    node = await session.get(nodes, Node, "node", artifact.node_id) if artifact.node_id else None
    return ops.LoadedBundle(artifact.read(Bundle), node, session.settings.pack)


async def mark_valid(session: Session, valid: ops.ValidBundle) -> None:
    artifact = await session.get_artifact(ArtifactType.BUNDLE, valid.bundle_id)
    if artifact.status is ArtifactStatus.STAGED:
        await session.advance(artifact, ArtifactStatus.VALID, valid.bundle)
        await session.enqueue(kinds.COMMIT_ARTIFACTS, [payloads.ArtifactBundle(bundle_id=valid.bundle_id)])


async def commit_bundle(session: Session, payload: payloads.ArtifactBundle) -> None:
    """Save the validated bundle that was extracted from one part of a document.

    A bundle holds either metadata, such as the title, or claims. Statements take effect only after the
    bundles of all parts of the document have been saved.
    """
    artifact = await session.get_artifact(ArtifactType.BUNDLE, payload.bundle_id)
    if artifact.status is ArtifactStatus.STAGED:
        detail = (
            f"Extraction result {artifact.id} has not been validated. Run a validate_artifacts work item "
            "first."
        )
        raise Conflict(detail, code="advisory.not_validated")
    if artifact.status is ArtifactStatus.COMMITTED:
        return
    await session.advance(artifact, ArtifactStatus.COMMITTED)
    doc = await get_document(session, artifact.doc_id)
    if artifact.plan_id:
        await _commit_plan(session, doc, await session.get_artifact(ArtifactType.PLAN, artifact.plan_id))
    elif metadata := artifact.read(Bundle).metadata:
        await _commit_metadata(session, doc, metadata)


async def _commit_metadata(session: Session, doc: Document, metadata: Metadata) -> None:
    await update_document(
        session,
        doc.id,
        title=metadata.title,
        lineage=f"{doc.format}/{metadata.record_id}" if metadata.record_id else str(doc.publication_id),
        modified_at=metadata.modified_at,
        is_withdrawn=metadata.is_withdrawn,
    )
    if metadata.is_withdrawn or doc.mode is IngestMode.METADATA:
        await claims.activate(session, await get_document(session, doc.id), {})
        return
    upgrade = payloads.ModeUpgrade(
        publication_id=str(doc.publication_id),
        doc_id=str(doc.id),
        mode="graph" if doc.mode is IngestMode.GRAPH else "retrieval",
    )
    await upgrade_mode(session, upgrade)


async def _commit_plan(session: Session, doc: Document, artifact: Artifact) -> None:
    plan = artifact.read(ops.Plan)
    if plan.generation != doc.generation:  # A later submission has its own plan.
        return
    if plan.pack_digest != session.pack.digest:
        await update_document(session, doc.id, generation=doc.generation + 1)
        await _request_plan(session, doc, doc.revision_id)
        return
    committed = (
        artifacts.c.doc_id == doc.id,
        artifacts.c.plan_id == artifact.id,
        artifacts.c.status == ArtifactStatus.COMMITTED,
    )
    if await query.count(session.conn, artifacts, session.owns(artifacts), *committed) < len(plan.node_ids):
        return
    by_node = {each.node_id: each for each in await session.find(artifacts, Artifact, *committed)}
    bundles = {node_id: by_node[node_id].read(Bundle) for node_id in plan.node_ids}
    warnings = [*plan.warnings, *(warning for bundle in bundles.values() for warning in bundle.warnings)]
    await update_document(session, doc.id, warnings=limit_warnings(warnings))
    await claims.activate(session, doc, bundles, used_model=plan.model is not None)
    await session.advance(artifact, ArtifactStatus.COMMITTED)
