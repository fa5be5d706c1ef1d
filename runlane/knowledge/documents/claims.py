"""Storage of claims, such as "CVE-2024-1234 has high severity".

This module also stores aliases of vulnerabilities and products.
"""

from collections.abc import Collection, Iterable, Mapping
from functools import partial
from pathlib import PurePosixPath
from typing import Final, Literal
from urllib.parse import urlsplit
from uuid import UUID, uuid4

from sqlalchemy import select
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.payloads.knowledge import DocumentCommitted
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.tables import knowledge_claims as claims
from runlane.db.tables import knowledge_docs as docs
from runlane.db.tables import knowledge_names as names
from runlane.db.tables import knowledge_slots as slots
from runlane.knowledge.documents.extraction import merge_ranges
from runlane.knowledge.documents.storage import Document, Publication, get_publication, update_document
from runlane.knowledge.documents.truth import Slot
from runlane.knowledge.model import (
    AFFECTED,
    MAX_CLAIMS,
    Bundle,
    ClaimStatus,
    ExtractionMethod,
    MalformedDocument,
    PublicationStatus,
    digest,
)
from runlane.knowledge.session import ArtifactType, Session
from runlane.work import kinds, payloads

NameType = Literal["subject", "product"]
SlotKey = tuple[str, str, str]
"""A subject, predicate and product."""

_ENSURE_SLOTS: Final = """
INSERT INTO knowledge_slots (workspace_id, subject, predicate, product)
SELECT $1, * FROM unnest($2::text[], $3::text[], $4::text[])
ON CONFLICT (workspace_id, subject, predicate, product) DO UPDATE SET is_pending = true
RETURNING id, subject, predicate, product
"""

# Reading the same document again without the model ($4) keeps what the model found earlier.
_SUPERSEDE: Final = """
UPDATE knowledge_claims SET superseded_at = clock_timestamp()
WHERE workspace_id = $1 AND lineage = $2 AND superseded_at IS NULL
  AND (doc_id <> $3 OR $4 OR method <> 'model')
RETURNING slot_id
"""

# A repeated claim keeps its ID and status, so an analyst's decision outlives new versions of the document.
_UPSERT: Final = """
INSERT INTO knowledge_claims AS c (workspace_id, publication_id, doc_id, lineage, stated_at, slot_id,
  fingerprint, publisher, rank, method, value, title, node_id, locator, quote, status)
VALUES ($workspace_id, $publication_id, $doc_id, $lineage, $stated_at, $slot_id,
  $fingerprint, $publisher, $rank, $method, $value, $title, $node_id, $locator, $quote, $status)
ON CONFLICT (workspace_id, slot_id, fingerprint) DO UPDATE SET
  publication_id = $publication_id, doc_id = $doc_id, rank = $rank, title = $title, node_id = $node_id,
  locator = $locator, quote = $quote, superseded_at = NULL,
  stated_at = CASE WHEN c.doc_id = $doc_id THEN c.stated_at ELSE excluded.stated_at END
"""

# If both slots have the same claim, the superseded copy is deleted.
_DELETE_DUPLICATES: Final = """
DELETE FROM knowledge_claims WHERE workspace_id = $1 AND id IN (
  SELECT (array_agg(id ORDER BY superseded_at, id))[1] FROM knowledge_claims
  WHERE workspace_id = $1 AND slot_id IN ($2, $3) GROUP BY fingerprint HAVING count(*) > 1
)
"""


async def activate(
    session: Session, doc: Document, bundles: Mapping[UUID, Bundle], *, used_model: bool = False
) -> None:
    """Make a document the current version of its security advisory.

    The claims extracted from the document replace those of the previous version. `bundles` has the new
    claims, keyed by the ID of the node that they came from. The document is skipped if it is older than the
    current version or comes from a less authoritative publisher.

    Raises:
        MalformedDocument: The document has too many claims, or would replace a range of affected versions
            with one that cannot be parsed.
    """
    publication = await get_publication(session, doc.publication_id)
    same_record = (docs.c.lineage == doc.lineage, docs.c.is_current, docs.c.id != doc.id)
    for current in await session.find(docs, Document, *same_record):
        if problem := _find_objection(doc, publication, current):
            reason = f"{problem}: {(await get_publication(session, current.publication_id)).uri}."
            await update_document(session, doc.id, outcome=PublicationStatus.SKIPPED, reason=reason)
            return
        reason = f"Replaced by {publication.uri}."
        await update_document(
            session, current.id, is_current=False, outcome=PublicationStatus.SKIPPED, reason=reason
        )
    outcome = PublicationStatus.WITHDRAWN if doc.is_withdrawn else PublicationStatus.INGESTED
    await update_document(
        session,
        doc.id,
        is_current=True,
        outcome=outcome,
        rank=publication.rank,
        publisher=publication.publisher,
    )
    if (total := sum(len(each.candidates) + len(each.aliases) for each in bundles.values())) > MAX_CLAIMS:
        raise MalformedDocument(
            f"The document yields {total} claims, but the limit is {MAX_CLAIMS}. "
            "Split it into smaller documents."
        )
    await _require_readable_ranges(session, doc, bundles.values())

    changed = set()
    aliases = {name: subject for bundle in bundles.values() for name, subject in bundle.aliases.items()}
    for name, subject in aliases.items():
        known = await resolve_names(session, "subject", [name, subject])
        if known[name] == name != known[subject]:  # A document never overrides an existing binding.
            changed |= await bind_name(session, "subject", name, known[subject])
    changed.update(
        await query.fetch_values(
            session.conn, _SUPERSEDE, session.workspace_id, doc.lineage, doc.id, used_model
        )
    )
    written = await _write_claims(session, publication, doc, bundles)
    changed.update(written)
    if doc.is_withdrawn:  # A CVE's rejection also overrides what other documents say about it.
        is_rejected = slots.c.subject == (doc.lineage or "").removeprefix("cve/")
        changed.update(slot.id for slot in await session.find(slots, Slot, is_rejected))

    payload = DocumentCommitted(
        publication_id=publication.id,
        doc_id=doc.id,
        title=doc.title or "",
        claims=len(written),
        is_withdrawn=doc.is_withdrawn,
    )
    event = envelope(
        EVENT_CATALOG.advisory.committed,
        payload,
        workspace_id=session.workspace_id,
        subject=f"publication/{publication.id}",
        ordinal=str(uuid4()),
    )
    await outbox.insert(session.conn, [event])
    # The slots are stored under the event's ID, because outbox rows expire and are limited in size.
    await session.stage(ArtifactType.EVENT, sorted(map(str, changed)), str(event.id))
    if changed:
        await session.update(slots, query.any_of(slots.c.id, changed), is_pending=True)
        detect = payloads.OutboxEvents(event_ids=(str(event.id),))
        await session.enqueue(kinds.TM_DETECT_CONFLICTS, [detect], publication.id)


def _find_objection(doc: Document, publication: Publication, current: Document) -> str | None:
    if current.publication_id != publication.id and current.rank and current.rank is not publication.rank:
        is_outranked = current.rank.authority > publication.rank.authority
        return "A higher-ranked publication provides this record" if is_outranked else None
    if doc.modified_at and current.modified_at and doc.modified_at != current.modified_at:
        is_older = doc.modified_at < current.modified_at
    else:
        is_older = doc.confirmed_at < current.confirmed_at
    return "A newer version has been ingested" if is_older else None


async def _require_readable_ranges(session: Session, doc: Document, bundles: Collection[Bundle]) -> None:
    """Raise `MalformedDocument` if an update replaces an advisory's version range with an unparsable one.

    Accepting the update would discard the earlier range of affected versions, so vulnerable services would
    look safe.
    """
    missing = {key for bundle in bundles for key in bundle.unreadable_ranges} - {
        (each.subject, each.product)
        for bundle in bundles
        for each in bundle.candidates
        if each.predicate == AFFECTED
    }
    if not missing:
        return
    subjects = await resolve_names(session, "subject", (subject for subject, _ in missing))
    earlier = (
        select(slots.c.subject, slots.c.product)
        .select_from(claims.join(slots))
        .where(session.owns(claims), claims.c.lineage == doc.lineage, claims.c.doc_id != doc.id)
        .where(session.claim_counts, slots.c.predicate == AFFECTED)
    )
    in_effect = set(map(tuple, await query.fetch_records(session.conn, earlier)))
    for subject, product in sorted(missing):
        if (subjects[subject], product) in in_effect:
            raise MalformedDocument(
                f"The updated advisory for {subject} lists the affected versions of {product} in a format "
                "that cannot be parsed. Correct the version range, or delete the earlier document first."
            )


async def _write_claims(
    session: Session, publication: Publication, doc: Document, bundles: Mapping[UUID, Bundle]
) -> list[UUID]:
    """Store a document's claims.

    If a claim is repeated, only its first occurrence is stored. Returns the IDs of their slots.
    """
    node_ids = [node_id for node_id, bundle in bundles.items() for _ in bundle.candidates]
    if not node_ids:
        return []
    found = [candidate for bundle in bundles.values() for candidate in bundle.candidates]
    found = await run_in_thread(session.workspace_id, partial(merge_ranges, found, session.pack))
    subjects = await resolve_names(session, "subject", (each.subject for each in found))
    products = await resolve_names(session, "product", (each.product for each in found))
    keys = [(subjects[each.subject], each.predicate, products[each.product]) for each in found]
    slot_ids = await ensure_slots(session, keys)
    unnamed = (
        urlsplit(publication.uri).hostname if publication.is_fetched else PurePosixPath(publication.uri).name
    )
    rows: dict[tuple[UUID, str], list[object]] = {}
    for key, node_id, each in zip(keys, node_ids, found, strict=True):
        publisher = each.publisher or publication.publisher or unnamed
        rank = min(each.rank, publication.rank, key=lambda rank: rank.authority)
        status = ClaimStatus.PROPOSED if each.method is ExtractionMethod.MODEL else ClaimStatus.ACTIVE
        fingerprint = digest(doc.lineage, publisher, each.method, each.value)
        sql, *arguments = query.to_sql(
            _UPSERT, workspace_id=session.workspace_id, publication_id=publication.id, doc_id=doc.id,
            lineage=doc.lineage, stated_at=doc.modified_at or doc.confirmed_at, slot_id=slot_ids[key],
            fingerprint=fingerprint, publisher=publisher, rank=rank, method=each.method, value=each.value,
            title=each.title, node_id=node_id, locator=each.locator, quote=each.quote, status=status,
        )  # fmt: skip
        rows.setdefault((slot_ids[key], fingerprint), arguments)
    await session.conn.executemany(sql, list(rows.values()))
    return [slot_id for slot_id, _ in rows]


async def ensure_slots(session: Session, keys: Iterable[SlotKey]) -> dict[SlotKey, UUID]:
    """Find or create a database row for each fact in `keys`, and return the row IDs by key.

    A fact is, for example, the severity of one CVE. All of these rows are marked as out of date, so the
    caller must queue the recomputation of their values.
    """
    rows = await session.conn.fetch(_ENSURE_SLOTS, session.workspace_id, *zip(*set(keys), strict=True))
    return {(row["subject"], row["predicate"], row["product"]): row["id"] for row in rows}


async def has_claims(session: Session, lineage: str | None) -> bool:
    in_effect = (claims.c.lineage == lineage, claims.c.superseded_at.is_(None))
    return await query.exists(session.conn, claims, session.owns(claims), *in_effect)


async def find_slots(session: Session, publication_id: UUID) -> list[UUID]:
    """Return the IDs of the slots that one file or URL gives a value for."""
    statement = select(claims.c.slot_id).where(
        session.owns(claims), claims.c.publication_id == publication_id
    )
    return await query.fetch_values(session.conn, statement.distinct())


async def resolve_names(session: Session, kind: NameType, wanted: Iterable[str]) -> dict[str, str]:
    """Map each alias of a vulnerability or product to its canonical name. Other names map to themselves."""
    resolved = {name: name for name in wanted}
    statement = select(names.c.name, names.c.target).where(
        session.owns(names), names.c.type == kind, query.any_of(names.c.name, resolved)
    )
    return resolved | {
        row["name"]: row["target"] for row in await query.fetch_records(session.conn, statement)
    }


async def bind_name(session: Session, kind: NameType, name: str, target: str) -> set[UUID]:
    """Record that `name` is another name for `target`, which is a product or an advisory ID.

    Everything known about `name` moves to `target`: the claims from documents and the values that analysts
    set by hand. `name` must not be an alias already. Returns the IDs of the facts whose values must be
    recomputed.
    """
    await session.update(names, names.c.type == kind, names.c.target == name, target=target)
    binding = insert(names).values(workspace_id=session.workspace_id, type=kind, name=name, target=target)
    await query.execute(session.conn, binding)
    changed = set()
    for old in await session.find(slots, Slot, slots.c[kind] == name):
        key = (
            (target, old.predicate, old.product)
            if kind == "subject"
            else (old.subject, old.predicate, target)
        )
        new_id = (await ensure_slots(session, [key]))[key]
        await session.conn.execute(_DELETE_DUPLICATES, session.workspace_id, old.id, new_id)
        await session.update(claims, claims.c.slot_id == old.id, slot_id=new_id)
        await session.update(slots, slots.c.id == new_id, slots.c.pin.is_(None), pin=old.pin)
        await session.update(slots, slots.c.id == old.id, pin=None)
        changed |= {old.id, new_id}
    return changed
