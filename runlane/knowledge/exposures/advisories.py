# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Lookup of what the public feeds and a workspace's documents say about products and subjects."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, fields
from typing import Final

from sqlalchemy import select

from runlane.db import query
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import knowledge_claims as claims
from runlane.db.tables import knowledge_publications as publications
from runlane.db.tables import knowledge_slots as slots
from runlane.db.tables import knowledge_subjects as titles
from runlane.knowledge.documents.storage import find_rejected
from runlane.knowledge.exposures.matching import Statement
from runlane.knowledge.feeds.model import FEEDS, Range, split_product
from runlane.knowledge.model import AFFECTED, EXPLOITATION, FIXED_IN, PLATFORM, SEVERITY, UNAFFECTED
from runlane.knowledge.session import Session

_PRECEDENCE: Final = ("cve", "nvd", "osv", "kev", "ubuntu", "debian", "epss")

_RANGES: Final = f"""
SELECT r.feed, a.key, a.subject,
  r.vendor, r.product, r.publisher, r.status, r.versions, r.fixes, r.platforms, r.release, r.edition
FROM (SELECT * FROM advisory_ranges WHERE product = ANY ($1) AND (feed = 'kev') = $2 {AS_LOOKUP}) AS r
JOIN feeds AS f ON f.name = r.feed AND r.serial <= f.active_serial,
{lookup_sql("advisories", "feed = r.feed AND serial = r.serial")} AS a
ORDER BY r.feed, r.serial
"""
_RECORDS: Final = f"""
SELECT a.* FROM (SELECT * FROM advisories WHERE subject = ANY ($1) {AS_LOOKUP}) AS a
JOIN feeds AS f ON f.name = a.feed AND a.serial <= f.active_serial
ORDER BY array_position($2::text[], a.feed), a.key
"""


@dataclass(slots=True)
class Advisory:
    """The facts about a subject that do not depend on the product."""

    title: str = ""
    severity: str | None = None
    cvss_vector: str | None = None
    is_exploited: bool = False
    epss_score: float | None = None
    is_rejected: bool = False


async def load_statements(session: Session, names: Collection[str]) -> dict[str, list[Statement]]:
    """Return the public ranges for these product names and all of the workspace's, by product name."""
    found: dict[str, list[Statement]] = defaultdict(list)
    for feed, key, subject, *values in await session.conn.fetch(_RANGES, list(names), False):
        entry = Range(*values)
        found[entry.product].append(
            Statement(subject, FEEDS[feed].link.format(key=key, subject=subject), entry, feed=feed)
        )

    per_product = select(*slots.c["subject", "product", "predicate", "accepted", "pin"]).where(
        session.owns(slots), slots.c.product != ""
    )
    facts, rows = {}, []
    for subject, product, predicate, accepted, pin in await query.fetch_records(session.conn, per_product):
        facts[subject, product, predicate] = " ".join(accepted)
        if pin and predicate in (AFFECTED, UNAFFECTED):
            rows.append((subject, product, predicate, "analyst", pin, "pin", ""))
    claimed = (
        select(
            *slots.c["subject", "product", "predicate"],
            *claims.c["publisher", "value", "method"],
            publications.c.uri,
        )
        .select_from(slots.join(claims).join(publications))
        .where(session.owns(slots), slots.c.predicate.in_([AFFECTED, UNAFFECTED]), slots.c.pin.is_(None))
        .where(session.claim_counts, ~claims.c.is_dissent)
    )
    rows += [tuple(row) for row in await query.fetch_records(session.conn, claimed)]
    for subject, product, predicate, publisher, value, method, uri in rows:
        fixes, platforms = (facts.get((subject, product, each), "") for each in (FIXED_IN, PLATFORM))
        entry = Range(*split_product(product), publisher, predicate, value, fixes, platforms)
        found[entry.product].append(Statement(subject, uri, entry, method))
    return found


async def load_exploited(session: Session, names: Collection[str]) -> list[Statement]:
    """Return the KEV entries that name one of these products. They give no versions."""
    rows = await session.conn.fetch(_RANGES, list(names), True)
    return [Statement(subject, "", Range(*values), feed=feed) for feed, _, subject, *values in rows]


async def load_advisories(session: Session, subjects: Collection[str]) -> dict[str, Advisory]:
    """Return an advisory for each subject. The workspace's facts come first, then those of `_PRECEDENCE`."""
    rejected = await find_rejected(session)
    found = {subject: Advisory(is_rejected=subject in rejected) for subject in subjects}
    for row in await session.conn.fetch(_RECORDS, list(subjects), _PRECEDENCE):
        advisory = found[row["subject"]]
        for each in fields(Advisory):
            setattr(advisory, each.name, getattr(advisory, each.name) or row[each.name])
    own = select(*slots.c["subject", "predicate", "accepted", "pin"], titles.c.title).where(
        session.owns(slots), session.owns(titles), titles.c.subject == slots.c.subject
    )
    own = own.where(query.any_of(slots.c.subject, subjects), slots.c.state != "empty")
    for subject, predicate, accepted, pin, title in await query.fetch_records(session.conn, own):
        advisory = found[subject]
        advisory.title = title or advisory.title
        if predicate == SEVERITY and accepted:
            advisory.severity = accepted[0]
        elif predicate == EXPLOITATION:  # An old document must not hide that attacks have begun.
            advisory.is_exploited = "active" in accepted or (advisory.is_exploited and not pin)
    return found
