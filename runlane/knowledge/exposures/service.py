# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Exposures: findings that come from comparing a service's software version with advisories.

Each is a row of `vulnerabilities` that has an `upgrade`. They are updated when advisories change, and for
the hosts in `pending_matches`: before their run ends, or else by a sweep.

Hosts that reach the same software on one address and port share its exposures. One of their services, the
owner, has them, and all are their locations.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import datetime, timedelta
from itertools import batched
from secrets import token_hex
from typing import Any, Final
from uuid import UUID

from sqlalchemy import ColumnElement, any_, func, insert, literal, literal_column, select, union

from runlane.bridge.bus import outbox
from runlane.core.addresses import Address
from runlane.core.names import END_OF_LIFE
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.query import Condition
from runlane.db.tables import (
    asset_addresses,
    assets,
    pending_matches,
    ports,
    service_coverage,
    targets,
    technologies,
)
from runlane.db.tables import asset_services as services
from runlane.db.tables import knowledge_names as names
from runlane.db.tables import knowledge_slots as slots
from runlane.inventory.events import exposure_detected, exposure_reopened, finding_columns_sql
from runlane.inventory.findings.conditions import IS_OPEN, MANUAL_VALUES
from runlane.inventory.findings.lifecycle import Cause, CauseKind, Duplicate, NotSeen, Proof, Seen
from runlane.inventory.findings.locations import place_exposures
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.merging.upserts import to_json
from runlane.inventory.projects.assignment import assign_findings
from runlane.knowledge import cvss
from runlane.knowledge.exposures import matching
from runlane.knowledge.exposures.advisories import Advisory, load_advisories, load_exploited, load_statements
from runlane.knowledge.exposures.coverage import ProductCoverage
from runlane.knowledge.exposures.matching import Assessment, Citation, Statement, Verdict
from runlane.knowledge.exposures.software import Fingerprint, Software, identify
from runlane.knowledge.exposures.upgrades import Upgrade, is_retired, list_lines, plan_upgrade
from runlane.knowledge.model import digest
from runlane.knowledge.session import Session, write_session
from runlane.knowledge.versions import natural_key

SERVICES_PER_WRITE: Final = 50
PAGE_SIZE: Final = 500  # Pending matches per transaction.
RETRY_DELAY: Final = timedelta(minutes=1)

_KEV_URL: Final = "https://www.cisa.gov/known-exploited-vulnerabilities-catalog"

_NOT_AFFECTED: Final = "According to the advisories, the installed version is not affected."
_NOW: Final = "SELECT clock_timestamp()"

_SEVERITIES: Final = {"none": "info", **{name: name for name in ("low", "medium", "high", "critical")}}


@dataclass(frozen=True, slots=True)
class _Exposure:
    """The columns of `vulnerabilities` that are equal for all services with the same software."""

    check_id: str
    name: str
    product: str
    version: str
    verdict: Verdict
    severity: str
    evidence: str
    upgrade: str
    remediation: str
    reference_urls: Sequence[str]
    fixed_in: str | None = None
    citations: Sequence[Citation] = ()
    cve: Sequence[str] = ()
    cvss_vector: str | None = None
    cvss_score: float | None = None
    is_exploited: bool = False
    epss_score: float | None = None


@dataclass(frozen=True, slots=True)
class _Result:
    coverage: ProductCoverage
    exposures: list[_Exposure]
    digest: str


@dataclass(slots=True)
class _Service:
    id: UUID
    asset_id: UUID
    port: int
    protocol: str
    last_seen: datetime
    digest: str | None
    is_open: bool
    is_name: bool
    network_id: UUID | None
    address: Address | None
    site: str | None
    """The status, title and `Server` header of a web service."""
    standing: int
    """2 if people have worked on its exposures, 1 if it has any that have not ended, and otherwise 0."""
    exposed_at: list[Address | None]
    """The addresses on which those were seen."""
    owner: _Service | None = field(init=False, default=None)
    members: list[_Service] = field(init=False, default_factory=list)
    """The other services whose owner it is."""
    software: list[Software] = field(init=False, default_factory=list)
    confirmed: set[str] = field(init=False, default_factory=set)  # The CVEs of its scanner findings.


@dataclass(frozen=True, slots=True)
class _Stored:
    id: UUID
    service_id: UUID
    product: str
    check_id: str
    fingerprint: str
    version: str
    last_seen: datetime
    missed: int
    has_ended: bool
    needs_decision: bool
    """Whether a match may change its status or reason."""


async def count_open(conn: Connection, workspace_id: UUID) -> int:
    statement = f"SELECT count(upgrade) FROM vulnerabilities WHERE workspace_id = $1 AND {IS_OPEN}"
    return int(await conn.fetchval(statement, workspace_id))


async def request_matches(
    conn: Connection, workspace_id: UUID, *conditions: Condition, delay: timedelta = timedelta(0)
) -> None:
    """Have the hosts that meet `conditions` matched again. Their runs wait only if there is no `delay`."""
    values = assets.c.workspace_id, assets.c.id, literal(not delay), query.clock_timestamp() + delay
    hosts = select(*values).filter_by(workspace_id=workspace_id, deleted_at=None).where(*conditions)
    await query.execute(conn, insert(pending_matches).from_select(list(pending_matches.c)[1:], hosts))


async def find_pending(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return a page of the IDs of the pending matches that are due, across all workspaces."""
    due = "SELECT id FROM pending_matches WHERE id > $1 AND due_at <= clock_timestamp() ORDER BY id LIMIT $2"
    return await query.fetch_values(conn, due, after, limit)


# Hosts that share an address are loaded together, so later pages need not load them again.
_TAKE_PENDING: Final = f"""
WITH page AS (SELECT asset_id FROM pending_matches WHERE id = ANY ($2))
DELETE FROM pending_matches WHERE asset_id = ANY (ARRAY(
  TABLE page UNION
  SELECT peer.asset_id
  FROM (SELECT DISTINCT address FROM page, {lookup_sql("asset_addresses", "asset_id = page.asset_id")} a) own,
    LATERAL (SELECT * FROM asset_addresses WHERE workspace_id = $1 AND address = own.address {AS_LOOKUP}) peer
))
RETURNING asset_id
"""


async def match_pending(conn: Connection, ids: Sequence[UUID]) -> Sequence[UUID]:
    """Match the hosts of these pending matches and remove those. Idempotent."""
    workspaces = (
        "SELECT workspace_id, array_agg(id) FROM pending_matches WHERE id = ANY ($1) GROUP BY 1 ORDER BY 1"
    )
    for workspace_id, own in await conn.fetch(workspaces, ids):
        session = await write_session(conn, workspace_id)
        hosts = set(await query.fetch_values(conn, _TAKE_PENDING, workspace_id, own))
        await match(session, query.any_of(assets.c.id, hosts))
    return ids


async def match(session: Session, *conditions: Condition) -> int:
    """Update the exposures and coverage of the services whose assets meet `conditions`.

    A subject is left as it is while a change to it is being processed, which ends with another call.
    Returns the number of services that changed.
    """
    found = await _load_services(session, conditions)
    await _apply_scanner_findings(session, found)
    await _choose_owners(session, found)
    _omit_repeated_releases(found)
    results = await _assess(session, {each for service in found for each in service.software})
    unsettled = select(slots.c.subject).where(session.owns(slots), slots.c.is_pending)
    pending = set(await query.fetch_values(session.conn, unsettled))
    changed = []
    for service in found:
        assessed = [results[each].digest for each in service.software]
        members = sorted(each.id for each in service.members)
        is_exposed = service.standing or any(results[each].exposures for each in service.software)
        place = is_exposed and (service.last_seen, str(service.address), service.site)
        current = digest(place, sorted(service.confirmed), assessed, members)
        if current != service.digest:
            service.digest = "" if pending else current
            changed.append(service)
    for batch in batched(changed, SERVICES_PER_WRITE, strict=False):
        await _write(session, batch, results, pending)
    return len(changed)


_TECHNOLOGIES: Final = (
    select(func.jsonb_object_agg(technologies.c.name, technologies.c.version))
    .where(technologies.c.workspace_id == services.c.workspace_id, technologies.c.service_id == services.c.id)
    .where(technologies.c.gone_at.is_(None))
    .scalar_subquery()
)
_OWN_PORTS: Final = [
    ports.c[name] == services.c[name] for name in ("workspace_id", "asset_id", "port", "protocol")
]
_ADDRESS: Final = (
    select(ports.c.address)
    .where(
        *_OWN_PORTS,
        (func.cardinality(assets.c.addresses) == 0) | (ports.c.address == any_(assets.c.addresses)),
    )
    .order_by(ports.c.missed, ports.c.address.desc())
    .limit(1)
    .scalar_subquery()
)
_STANDING: Final[ColumnElement[int]] = literal_column(f"""(
  SELECT coalesce(max(1 + sign({MANUAL_VALUES})), 0)::int
  FROM vulnerabilities
  WHERE service_id = asset_services.id AND upgrade IS NOT NULL AND ended_at IS NULL)""")
_EXPOSED_AT: Final[ColumnElement[Any]] = literal_column(f"""ARRAY(
  SELECT DISTINCT address FROM finding_locations WHERE observed_id = asset_services.id {AS_LOOKUP})""")
_SERVICES: Final = (
    select(
        *services.c["id", "asset_id", "port", "protocol", "last_seen"],
        service_coverage.c.digest,
        assets.c.network_id,
        (targets.c.kind == "domain").label("is_name"),
        # A name that has moved has no port on its new address until it is scanned there.
        func.coalesce(_ADDRESS, assets.c.addresses[1]).label("address"),
        func.nullif(func.concat(*services.c["status", "title", "server"]), "").label("site"),
        _STANDING.label("standing"),
        _EXPOSED_AT.label("exposed_at"),
        *query.columns(services, Fingerprint, technologies=_TECHNOLOGIES),
        (services.c.closed_at.is_(None) & assets.c.gone_at.is_(None)).label("is_open"),
    )
    .select_from(services.outerjoin(service_coverage).join(assets).join(targets))
    .where(targets.c.deleted_at.is_(None))
)


async def _load_services(session: Session, conditions: Sequence[Condition]) -> list[_Service]:
    bound = select(names.c.name, names.c.target).where(session.owns(names), names.c.type == "product")
    aliases = {row[0]: row[1] for row in await query.fetch_records(session.conn, bound)}
    statement = _SERVICES.where(session.owns(services))
    rows = list(await query.fetch_records(session.conn, statement.where(*conditions)))
    searched = {None}
    # Every loaded service needs all others on its address, and on the one that it has left.
    while conditions and (
        addresses := {a for row in rows for a in (row["address"], *row["exposed_at"])} - searched
    ):
        searched |= addresses
        hosts = union(
            *(
                select(table.c.asset_id)
                .where(session.owns(table), query.any_of(table.c.address, addresses))
                .correlate(None)
                for table in (ports, asset_addresses)
            )
        )
        loaded = {row["id"] for row in rows}
        others = await query.fetch_records(session.conn, statement.where(services.c.asset_id.in_(hosts)))
        rows += [row for row in others if row["id"] not in loaded]

    def identify_all() -> Iterator[_Service]:
        known: dict[str, list[Software]] = {}  # Most services share a few fingerprints.
        for row in rows:
            service, fingerprint = query.to_row(row, _Service), query.to_row(row, Fingerprint)
            if (key := repr(fingerprint)) not in known:
                known[key] = identify(fingerprint, session.pack, aliases)
            service.software = known[key] if service.is_open else []
            yield service

    return await run_in_thread(session.workspace_id, lambda: list(identify_all()))


_OF_SERVICES: Final = """
SELECT id FROM vulnerabilities WHERE workspace_id = $1 AND service_id = ANY ($2) AND upgrade IS NOT NULL
"""

_HAND_OVER: Final = """
UPDATE vulnerabilities SET service_id = $3, asset_id = $4
WHERE workspace_id = $1 AND service_id = $2 AND upgrade IS NOT NULL
"""


async def _choose_owners(session: Session, found: Sequence[_Service]) -> None:
    """Set the `owner` and `members` of services, and move their exposures to the owner.

    A name is preferred to an address, so that the exposures follow it when it moves. But a server keeps the
    exposures that it already has, so that a name does not bring it the dismissal of another server.
    """
    groups: dict[object, list[_Service]] = defaultdict(list)
    for each in found:
        groups[each.network_id, each.address or each.id, each.port, each.protocol, each.site].append(each)
    for group in (group for group in groups.values() if group[1:]):
        group.sort(key=lambda each: (each.address not in each.exposed_at, -each.standing, each.id))
        owner = max(group, key=lambda each: (each.is_open, each.is_name))
        # Sites that look alike may still run different versions.
        sharing = [
            each for each in group if not (each.site and each.is_open and each.software != owner.software)
        ]
        holders = [each for each in sharing if each.standing]
        if not owner.is_open or not await _move_exposures(session, holders, owner):
            continue
        owner.members = [each for each in sharing if each.is_open and each is not owner]
        owner.software = max((owner, *owner.members), key=lambda each: each.last_seen).software
        for each in owner.members:
            each.owner = owner
            owner.confirmed |= each.confirmed


async def _move_exposures(session: Session, holders: Sequence[_Service], owner: _Service) -> bool:
    """Give `owner` the exposures of the first holder and close the others'. False if a host is busy."""
    if all(each is owner for each in holders):
        return True
    conn, workspace_id, asset_ids = (
        session.conn,
        session.workspace_id,
        {each.asset_id for each in (*holders, owner)},
    )
    if len(await conn.fetch(_LOCK_ASSETS, asset_ids)) < len(asset_ids):
        return False
    duplicates = await query.fetch_values(conn, _OF_SERVICES, workspace_id, [each.id for each in holders[1:]])
    now, reason = await conn.fetchval(_NOW), "Another host of the same service has this exposure."
    await apply_causes(conn, [Duplicate(each, CauseKind.MOVE, now, reason) for each in duplicates])
    await conn.execute(_HAND_OVER, workspace_id, holders[0].id, owner.id, owner.asset_id)
    for each in (*holders, owner):
        each.digest = None
    return True


def _omit_repeated_releases(found: Sequence[_Service]) -> None:
    """Leave each `release` to one service of a host, so that a retired one is not reported per port."""
    seen: dict[tuple[str, str], set[UUID]] = defaultdict(set)
    for service in sorted(found, key=lambda each: (not each.standing, each.id)):
        hosts = {each.asset_id for each in (service, *service.members)}
        for each in service.software if service.owner is None else ():
            if hosts <= seen[each.product, each.release]:
                service.software = [replace(e, release="") if e is each else e for e in service.software]
            seen[each.product, each.release] |= hosts


_SCANNER_FINDINGS: Final = """
SELECT id, service_id, cve, is_exploited, epss_score FROM vulnerabilities
WHERE workspace_id = $1 AND asset_id = ANY ($2) AND upgrade IS NULL AND cve <> '{}'
  AND ended_at IS NULL AND status <> 'false_positive'
"""
# Waiting for a merge's lock could deadlock. Its run ends with another match.
_PRIORITIZE: Final = """
UPDATE vulnerabilities SET is_exploited = $3, epss_score = $4
WHERE id = (SELECT id FROM vulnerabilities WHERE workspace_id = $1 AND id = $2 FOR NO KEY UPDATE SKIP LOCKED)
"""


async def _apply_scanner_findings(session: Session, found: Sequence[_Service]) -> None:
    """Note which CVEs scanners have confirmed, and add KEV and EPSS data to their findings."""
    by_id, updates = {service.id: service for service in found}, []
    rows = await session.conn.fetch(
        _SCANNER_FINDINGS, session.workspace_id, {each.asset_id for each in found}
    )
    advisories = await load_advisories(session, {cve for row in rows for cve in row["cve"]})
    for finding_id, service_id, cves, was_exploited, old_score in rows:
        if service_id in by_id:
            by_id[service_id].confirmed.update(cves)
        is_exploited = any(advisories[cve].is_exploited for cve in cves)
        score = max(advisories[cve].epss_score or 0 for cve in cves) or old_score
        if (is_exploited, score) != (was_exploited, old_score):
            updates.append((session.workspace_id, finding_id, is_exploited, score))
    await session.conn.executemany(_PRIORITIZE, updates)


async def _assess(session: Session, software: set[Software]) -> dict[Software, _Result]:
    statements = await load_statements(
        session, {name for each in software if each.version or each.release for name in each.search_names}
    )
    advisories = await load_advisories(
        session, {each.subject for group in statements.values() for each in group}
    )

    exploited = await load_exploited(
        session, {name for each in software if not each.version for name in each.search_names}
    )

    def assess(item: Software) -> _Result:
        scheme = session.pack.scheme(item.product)
        own = [
            each
            for name in sorted(item.search_names)
            for each in statements.get(name, ())
            if not advisories[each.subject].is_rejected
        ]
        assessed = matching.assess(item, own, scheme) if item.version else {}
        coverage = ProductCoverage(
            product=item.product,
            version=item.version,
            release=item.release,
            advisories=len(assessed),
            is_retired=bool(item.release) and is_retired(item.release, list_lines(item, own)),
        )
        found = {key: each for key, each in assessed.items() if each}
        plan = plan_upgrade(item, found, own, scheme)
        exposures = list(_describe(item, found, advisories, plan))
        if coverage["is_retired"]:
            exposures.append(_describe_retirement(item, own, plan))
        named = {
            each.subject
            for each in exploited
            if each.range.product in item.search_names and matching.is_same_product(item, each.range)
        }
        if named and not item.version:
            exposures.append(_describe_exploited_product(item.product, sorted(named)))
        return _Result(coverage, exposures, digest(coverage, exposures))

    return await run_in_thread(session.workspace_id, lambda: {each: assess(each) for each in software})


def _describe_exploited_product(product: str, subjects: Sequence[str]) -> _Exposure:
    """Describe a product that attackers are known to exploit, and whose version cannot be checked."""
    entries = "1 KEV entry names" if len(subjects) == 1 else f"{len(subjects)} KEV entries name"
    return _Exposure(
        check_id="exploited-product",
        name=f"{product} is exposed; {entries} this product",
        product=product,
        version="",
        verdict="possible",
        evidence=f"The service runs {product}, but shows no version that advisories can be compared with. "
        f"Known to be exploited: {', '.join(subjects)}.",
        upgrade=f"Check the version of {product}",
        remediation="Check on the host that the listed CVEs are fixed, and limit who can reach the service.",
        reference_urls=[_KEV_URL],
        severity="low",
    )


def _describe_retirement(software: Software, statements: Sequence[Statement], plan: Upgrade) -> _Exposure:
    """Describe a release whose line is out of support. A distribution may still maintain its package."""
    product, builder = software.product, matching.find_builder(software, statements)
    lines = {each.versions for each in list_lines(software, statements) if each.status == "supported"}
    supported = ", ".join(sorted(lines, key=natural_key)) or "none, so replace the product"
    target = f" to {plan.target}" if plan.target else ""
    return _Exposure(
        check_id=END_OF_LIFE,
        name=f"{product} {software.release} is out of support",
        product=product,
        version=software.release,
        verdict="possible" if builder else "affected",
        severity="info" if builder else "medium",
        evidence=f"The service reports {product} {software.release}, whose vendor publishes no more fixes."
        + (f" The {builder} package may still get them." if builder else ""),
        upgrade=f"Upgrade {product} {_format_version(software) or software.release}{target}",
        remediation=f"Upgrade to a supported release line: {supported}.",
        reference_urls=["https://endoflife.date/"],
    )


def _format_version(software: Software) -> str:
    return "-".join(filter(None, (software.version, software.build.revision))) if software.version else ""


def _describe(
    software: Software, assessed: Mapping[str, Assessment], advisories: Mapping[str, Advisory], plan: Upgrade
) -> Iterator[_Exposure]:
    product, version = software.product, _format_version(software)
    exploited = sum(advisories[subject].is_exploited for subject in plan.closed)
    advice = f" Upgrade to {plan.target}: closes {len(plan.closed)}"
    advice += f", {exploited} exploited." if exploited else "."
    if plan.remaining:
        advice += f" Advisories that affect {plan.target} too: {plan.remaining}."
    for subject, each in assessed.items():
        advisory = advisories[subject]
        severity = "low" if each.is_minor else _SEVERITIES.get(advisory.severity or "")
        evidence = [
            f"The service reports {product} {version}. {each.reason}".strip(),
            *("{publisher}: {range} {uri}".format_map(citation).strip() for citation in each.citations),
            *([] if severity else ["No publisher rates its severity, so it counts as medium."]),
        ]
        remediation = "No publisher names a fixed version. Install the latest update and read the advisory."
        if each.verdict == "fixed":
            remediation = "The installed package is not affected."
        elif each.fixed_in or subject in plan.closed:
            remediation = (
                f"Fixed in {each.fixed_in}." if each.fixed_in else "No publisher names the first fix."
            )
            remediation += advice if plan.target else ""
        upgrade = f"Upgrade {product} {version}"
        # Summaries count the exposures of an upgrade, so those that it leaves open need another group.
        if plan.target and (subject in plan.closed or each.verdict == "fixed"):
            upgrade += f" to {plan.target}"
        elif (each.is_packaged and each.verdict == "affected") or (plan.target and not each.is_packaged):
            upgrade = f"Await a fix for {product} {version}"
        yield _Exposure(
            check_id=subject,
            name=advisory.title if subject in advisory.title else f"{subject}: {advisory.title or product}",
            product=product,
            version=version,
            verdict=each.verdict,
            fixed_in=each.fixed_in,
            citations=each.citations,
            evidence="\n".join(evidence),
            upgrade=upgrade,
            remediation=remediation,
            reference_urls=sorted(
                {citation["uri"] for citation in each.citations if citation["uri"].startswith("https://")}
            ),
            cve=[subject] if subject.startswith("CVE-") else [],
            severity=severity or "medium",
            cvss_vector=advisory.cvss_vector,
            cvss_score=cvss.base_score(advisory.cvss_vector or ""),
            is_exploited=advisory.is_exploited,
            epss_score=advisory.epss_score,
        )


_SHARED: Final = [each.name for each in fields(_Exposure)]
_COLUMNS: Final = f"asset_id, service_id, port, protocol, fingerprint, {', '.join(_SHARED)}"
_LAST_SEEN: Final = "greatest(v.first_seen, (SELECT last_seen FROM asset_services WHERE id = v.service_id))"

_UPSERT: Final = f"""
INSERT INTO vulnerabilities AS v (workspace_id, first_seen, last_seen, {_COLUMNS})
SELECT $1, statement_timestamp(), statement_timestamp(), {_COLUMNS}
FROM json_populate_recordset(NULL::vulnerabilities, $2::text::json) ORDER BY fingerprint
ON CONFLICT (workspace_id, fingerprint) DO UPDATE SET
  {", ".join(f"{name} = excluded.{name}" for name in _SHARED)}, last_seen = {_LAST_SEEN},
  stale_at = CASE WHEN {_LAST_SEEN} = v.last_seen THEN v.stale_at END
WHERE (v.last_seen, v.{", v.".join(_SHARED)})
  IS DISTINCT FROM ({_LAST_SEEN}, excluded.{", excluded.".join(_SHARED)})
RETURNING v.id, old.id IS NULL AND v.verdict = 'fixed' AS never_applied,
  old.id IS NULL OR old.verdict = 'possible'
    OR v.is_exploited > old.is_exploited OR v.severity_rank > old.severity_rank AS is_worse
"""

# An exposure keeps its fingerprint when it gets another owner. Of duplicates, the last row counts.
_STORED: Final = f"""
SELECT id, service_id, product, check_id, encode(fingerprint, 'hex') AS fingerprint, version, last_seen,
  missed, ended_at IS NOT NULL AS has_ended, NOT {IS_OPEN} OR status_reason IS NOT NULL AS needs_decision
FROM vulnerabilities WHERE workspace_id = $1 AND service_id = ANY ($2) AND upgrade IS NOT NULL
ORDER BY ended_at NULLS LAST
"""

# Severity comes before risk, because channels filter by it.
# An exposure is active if it has alerted and not ended, or is open, still seen and more than `possible`.
_ACTIVE: Final = f"""
SELECT * FROM (
  SELECT {finding_columns_sql("v")}, service_id, product, is_alerted, clock_timestamp() AS at,
    {IS_OPEN} AND verdict NOT IN ('possible', 'fixed') AND status_reason IS NULL AS is_seen
  FROM vulnerabilities v WHERE workspace_id = $1 AND service_id = ANY ($2) AND upgrade IS NOT NULL
  ORDER BY severity_rank, risk, check_id) v
WHERE is_seen OR is_alerted
"""

_LATEST_RUNS: Final = """
SELECT wanted, h.created_at, h.rescan_of FROM unnest($1::uuid[]) wanted, job_histories h
WHERE h.id = (SELECT run_id FROM run_observations WHERE entry_id = wanted ORDER BY observed_at DESC LIMIT 1)
"""
_SET_ALERTED: Final = "UPDATE vulnerabilities SET is_alerted = true WHERE workspace_id = $1 AND id = ANY ($2)"

_SAVE_COVERAGE: Final = """
INSERT INTO service_coverage (workspace_id, service_id, products, digest) VALUES ($1, $2, $3, $4)
ON CONFLICT (workspace_id, service_id) DO UPDATE SET products = $3, digest = $4
"""

# Omits the assets that were deleted after loading, or are being deleted or moved. Waiting could deadlock.
_LOCK_ASSETS: Final = """
SELECT a.id FROM unnest($1::uuid[]) AS wanted (id)
CROSS JOIN LATERAL (SELECT id FROM assets WHERE id = wanted.id FOR KEY SHARE SKIP LOCKED) a
"""


async def _write(
    session: Session, page: Sequence[_Service], results: Mapping[Software, _Result], pending: set[str]
) -> None:
    conn, workspace_id, rows = session.conn, session.workspace_id, {}
    related = [each for service in page for each in (service, *service.members)]
    locked = {row["id"] for row in await conn.fetch(_LOCK_ASSETS, {each.asset_id for each in related})}
    if unfinished := {each.asset_id for each in related if pending or each.asset_id not in locked}:
        await request_matches(conn, workspace_id, query.any_of(assets.c.id, unfinished), delay=RETRY_DELAY)
    page = [each for each in page if each.asset_id in locked]
    owners = [each for each in page if each.owner is None]
    service_ids = [each.id for each in owners]
    stored = await query.fetch_all(conn, _STORED, _Stored, workspace_id, service_ids)
    keys = {(each.service_id, each.product, each.check_id): each.fingerprint for each in stored}
    for service in owners:
        place = {name: getattr(service, name) for name in ("asset_id", "port", "protocol")}
        for each in (each for software in service.software for each in results[software].exposures):
            if each.check_id not in pending:
                key = keys.setdefault((service.id, each.product, each.check_id), token_hex(32))
                is_confirmed = each.check_id in service.confirmed and each.verdict != "fixed"
                rows[key] = {name: getattr(each, name) for name in _SHARED} | {
                    **place,
                    "service_id": service.id,
                    "fingerprint": f"\\x{key}",
                    "verdict": "confirmed" if is_confirmed else each.verdict,
                }
    written = await conn.fetch(_UPSERT, workspace_id, to_json(list(rows.values())))
    now, by_id = await conn.fetchval(_NOW), {each.id: each for each in owners}
    runs = {row[0]: row for row in await conn.fetch(_LATEST_RUNS, {each.service_id for each in stored})}
    causes: list[Cause] = [
        NotSeen(row["id"], CauseKind.ADVISORY, now, _NOT_AFFECTED) for row in written if row["never_applied"]
    ]
    for old in (old for old in stored if old.check_id not in pending):
        if old.fingerprint in rows and rows[old.fingerprint]["verdict"] != "fixed":
            causes += [Seen(old.id, CauseKind.ADVISORY, now)] if old.needs_decision else []
        elif not old.has_ended and by_id[old.service_id].is_open:  # Port scans speak for a closed one.
            causes.append(_explain_mismatch(old, by_id[old.service_id], runs.get(old.service_id), now))
    places = {
        (each.id, each.asset_id, each.address, each.site, (each.owner or each).id)
        for each in related
        if each.asset_id in locked
    }
    await place_exposures(conn, workspace_id, places, [e.finding_id for e in causes if isinstance(e, Seen)])
    states = await apply_causes(conn, causes)
    returned = {e.id for e in stored if e.has_ended and e.id in states and not states[e.id].ended_at}
    await _alert(conn, workspace_id, service_ids, {row["id"] for row in written if row["is_worse"]}, returned)
    coverage = [
        (workspace_id, each.id, [results[software].coverage for software in each.software], each.digest)
        for each in page
    ]
    await conn.executemany(_SAVE_COVERAGE, coverage)
    # The projects lane would miss those that cause no event.
    await assign_findings(conn, workspace_id, list({*states, *(row["id"] for row in written)}))


def _explain_mismatch(exposure: _Stored, service: _Service, run: Record | None, now: datetime) -> NotSeen:
    """Say why an exposure no longer matches its service. Only another version of its product proves a fix."""
    product = exposure.product
    own = [each for each in service.software if each.product == product]
    versions = {_format_version(each) for each in own}
    if exposure.check_id == END_OF_LIFE:  # `8` proves an upgrade from `7.4.3`, but `7` does not.
        versions = {"" if exposure.version.startswith(f"{e.release}.") else e.release for e in own}
    is_rescanned = service.last_seen > exposure.last_seen
    # The first scan of a patched package has already stored its version.
    if (exposure.version in versions and not exposure.missed) or not (versions or is_rescanned):
        return NotSeen(exposure.id, CauseKind.ADVISORY, now, _NOT_AFFECTED)
    if versions and "" not in versions:
        reason = f"The service now reports {product} {max(versions)}."
        at = service.last_seen if is_rescanned else now  # An imported scan can predate the exposure.
        started_at, is_retest = (min(at, run["created_at"]), bool(run["rescan_of"])) if run else (at, False)
        return NotSeen(exposure.id, CauseKind.SCAN, at, reason, Proof.CHECK, None, started_at, is_retest)
    reason = f"The service no longer reveals {'a version of' if versions else 'that it is'} {product}."
    return NotSeen(exposure.id, CauseKind.SCAN, service.last_seen, reason)


async def _alert(
    conn: Connection, workspace_id: UUID, service_ids: list[UUID], worse: set[UUID], returned: set[UUID]
) -> None:
    """Announce the worst exposure of each service's product, which stands for its upgrade.

    Only that one reports its end. The next then takes over.
    """
    active, news = await conn.fetch(_ACTIVE, workspace_id, service_ids), worse | returned
    announced = {(row["service_id"], row["product"]) for row in active if row["is_alerted"]}
    worst = {
        (row["service_id"], row["product"]): row
        for row in active
        if row["is_seen"] and (row["id"] in news or (row["service_id"], row["product"]) not in announced)
    }.values()
    await conn.execute(_SET_ALERTED, workspace_id, [row["id"] for row in worst])
    events = [exposure_reopened(row) if row["id"] in returned else exposure_detected(row) for row in worst]
    await outbox.insert(conn, events)
