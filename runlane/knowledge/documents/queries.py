"""Queries for the advisory store's publications, facts, claims, wiki articles and document text."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import ColumnElement, Text, and_, case, cast, func, literal, or_, select, true

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import not_found, require_found
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import knowledge_articles as articles
from runlane.db.tables import knowledge_claims as claims
from runlane.db.tables import knowledge_docs as docs
from runlane.db.tables import knowledge_names as names
from runlane.db.tables import knowledge_nodes as nodes
from runlane.db.tables import knowledge_publications as publications
from runlane.db.tables import knowledge_slots as slots
from runlane.db.tables import knowledge_subjects as subjects
from runlane.db.tables import work_dead_letters, work_items
from runlane.knowledge.model import (
    EXPLOITATION,
    SEVERITY,
    ClaimStatus,
    DocumentFormat,
    ExtractionMethod,
    IngestMode,
    PublicationStatus,
    PublisherRank,
    SlotState,
)
from runlane.knowledge.session import LABEL_PREFIX
from runlane.work import kinds
from runlane.work.queries import error_message
from runlane.work.states import WorkStatus


@dataclass(frozen=True, slots=True)
class PublicationRow:
    """A file or URL in the advisory store, and the outcome of its latest processing.

    `claims` counts the claims that were extracted from this publication and are still in effect.
    """

    id: UUID
    uri: str
    status: PublicationStatus
    reason: str | None
    failed_item_id: UUID | None
    warnings: list[str]
    claims: int
    title: str | None
    format: DocumentFormat | None
    mode: IngestMode | None
    publisher: str | None
    rank: PublisherRank
    is_fetched: bool
    submitted_at: datetime


@dataclass(frozen=True, slots=True)
class ClaimRow:
    """A claim, with the place where it was found.

    `locator` is a JSON pointer, or a range of characters in one section of the document.
    """

    id: UUID
    subject: str
    predicate: str
    product: str
    value: str
    status: ClaimStatus
    is_dissent: bool
    publisher: str
    rank: PublisherRank
    method: ExtractionMethod
    publication_id: UUID
    uri: str
    page: int | None
    locator: str
    quote: str
    stated_at: datetime
    superseded_at: datetime | None


@dataclass(frozen=True, slots=True)
class FactRow:
    """One fact about a subject, combined from all documents.

    `staleness` rises from 0 toward 1 with the time since a document last confirmed the fact.
    """

    id: UUID
    subject: str
    predicate: str
    product: str
    accepted: list[str]
    dissent: list[str]
    state: SlotState
    reason: str | None
    staleness: float
    is_stale: bool


@dataclass(frozen=True, slots=True)
class SubjectRow:
    subject: str
    title: str
    severity: str | None
    exploitation: str | None
    has_conflict: bool
    is_stale: bool


@dataclass(frozen=True, slots=True)
class ArticleRow:
    subject: str
    revision: int
    markdown: str
    created_at: datetime


@dataclass(frozen=True, slots=True)
class SubjectDetail:
    """Everything known about a subject. `claims` includes replaced and retracted claims."""

    subject: str
    title: str
    aliases: list[str]
    facts: list[FactRow]
    claims: list[ClaimRow]
    article: ArticleRow | None


@dataclass(frozen=True, slots=True)
class Passage:
    """An excerpt from a document, as untrusted plain text."""

    publication_id: UUID
    uri: str
    heading: str
    page: int | None
    excerpt: str


@dataclass(frozen=True, slots=True)
class SearchResults:
    subjects: list[SubjectRow]
    passages: list[Passage]


# A publication's status is derived from its work items, so it is also right after a crash, timeout or retry.
_OWN_ITEMS: Final = and_(
    work_items.c.workspace_id == publications.c.workspace_id,
    work_items.c.label == literal(LABEL_PREFIX) + cast(publications.c.id, Text),
    work_items.c.kind != kinds.RECONCILE_LIVING_WIKI.name,
)
_FAILURE: Final = (
    select(
        work_items.c.id,
        func.coalesce(work_dead_letters.c.error, "Processing of the document was cancelled.").label("error"),
    )
    .select_from(work_items.outerjoin(work_dead_letters))
    .where(_OWN_ITEMS, work_items.c.created_at >= publications.c.submitted_at)
    .where(work_items.c.status.in_([WorkStatus.FAILED, WorkStatus.CANCELLED]))
    .order_by(work_items.c.id, work_dead_letters.c.epoch.desc())
    .limit(1)
    .correlate(publications)
    .lateral()
)
_STATUS: Final = case(
    (
        select(1).where(_OWN_ITEMS, work_items.c.ended_at.is_(None)).exists(),
        PublicationStatus.PROCESSING.value,
    ),
    (_FAILURE.c.id.is_not(None), PublicationStatus.FAILED.value),
    else_=func.coalesce(docs.c.outcome, PublicationStatus.PROCESSING.value),
)
_PUBLICATIONS: Final = select(
    *query.columns(
        publications,
        PublicationRow,
        status=_STATUS,
        reason=func.coalesce(error_message(_FAILURE.c.error), docs.c.reason),
        failed_item_id=_FAILURE.c.id,
        warnings=func.coalesce(docs.c.warnings, query.inline("{}")),
        claims=select(func.count())
        .where(
            claims.c.workspace_id == publications.c.workspace_id, claims.c.publication_id == publications.c.id
        )
        .where(claims.c.superseded_at.is_(None))
        .scalar_subquery(),
        title=docs.c.title,
        format=docs.c.format,
        mode=docs.c.mode,
    )
).select_from(publications.outerjoin(docs, docs.c.id == publications.c.doc_id).outerjoin(_FAILURE, true()))
PUBLICATION_ORDERS: Final[Orders] = {"submitted_at": (publications.c.submitted_at, publications.c.id)}


async def list_publications(
    conn: Connection,
    workspace_id: UUID,
    page: PageRequest,
    *,
    status: PublicationStatus | None = None,
    uri: str | None = None,
) -> Page[PublicationRow]:
    statement = _PUBLICATIONS.where(publications.c.workspace_id == workspace_id)
    filters = [column == value for column, value in ((_STATUS, status), (publications.c.uri, uri)) if value]
    return await fetch_page(conn, statement.where(*filters), PUBLICATION_ORDERS, page, PublicationRow)


async def get_publication(conn: Connection, workspace_id: UUID, publication_id: UUID) -> PublicationRow:
    statement = _PUBLICATIONS.where(
        publications.c.workspace_id == workspace_id, publications.c.id == publication_id
    )
    return require_found(
        await query.fetch_optional(conn, statement, PublicationRow), "publication", publication_id
    )


_CLAIMS: Final = select(
    *query.columns(
        claims,
        ClaimRow,
        subject=slots.c.subject,
        predicate=slots.c.predicate,
        product=slots.c.product,
        uri=publications.c.uri,
        page=nodes.c.page,
    )
).select_from(
    claims.join(slots)
    .join(publications)
    .outerjoin(nodes, and_(nodes.c.workspace_id == claims.c.workspace_id, nodes.c.id == claims.c.node_id))
)


async def list_claims(
    conn: Connection,
    workspace_id: UUID,
    page: PageRequest,
    *,
    subject: str | None = None,
    status: ClaimStatus | None = None,
) -> Page[ClaimRow]:
    """List the claims extracted from the current version of each document."""
    statement = _CLAIMS.where(claims.c.workspace_id == workspace_id, claims.c.superseded_at.is_(None))
    if subject:
        statement = statement.where(slots.c.subject == await _resolve_subject(conn, workspace_id, subject))
    if status:
        statement = statement.where(claims.c.status == status)
    return await fetch_page(conn, statement, {"created_at": (claims.c.id,)}, page, ClaimRow)


_OWN_SLOTS: Final = and_(
    slots.c.workspace_id == subjects.c.workspace_id, slots.c.subject == subjects.c.subject
)


def _fact(predicate: str) -> ColumnElement[str]:
    value = func.nullif(func.array_to_string(slots.c.accepted, ", "), "")
    return (
        select(value)
        .where(_OWN_SLOTS, slots.c.predicate == predicate, slots.c.product == "")
        .scalar_subquery()
    )


def _has_slot(condition: query.Condition) -> query.Condition:
    return select(1).where(_OWN_SLOTS, condition).exists()


def _any_slot(condition: query.Condition) -> ColumnElement[bool]:
    """Build a SQL column that is true if any fact about the selected advisory meets `condition`."""
    # With EXISTS in the select list instead of `bool_or`, PostgreSQL would read the facts of all subjects.
    return select(func.bool_or(condition)).where(_OWN_SLOTS).scalar_subquery()


_IS_CONFLICT: Final = slots.c.state.in_([SlotState.RESOLVED, SlotState.DISPUTED])
_SUBJECTS: Final = select(
    *query.columns(
        subjects,
        SubjectRow,
        severity=_fact(SEVERITY),
        exploitation=_fact(EXPLOITATION),
        has_conflict=_any_slot(_IS_CONFLICT),
        is_stale=_any_slot(slots.c.is_stale),
    )
).where(_has_slot(slots.c.state != query.inline(SlotState.EMPTY)))  # A generic plan would expect no match.


async def list_subjects(
    conn: Connection,
    workspace_id: UUID,
    page: PageRequest,
    *,
    text: str = "",
    only_conflicts: bool = False,
    only_stale: bool = False,
) -> Page[SubjectRow]:
    """List the subjects, such as CVEs, that the advisory store has facts about.

    Each word of `text` must occur in one of a subject's IDs, its title or one of its products.
    """
    statement = _SUBJECTS.where(subjects.c.workspace_id == workspace_id)
    for word in text.split():
        bound = select(names.c.target).where(
            names.c.workspace_id == workspace_id, names.c.name.icontains(word, autoescape=True)
        )
        statement = statement.where(
            or_(
                (subjects.c.subject + " " + subjects.c.title).icontains(word, autoescape=True),
                subjects.c.subject.in_(bound),
                _has_slot(slots.c.product.icontains(word, autoescape=True)),
            )
        )
    if only_conflicts:
        statement = statement.where(_has_slot(_IS_CONFLICT))
    if only_stale:
        statement = statement.where(_has_slot(slots.c.is_stale))
    return await fetch_page(conn, statement, {"subject": (subjects.c.subject,)}, page, SubjectRow)


async def find_subjects(conn: Connection, workspace_id: UUID, ids: Collection[str]) -> list[SubjectRow]:
    """Return the stored information on these advisory IDs, such as CVE IDs. Unknown IDs are omitted."""
    statement = _SUBJECTS.where(
        subjects.c.workspace_id == workspace_id, query.any_of(subjects.c.subject, ids)
    )
    return await query.fetch_all(conn, statement.order_by(subjects.c.subject), SubjectRow)


async def _resolve_subject(conn: Connection, workspace_id: UUID, name: str) -> str:
    bound = select(names.c.target).where(
        names.c.workspace_id == workspace_id, names.c.type == "subject", names.c.name == name.upper()
    )
    return await query.fetch_value(conn, bound) or name.upper()


async def get_subject(conn: Connection, workspace_id: UUID, name: str) -> SubjectDetail:
    """Return a subject by any of its IDs, ignoring case, or raise `NotFound`."""
    if found := await load_subjects(conn, workspace_id, [await _resolve_subject(conn, workspace_id, name)]):
        return found[0]
    raise not_found(
        "subject",
        name,
        "Search the advisory store with `runlane advisory search`, or add an advisory with `runlane "
        "advisory add`.",
    )


async def get_article(conn: Connection, workspace_id: UUID, name: str, revision: int) -> ArticleRow:
    """Return one revision of the wiki article on a subject.

    Revisions count from 1. Raises `NotFound` if it does not exist.
    """
    statement = select(*query.columns(articles, ArticleRow)).where(
        articles.c.workspace_id == workspace_id,
        articles.c.subject == await _resolve_subject(conn, workspace_id, name),
        articles.c.revision == revision,
    )
    found = await query.fetch_optional(conn, statement, ArticleRow)
    return require_found(found, "revision", f"{revision} of {name}")


_TITLES: Final = """
SELECT s.subject, s.title, a.revision, a.markdown, a.created_at, array(
  SELECT name FROM knowledge_names WHERE workspace_id = $1 AND type = 'subject' AND target = s.subject
  ORDER BY name
) AS aliases
FROM knowledge_subjects AS s LEFT JOIN LATERAL (
  SELECT * FROM knowledge_articles WHERE workspace_id = $1 AND subject = s.subject
  ORDER BY revision DESC LIMIT 1
) AS a ON true
WHERE s.workspace_id = $1 AND s.subject = ANY($2::text[])
"""


async def load_subjects(conn: Connection, workspace_id: UUID, ids: Collection[str]) -> list[SubjectDetail]:
    """Load the stored information on these advisories. Pass their main IDs, not aliases."""
    selected = (slots.c.workspace_id == workspace_id, query.any_of(slots.c.subject, ids))
    order = (slots.c.predicate, slots.c.product)
    facts, cited = defaultdict(list), defaultdict(list)
    statement = select(*query.columns(slots, FactRow)).where(*selected, slots.c.state != SlotState.EMPTY)
    for fact in await query.fetch_all(conn, statement.order_by(*order), FactRow):
        facts[fact.subject].append(fact)
    statement = _CLAIMS.where(*selected).order_by(
        *order, claims.c.publisher, publications.c.uri, claims.c.value
    )
    for claim in await query.fetch_all(conn, statement, ClaimRow):
        cited[claim.subject].append(claim)
    return [
        SubjectDetail(
            row["subject"],
            row["title"],
            row["aliases"],
            facts[row["subject"]],
            cited[row["subject"]],
            query.to_row(row, ArticleRow) if row["revision"] else None,
        )
        for row in await conn.fetch(_TITLES, workspace_id, list(ids))
    ]


_PASSAGES: Final = r"""
SELECT publication_id, uri, heading, page, regexp_replace(
  ts_headline('english', text, wanted, 'StartSel="", StopSel="", MaxFragments=1, MaxWords=30'),
  '\s+', ' ', 'g'
) AS excerpt
FROM (
  SELECT d.publication_id, s.uri, coalesce(n.headings[cardinality(n.headings)], d.title) AS heading, n.page,
    coalesce(nullif(n.text, ''), d.title) AS text, wanted, ts_rank(n.terms, wanted) AS score, n.id
  FROM websearch_to_tsquery('english', $2) AS wanted, knowledge_docs AS d
  JOIN knowledge_publications AS s ON s.id = d.publication_id
  JOIN knowledge_nodes AS n ON n.workspace_id = $1 AND n.revision_id = d.revision_id
  WHERE d.workspace_id = $1 AND d.is_current AND n.terms @@ wanted
  ORDER BY score DESC, n.id LIMIT $3
) AS best
ORDER BY score DESC, id
"""


async def search(conn: Connection, workspace_id: UUID, text: str, limit: int = 20) -> SearchResults:
    """Search the advisory store, best matches first.

    Returns up to `limit` subjects, such as CVEs, and up to `limit` passages of current documents.
    """
    found = await list_subjects(conn, workspace_id, PageRequest(limit), text=text)
    return SearchResults(
        found.items, await query.fetch_all(conn, _PASSAGES, Passage, workspace_id, text, limit)
    )
