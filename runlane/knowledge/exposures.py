# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Exposures: scanned services that run a software version that an advisory lists as vulnerable.

Exposures are updated when an advisory changes, at the end of each scan run, and periodically. They are stored
separately from the vulnerabilities that scanners confirm (findings), because a version number is weak
evidence. For example, the service may have a backported fix.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import Any, Final, Literal
from uuid import UUID, uuid4

from sqlalchemy import case, select
from typing_extensions import TypedDict

from runlane.bus import outbox
from runlane.core.offload import run_in_thread
from runlane.db import containment, query
from runlane.db.connection import Connection
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.query import Condition
from runlane.db.tables import asset_services, assets, exposures, targets, vulnerabilities
from runlane.db.tables import knowledge_claims as claims
from runlane.db.tables import knowledge_names as names
from runlane.db.tables import knowledge_slots as slots
from runlane.db.tables import knowledge_sources as sources
from runlane.db.tables import knowledge_subjects as titles
from runlane.events import EVENT_CATALOG, Envelope, Leaf, envelope
from runlane.events.payloads.knowledge import ExposureChanged
from runlane.knowledge import matching
from runlane.knowledge.model import AFFECTED, EXPLOITATION, FIXED_IN, SEVERITY, ExtractionMethod
from runlane.knowledge.pack import Pack
from runlane.knowledge.session import Session, find_settings, write_session

Verdict = Literal["affected", "disputed"]
"""Whether all of the sources' ranges contain the version, or only some."""

_Key = tuple[UUID, str, str]  # Service, subject and product.


class ExposureSource(TypedDict):
    """One publisher's range of vulnerable versions, and whether a scanned service's version is in it."""

    publisher: str
    uri: str
    range: str
    is_affected: bool


@dataclass(frozen=True, slots=True)
class Assessment:
    """Whether an advisory affects one version of a product, how severely, and which version fixes it."""

    subject: str
    product: str
    version: str
    verdict: Verdict
    fixed_in: str | None
    severity: str | None
    exploitation: str | None
    title: str
    sources: list[ExposureSource]


@dataclass(frozen=True, slots=True)
class ExposureRow(Assessment):
    id: UUID
    target_id: UUID
    asset_id: UUID
    service_id: UUID
    host: str
    port: int
    is_confirmed: bool  # An open finding on the service names the same CVE.
    opened_at: datetime
    closed_at: datetime | None
    publishers: list[str] = field(init=False)  # Those that list the version as affected.

    def __post_init__(self) -> None:
        affirming = {source["publisher"] for source in self.sources if source["is_affected"]}
        object.__setattr__(self, "publishers", sorted(affirming))


@dataclass(frozen=True, slots=True)
class ExposureFilter:
    """Filters for listing exposures (services that run a vulnerable version). Unset fields match all."""

    target_id: UUID | None = None
    asset_id: UUID | None = None
    service_id: UUID | None = None
    run_id: UUID | None = None  # Selects the run's targets.
    host: str | None = None
    subject: str | None = None
    product: str | None = None
    verdict: Verdict | None = None
    exploitation: str | None = None
    severity: Sequence[str] = ()
    include_closed: bool = False


_IS_CONFIRMED: Final = (
    select(1)
    .where(
        vulnerabilities.c.workspace_id == exposures.c.workspace_id,
        vulnerabilities.c.asset_id == assets.c.id,
        vulnerabilities.c.service_id == exposures.c.service_id,
        vulnerabilities.c.status.not_in(["resolved", "false_positive"]),
        exposures.c.subject == vulnerabilities.c.cve.any_(),
    )
    .exists()
)
_JOINED: Final = exposures.join(asset_services).join(assets).join(targets)
_ROWS: Final = select(
    *query.columns(
        exposures,
        ExposureRow,
        target_id=assets.c.target_id,
        asset_id=assets.c.id,
        host=assets.c.value,
        port=asset_services.c.port,
        is_confirmed=_IS_CONFIRMED,
    )
).select_from(_JOINED)
_SEVERITY: Final = case(
    {"low": 1, "medium": 2, "high": 3, "critical": 4}, value=exposures.c.severity, else_=0
)
ORDERS: Final[Orders] = {
    "priority": (exposures.c.priority, exposures.c.subject, exposures.c.id),
    "severity": (_SEVERITY, exposures.c.subject, exposures.c.id),
    "opened_at": (exposures.c.opened_at, exposures.c.id),
    "host": (assets.c.value, asset_services.c.port, exposures.c.id),
}


def _conditions(workspace_id: UUID, filters: ExposureFilter) -> list[Condition]:
    conditions = [exposures.c.workspace_id == workspace_id, targets.c.deleted_at.is_(None)]
    wanted = (
        (assets.c.id, filters.asset_id),
        (assets.c.value, filters.host and filters.host.lower()),
        (exposures.c.service_id, filters.service_id),
        (exposures.c.subject, filters.subject and filters.subject.upper()),
        (exposures.c.product, filters.product and filters.product.lower()),
        (exposures.c.verdict, filters.verdict),
        (exposures.c.exploitation, filters.exploitation),
    )
    conditions += [column == value for column, value in wanted if value is not None]
    if filters.run_id:
        conditions.append(containment.of_run_targets(filters.run_id))
    if filters.target_id:
        conditions.append(containment.of_target(filters.target_id))
    if filters.severity:
        conditions.append(query.any_of(exposures.c.severity, filters.severity))
    return conditions if filters.include_closed else [*conditions, exposures.c.closed_at.is_(None)]


async def list_exposures(
    conn: Connection, workspace_id: UUID, filters: ExposureFilter, page: PageRequest
) -> Page[ExposureRow]:
    """List the services that run a vulnerable version.

    By default, vulnerabilities that attackers are known to exploit come first, then the most severe.
    """
    return await fetch_page(conn, _ROWS.where(*_conditions(workspace_id, filters)), ORDERS, page, ExposureRow)


async def count_exposures(conn: Connection, workspace_id: UUID, filters: ExposureFilter) -> int:
    return await query.count(conn, _JOINED, *_conditions(workspace_id, filters))


async def refresh(conn: Connection, workspace_id: UUID, target_ids: Sequence[UUID] | None = None) -> int:
    """Check again which services run a vulnerable version, after scan results have changed.

    `target_ids` limits the check to some scan targets. Each pair of a service and an advisory that affects it
    is stored as an exposure. Returns how many exposures were opened, changed or closed.
    """
    if await find_settings(conn, workspace_id) is None:
        return 0
    return await match(await write_session(conn, workspace_id), target_ids=target_ids)


_RUN_TARGETS: Final = f"""
SELECT workspace_id, array_agg(DISTINCT owner_id)
FROM run_targets JOIN knowledge_settings USING (workspace_id),
  LATERAL (SELECT a.target_id AS owner_id FROM targets t, {containment.contained_sql("t")} a
           WHERE t.id = run_targets.target_id) owners
WHERE run_id = $1 GROUP BY workspace_id
"""


async def refresh_run(conn: Connection, run_id: UUID) -> None:
    """Record which services run a vulnerable version. Only the targets of this scan run are checked."""
    for workspace_id, target_ids in await conn.fetch(_RUN_TARGETS, run_id):
        await refresh(conn, workspace_id, target_ids)


@dataclass(slots=True)
class _Advisory:
    title: str
    facts: dict[tuple[str, str], list[str]] = field(default_factory=dict)  # By predicate and product.
    ranges: dict[str, list[tuple[str, str, str, str]]] = field(default_factory=dict)
    """By product: the publisher, URI, range and extraction method."""


async def _load_advisories(session: Session, *conditions: Condition) -> dict[str, _Advisory]:
    """Load the advisories that list vulnerable versions of a known product, keyed by advisory ID.

    The known products are those that the workspace has configured for its knowledge base.
    """
    is_matchable = (
        session.owns(slots),
        slots.c.predicate == AFFECTED,
        slots.c.state != "empty",
        query.any_of(slots.c.product, session.pack.products),
        *conditions,
    )
    matchable = select(slots.c.subject).where(*is_matchable).correlate(None)
    facts = select(*slots.c["subject", "predicate", "product", "accepted", "pin"], titles.c.title).where(
        session.owns(slots),
        session.owns(titles),
        titles.c.subject == slots.c.subject,
        slots.c.subject.in_(matchable),
    )
    advisories: dict[str, _Advisory] = {}
    for subject, predicate, product, accepted, pin, title in await query.fetch_records(session.conn, facts):
        advisory = advisories.setdefault(subject, _Advisory(title))
        advisory.facts[predicate, product] = accepted
        if predicate == AFFECTED and pin:
            advisory.ranges[product] = [("analyst", "", pin, "pin")]
    ranges = (
        select(
            *slots.c["subject", "product"], claims.c.publisher, sources.c.uri, *claims.c["value", "method"]
        )
        .select_from(slots.join(claims).join(sources))
        .where(*is_matchable, session.claim_counts, slots.c.pin.is_(None), ~claims.c.is_dissent)
    )
    for subject, product, publisher, uri, value, method in await query.fetch_records(session.conn, ranges):
        advisories[subject].ranges.setdefault(product, []).append((publisher, uri, value, method))
    return advisories


def _assess(advisories: dict[str, _Advisory], pack: Pack, product: str, version: str) -> list[Assessment]:
    found, scheme = [], pack.scheme(product)
    for subject, advisory in advisories.items():
        cited = []
        for publisher, uri, text, method in sorted(advisory.ranges.get(product, ())):
            is_affected = matching.contains(text, version, scheme)
            # A model classifies single versions, which says nothing about the others.
            if is_affected or method != ExtractionMethod.MODEL:
                cited.append(
                    ExposureSource(publisher=publisher, uri=uri, range=text, is_affected=is_affected)
                )
        if any(votes := [source["is_affected"] for source in cited]):
            fixes = advisory.facts.get((FIXED_IN, product), ())
            found.append(
                Assessment(
                    subject,
                    product,
                    version,
                    "affected" if all(votes) else "disputed",
                    matching.nearest_fix(version, fixes, [source["range"] for source in cited], scheme),
                    ", ".join(advisory.facts.get((SEVERITY, ""), ())) or None,
                    ", ".join(advisory.facts.get((EXPLOITATION, ""), ())) or None,
                    advisory.title,
                    cited,
                )
            )
    return found


# Most services share a few fingerprints.
_FINGERPRINTS: Final = """
SELECT s.product, s.version, s.cpe, s.server, s.banner, found.technologies, array_agg(s.id) AS service_ids
FROM asset_services AS s
JOIN assets AS a ON a.id = s.asset_id AND a.gone_at IS NULL
JOIN targets AS t ON t.id = a.target_id AND t.deleted_at IS NULL
CROSS JOIN LATERAL (
  SELECT jsonb_object_agg(name, version) AS technologies FROM technologies
  WHERE workspace_id = $1 AND service_id = s.id AND gone_at IS NULL AND version IS NOT NULL
) AS found
WHERE s.workspace_id = $1 AND s.closed_at IS NULL AND ($2::uuid[] IS NULL OR t.id = ANY($2))
GROUP BY 1, 2, 3, 4, 5, 6
"""

_UPSERT: Final = """
INSERT INTO exposures AS e (workspace_id, service_id, subject, product,
  version, verdict, fixed_in, severity, exploitation, title, sources)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)
ON CONFLICT (workspace_id, service_id, subject, product) DO UPDATE SET
  version = $5, verdict = $6, fixed_in = $7, severity = $8, exploitation = $9, title = $10, sources = $11,
  opened_at = CASE WHEN e.closed_at IS NULL THEN e.opened_at ELSE excluded.opened_at END, closed_at = NULL
"""


async def _find_exposed(
    session: Session, advisories: dict[str, _Advisory], target_ids: Sequence[UUID] | None
) -> dict[_Key, Assessment]:
    bound = select(names.c.name, names.c.target).where(session.owns(names), names.c.type == "product")
    aliases = {
        row[0]: row[1] for row in await query.fetch_records(session.conn, bound)
    } | session.pack.aliases
    rows = await session.conn.fetch(_FINGERPRINTS, session.workspace_id, target_ids)

    def compare() -> dict[_Key, Assessment]:
        services: dict[tuple[str, str], list[UUID]] = defaultdict(list)
        for row in rows:
            fingerprint = query.to_row(row, matching.Fingerprint)
            for software in matching.identify(fingerprint, session.pack, aliases).items():
                services[software] += row["service_ids"]
        return {
            (service_id, assessment.subject, product): assessment
            for (product, version), service_ids in services.items()
            for assessment in _assess(advisories, session.pack, product, version)
            for service_id in service_ids
        }

    return await run_in_thread(session.workspace_id, compare)


async def match(
    session: Session, *, subjects: Collection[str] | None = None, target_ids: Sequence[UUID] | None = None
) -> int:
    """Compare the software versions of services with advisories, and record which services are vulnerable.

    If given, `subjects` selects the advisories by ID, and `target_ids` selects the scan targets. An advisory
    is skipped while a change to it is still being processed; it is compared when that processing ends.

    Returns the number of `exposure.opened`, `exposure.changed` and `exposure.closed` events emitted.
    """
    of_subjects = [] if subjects is None else [query.any_of(slots.c.subject, subjects)]
    unsettled = select(slots.c.subject).where(session.owns(slots), slots.c.is_pending, *of_subjects)
    pending = set(await query.fetch_values(session.conn, unsettled))
    advisories = await _load_advisories(session, ~query.any_of(slots.c.subject, pending), *of_subjects)
    wanted = await _find_exposed(session, advisories, target_ids) if advisories else {}

    scope = [
        session.owns(exposures),
        exposures.c.closed_at.is_(None),
        ~query.any_of(exposures.c.subject, pending),
    ]
    scope += [] if subjects is None else [query.any_of(exposures.c.subject, subjects)]
    scope += [] if target_ids is None else [query.any_of(assets.c.target_id, target_ids)]

    async def load_open() -> dict[_Key, ExposureRow]:
        rows = await query.fetch_all(session.conn, _ROWS.where(*scope), ExposureRow)
        return {(row.service_id, row.subject, row.product): row for row in rows}

    before = await load_open()
    closed = [row for key, row in before.items() if key not in wanted]
    written = [
        key for key, new in wanted.items() if key not in before or _values(before[key]) != _values(new)
    ]
    if not closed and not written:
        return 0
    is_closed = query.any_of(exposures.c.id, [row.id for row in closed])
    await session.update(exposures, is_closed, closed_at=query.clock_timestamp())
    await session.conn.executemany(
        _UPSERT, [(session.workspace_id, key[0], *_values(wanted[key])) for key in written]
    )
    after = await load_open()
    events = [_event(session, EVENT_CATALOG.exposure.closed, row) for row in closed]
    for key in written:
        if key not in before:
            events.append(_event(session, EVENT_CATALOG.exposure.opened, after[key]))
        elif _payload(before[key]) != _payload(after[key]):
            events.append(_event(session, EVENT_CATALOG.exposure.changed, after[key]))
    await outbox.insert(session.conn, events)
    return len(events)


def _values(assessment: Assessment) -> list[Any]:
    return [getattr(assessment, each.name) for each in fields(Assessment)]


def _payload(row: ExposureRow) -> ExposureChanged:
    shared = {name: getattr(row, name) for name in ExposureChanged.model_fields if hasattr(row, name)}
    return ExposureChanged(exposure_id=row.id, name=row.subject, **shared)


def _event(session: Session, leaf: Leaf[ExposureChanged], row: ExposureRow) -> Envelope:
    subject = f"exposure/{row.id}"
    return envelope(
        leaf, _payload(row), workspace_id=session.workspace_id, subject=subject, ordinal=str(uuid4())
    )
