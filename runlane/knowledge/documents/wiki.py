"""The advisory store's wiki: one generated Markdown article per subject."""

import re
from collections.abc import Iterable
from typing import Final

from sqlalchemy import select

from runlane.core.errors import Forbidden
from runlane.db import query
from runlane.db.tables import knowledge_slots as slots
from runlane.db.tables import knowledge_subjects as subjects
from runlane.db.tables import work_items
from runlane.knowledge.documents.queries import ClaimRow, SubjectDetail, load_subjects
from runlane.knowledge.documents.storage import find_rejected
from runlane.knowledge.model import ARTICLE_MARKER, ClaimStatus
from runlane.knowledge.pack import Pack
from runlane.knowledge.session import PAGE_SIZE, Session, parse_ref
from runlane.work import kinds, payloads

_INSERT: Final = (
    "INSERT INTO knowledge_articles (workspace_id, subject, revision, markdown) VALUES ($1, $2, $3, $4)"
)


async def request_reconciliation(session: Session) -> None:
    """Queue an update of the wiki articles, unless the wiki is disabled or an update is under way."""
    settings = session.settings
    is_open = (
        session.owns(work_items),
        work_items.c.id == settings.wiki_item_id,
        work_items.c.ended_at.is_(None),
    )
    if settings.wiki_grant_id and not await query.exists(session.conn, work_items, *is_open):
        grant = payloads.WikiGrant(grant_id=str(settings.wiki_grant_id))
        (item_id,) = await session.enqueue(kinds.RECONCILE_LIVING_WIKI, [grant])
        await session.change_settings(wiki_item_id=item_id)


async def reconcile(session: Session, payload: payloads.WikiGrant) -> None:
    """Regenerate a batch of outdated wiki articles, and store a new revision of each one that changed.

    An article is left for a later call if its facts are waiting to be recomputed.

    Raises:
        Forbidden: The wiki has been disabled since this work was queued, so `payload.grant_id` is no longer
            valid (`advisory.grant`).
    """
    if parse_ref(payload.grant_id, "grant") != session.settings.wiki_grant_id:
        detail = (
            f"The permission to update the wiki (grant {payload.grant_id}) is unknown or was revoked. "
            "Enable the wiki to issue a new one."
        )
        raise Forbidden(detail, code="advisory.grant")
    pending = select(1).where(session.owns(slots), slots.c.subject == subjects.c.subject, slots.c.is_pending)
    due = select(subjects.c.subject).where(
        session.owns(subjects), subjects.c.needs_article, ~pending.exists()
    )
    ids = await query.fetch_values(session.conn, due.limit(PAGE_SIZE))
    rows = []
    rejected = await find_rejected(session)
    for subject in await load_subjects(session.conn, session.workspace_id, ids):
        text = render_article(
            subject,
            session.pack,
            trust_model=session.settings.trust_model,
            is_rejected=subject.subject in rejected,
        )
        latest = subject.article
        if latest is None or latest.markdown != text:
            rows.append((session.workspace_id, subject.subject, latest.revision + 1 if latest else 1, text))
    await session.conn.executemany(_INSERT, rows)
    await session.update(subjects, query.any_of(subjects.c.subject, ids), needs_article=False)
    if len(ids) == PAGE_SIZE:
        await request_reconciliation(session)


def _escape(text: str) -> str:
    """Keep untrusted text from producing links, images, HTML or formatting."""
    return re.sub(r"[\\`*\[\]<>&#~]|\b_|_\b|:(?=//)", r"\\\g<0>", " ".join(text.split()))


def _code(text: str) -> str:
    return _escape(text) if "`" in text else f"`{' '.join(text.split())}`"


def render_article(
    subject: SubjectDetail, pack: Pack, *, trust_model: bool, is_rejected: bool = False
) -> str:
    """Render the wiki article on a subject: facts, conflicts and history, with citations."""
    references: dict[str, int] = {}

    def cite(claims: Iterable[ClaimRow]) -> str:
        marks = []
        for claim in claims:
            page = f", page {claim.page}" if claim.page else ""
            place = _code(claim.locator) if claim.locator.startswith("/") else f'"{_escape(claim.quote)}"'
            number = references.setdefault(f"{_code(claim.uri)}{page}: {place}", len(references) + 1)
            marks.append(f"{_escape(claim.publisher)} [{number}]")
        return f" ({', '.join(marks)})" if marks else ""

    counted = {ClaimStatus.ACTIVE, ClaimStatus.PROPOSED} if trust_model else {ClaimStatus.ACTIVE}
    in_effect = [claim for claim in subject.claims if not claim.superseded_at and claim.status in counted]
    title = (
        subject.title if subject.subject in subject.title.upper() else f"{subject.subject}: {subject.title}"
    )
    blocks = [f"# {_escape(title.removesuffix(': '))}"]
    if is_rejected:
        blocks.append("Rejected: its publisher has withdrawn this record, so it causes no exposure.")
    if subject.aliases:
        blocks.append(f"Also known as {_escape(', '.join(subject.aliases))}.")
    if not subject.facts:
        blocks.append("No publication currently supports a fact about this subject.")
    for name, predicate in pack.predicates.items():
        for fact in (each for each in subject.facts if each.predicate == name):
            own = [claim for claim in in_effect if (claim.predicate, claim.product) == (name, fact.product)]
            lines = [
                f"- {label}{_code(value)}{cite(claim for claim in own if claim.value == value)}"
                for label, values in (("", fact.accepted), ("Dissent: ", fact.dissent))
                for value in values
            ]
            product = f": {_escape(fact.product)}" if fact.product else ""
            blocks += [f"## {_escape(predicate.title)}{product}", "\n".join(lines)]
            blocks += [f"Note: {_escape(fact.reason)}"] if fact.reason else []
            blocks += ["Stale: no publication has confirmed this recently."] if fact.is_stale else []
    other = [
        f"- {f'Superseded on {claim.superseded_at:%F}' if claim.superseded_at else claim.status.title()}: "
        f"{_escape(f'{claim.predicate} {claim.product}')} {_code(claim.value)}{cite([claim])}"
        for claim in subject.claims
        if claim.superseded_at or claim.status not in counted
    ]
    blocks += ["## Claims not in effect", "\n".join(other)] if other else []
    if references:
        blocks += ["## Publications", "\n".join(f"{number}. {text}" for text, number in references.items())]
    return "\n\n".join([*blocks, ARTICLE_MARKER]) + "\n"
