"""Paginated queries for assets, services, URLs, findings and screenshots."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import date, datetime
from typing import Any, Final, Literal
from uuid import UUID

from sqlalchemy import ColumnElement, FromClause, and_, case, cast, func, literal_column, select, true, tuple_
from sqlalchemy.dialects.postgresql import ARRAY, aggregate_order_by, array
from sqlalchemy.types import Boolean, Integer, Text

from runlane.core.addresses import Address
from runlane.core.read_models import described, read_model
from runlane.core.severities import RecordSeverity
from runlane.db import containment, query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.lookups import AS_LOOKUP, in_hashed
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.project_limits import is_limited
from runlane.db.tables import (
    asset_services,
    assets,
    finding_locations,
    http_responses,
    members,
    ports,
    project_assets,
    projects,
    run_observations,
    screenshots,
    service_checks,
    targets,
    technologies,
    url_observations,
    urls,
    vulnerabilities,
)
from runlane.db.tables.inventory import OPEN_RISK
from runlane.inventory.findings.conditions import (
    ASSIGNEE,
    UNCOUNTED_VERDICT,
    get_deadline,
    is_overdue,
    is_postponed,
    projects_of_sql,
)
from runlane.inventory.findings.lifecycle import OPEN_STATUSES, FindingStatus
from runlane.inventory.findings.locations import MAX_LISTED, affected_sql
from runlane.inventory.lists import search_texts
from runlane.inventory.lists.search_texts import PRODUCT, TECHNOLOGY
from runlane.inventory.lists.summary_search import TextSearch, prepare_search
from runlane.inventory.scopes import ListScope, Scope, find_used_ranges, resolve_list_scope
from runlane.inventory.sources import marks
from runlane.inventory.sources.marks import HostMark
from runlane.inventory.targets.selection import hosts_in, in_ranges

_LOCATION: Final = func.coalesce(
    vulnerabilities.c.url, search_texts.HOST + ":" + cast(vulnerabilities.c.port, Text), assets.c.value
)

_NO_LIMIT: Final = 2**31 - 1

UNASSIGNED: Final = "none"

ASSET_ORDERS: Final[Orders] = {
    "created_at": (assets.c.id,),
    "last_seen": (assets.c.last_seen, assets.c.id),
    "value": (assets.c.value, assets.c.id),
}
SERVICE_ORDERS: Final[Orders] = {
    "created_at": (asset_services.c.id,),
    "last_seen": (asset_services.c.last_seen, asset_services.c.id),
    "port": (asset_services.c.port + literal_column("0", Integer), asset_services.c.id),
    "certificate_expiry": (asset_services.c.tls_not_after, asset_services.c.id),
}
URL_ORDERS: Final[Orders] = {"created_at": (urls.c.id,), "last_seen": (urls.c.last_seen, urls.c.id)}
_DUE_DAY: Final = cast(get_deadline(vulnerabilities) - literal_column("'epoch'::date"), Integer)
_PROJECT_NAME: Final = (
    select(func.coalesce("0" + func.min(projects.c.name), "1"))  # Findings without a project come last.
    .where(projects.c.id == func.any(literal_column(f"ARRAY({projects_of_sql('vulnerabilities')})")))
    .scalar_subquery()
)
_TICKET_STATE: Final = literal_column(
    """coalesce((SELECT max(t.state) FROM integrations i JOIN tickets t ON t.integration_id = i.id
  WHERE i.workspace_id = vulnerabilities.workspace_id AND i.deleted_at IS NULL
    AND t.subject = 'vulnerability/' || vulnerabilities.id), '')""",
    Text,
)
FINDING_ORDERS: Final[Orders] = {
    "risk": (vulnerabilities.c.risk, vulnerabilities.c.id),
    "created_at": (vulnerabilities.c.id,),
    "last_seen": (vulnerabilities.c.last_seen, vulnerabilities.c.id),
    "severity": (vulnerabilities.c.severity_rank, vulnerabilities.c.risk, vulnerabilities.c.id),
    "due": (func.coalesce(_DUE_DAY, _NO_LIMIT), -vulnerabilities.c.risk, vulnerabilities.c.id),
    "project": (_PROJECT_NAME, -vulnerabilities.c.risk, vulnerabilities.c.id),
    "ticket": (_TICKET_STATE, vulnerabilities.c.risk, vulnerabilities.c.id),
}
SCREENSHOT_ORDERS: Final[Orders] = {
    "created_at": (screenshots.c.id,),
    "observed_at": (screenshots.c.observed_at, screenshots.c.id),
}


@dataclass(frozen=True, slots=True)
class InventoryFilter:
    """Conditions for an inventory query. Unset fields match everything."""

    scope: Scope = field(default_factory=Scope)
    asset_id: UUID | None = None
    run_id: UUID | None = None
    """A run that saw the entry."""
    selected_by: UUID | None = None
    """A run that has the entry's host among its hosts."""
    include_gone: bool = False
    severity: Sequence[str] = ()
    status: Sequence[str] = ()
    port: Sequence[int] = ()
    product: str | None = None
    """A case-insensitive part of a service's product name.

    Assets, URLs and findings match by their services. `technology` and `title` work in the same way.
    """
    technology: str | None = None
    title: str | None = None
    access: str | None = None
    check: str | None = None
    cve: str | None = None
    asset_ids: Collection[UUID] | None = None
    service_id: UUID | None = None
    group: str | None = None
    kind: str | None = None
    """`exposure`, or `finding` for what a scanner reported."""
    verdict: Sequence[str] = ()
    assignee: str | None = None
    """A member's email address or user name, or `UNASSIGNED`."""
    exploited: bool | None = None
    overdue: bool | None = None
    undated: bool | None = None
    postponed: bool | None = None
    unowned: bool | None = None
    """Whether the entry's host is in no project."""
    since: datetime | None = None
    """The earliest time at which a finding was first seen."""
    mark: str | None = None
    """A `HostMark` of the entry's host."""
    search: str | TextSearch | ListScope | None = None
    """A case-insensitive part of the host name or of the entry's text. See `_matches_search`.

    `resolve_filter` turns a known address or range into a scope, and any other text into a `TextSearch`.
    An unknown address may be a version.
    """

    @property
    def names(self) -> set[str]:
        """The names of the fields that are set."""
        return {
            each.name for each in fields(self) if getattr(self, each.name) not in (each.default, [], Scope())
        }

    def without(self, *names: str) -> InventoryFilter:
        return InventoryFilter(**{name: getattr(self, name) for name in self.names - set(names)})


Severity = Literal["info", "low", "medium", "high", "critical"]
Verdict = Literal["confirmed", "affected", "possible", "disputed", "fixed"]


@read_model
class _Entry:
    id: UUID
    run_id: UUID | None = described("The run that first found the entry. Null if the run was deleted.")
    first_seen: datetime
    last_seen: datetime
    stale_at: datetime | None = described("Set if no run has confirmed the entry for a long time.")


@read_model
class _HostEntry(_Entry):
    host_id: UUID
    target_id: UUID
    host: str


@read_model
class Host(_Entry):
    """A domain name or IP address that belongs to a scan target, such as a discovered subdomain."""

    target_id: UUID
    value: str
    network_id: UUID | None = described("The internal network, if the host is in one.")
    is_primary: bool
    enabled: bool
    marks: list[HostMark] = described(
        "`unlisted`: it is live, but no provider lists it. `dangling`: a record points nowhere. "
        "`released`: the address has left the AWS account and is no longer scanned."
    )
    records: dict[str, list[str]]
    addresses: list[Address]
    tags: list[str] = described("The host's own tags. Those of its targets also select it.")
    note: str
    created_at: datetime
    gone_at: datetime | None


@read_model
class Service(_HostEntry):
    """An open port on a host, and the service that listens on it."""

    port: int
    protocol: str
    address: Address | None
    banner: str | None
    service: str | None = described("The application protocol, such as `ssh`.")
    product: str | None
    version: str | None
    cpe: list[str]
    is_tls: bool | None
    scheme: str | None
    url: str | None
    status: int | None
    title: str | None
    access: str | None = described("For a site's front page: `open`, `login`, `unknown` or `none`.")
    server: str | None
    tls: dict[str, object] | None = described("The TLS session and certificate.")
    technologies: list[str]
    web_seen_at: datetime | None
    checked_at: datetime | None = described("When a run last completed its checks; null if none has.")
    closed_at: datetime | None
    other_hosts: list[str] = described(
        "Up to 100 other hosts that reach it. HTTP and TLS have an entry per name instead."
    )
    has_more_hosts: bool = described("Whether `other_hosts` is incomplete. `per_host` lists all.")


@read_model
class Url(_HostEntry):
    """A URL found by a crawl."""

    service_id: UUID | None
    url: str
    status: int | None
    content_type: str | None
    found_in: str | None
    gone_at: datetime | None


@read_model
class TriageDecision:
    """The most recent manual status change of a finding."""

    by: str | None = described("The name of the member or API key that made the change.")
    reason: str | None
    at: datetime


@read_model
class FindingMatch:
    """One location, such as a URL, at which a scanner detected a finding. A finding can have several."""

    matched_at: str | None = None
    evidence: str | None = None
    transcript: str | None = None
    reproduction: str | None = None


@read_model
class Finding(_HostEntry):
    """A vulnerability or misconfiguration found on a host."""

    service_id: UUID | None
    tool_id: str | None
    check_id: str
    name: str
    severity: Severity = described("`severity_override` if it is set, or else `reported_severity`.")
    reported_severity: Severity
    severity_override: Severity | None
    location: str = described("The URL, `host:port` or host.")
    hosts: list[str] = described("The affected names and addresses that were scanned, up to 100.")
    host_count: int
    addresses: list[str] = described("The addresses on which they are affected, up to 100.")
    address_count: int
    ports: list[int] = described("The affected ports. A site can be served on several.")
    url: str | None
    port: int | None
    protocol: str | None
    discriminator: str | None = described("Distinguishes findings of one check at one location.")
    matched_at: str | None = described("The location exactly as the tool reported it.")
    description: str | None
    evidence: str | None
    remediation: str | None
    reference_urls: list[str]
    reproduction: str | None
    matches: list[FindingMatch]
    cwe: list[str]
    cve: list[str]
    cvss_score: float | None
    cvss_vector: str | None
    epss_score: float | None
    cpe: list[str]
    tags: list[str]
    status: FindingStatus
    triage: TriageDecision | None = described("The manual triage decision. Null if a run set the status.")
    status_reason: str | None = described("Why it has ended, or why it has not although a run missed it.")
    rechecked_at: datetime | None = described("When a run last looked for it without finding it.")
    fix_reported_at: datetime | None = described("Set while a reported fix waits for a retest or scan.")
    reopened_at: datetime | None = described("When the weakness last returned, which restarts its age.")
    ended_at: datetime | None = described("When it was resolved or closed.")
    assignee: str | None
    due_on: date | None
    project_due_on: date | None = described("The date that its project gives, even if `due_on` was moved.")
    is_overdue: bool = described("By the earlier of `project_due_on` and `due_on`.")
    accepted_until: date | None
    is_exploited: bool = described("Whether attackers are known to exploit the vulnerability.")
    group_key: str
    verdict: Verdict | None = described("Every exposure has one. A scanner's finding has `possible` or none.")
    upgrade: str | None = described("Set for an exposure, which was inferred from a version.")
    product: str | None
    version: str | None
    fixed_in: str | None
    citations: list[dict[str, object]] = described("The statements on which the verdict rests.")

    @property
    def is_counted(self) -> bool:
        return self.verdict != UNCOUNTED_VERDICT

    @property
    def opened_at(self) -> datetime:
        return self.reopened_at or self.first_seen


@read_model
class Screenshot:
    """The metadata of a screenshot of a web service."""

    id: UUID
    run_id: UUID
    service_id: UUID
    job_id: UUID
    host_id: UUID
    target_id: UUID
    host: str
    url: str
    width: int
    height: int
    size_bytes: int
    observed_at: datetime


@dataclass(frozen=True, slots=True)
class StoredScreenshot:
    """A screenshot's key in object storage, and the size and hash to verify on download."""

    object_key: str
    size_bytes: int
    sha256: bytes


async def list_assets(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[Host]:
    """List hosts. The order `risk` is that of each host's riskiest open finding, and omits those without.

    A shared finding ranks only the host that it is named after, unless the filters leave that one out.
    """
    statement = select_assets(workspace_id, filters := await resolve_filter(conn, workspace_id, filters))
    v, place = vulnerabilities.c, finding_locations.c
    # The planner would expect a plain comparison to leave one row, and would sort all findings.
    is_ranked: query.Condition = func.coalesce(place.asset_id == v.asset_id, False)
    if filters.names:
        named = statement.with_only_columns(assets.c.id).where(assets.c.id == v.asset_id)
        is_ranked |= ~named.correlate(vulnerabilities).suffix_with(AS_LOOKUP).exists()
    findings = (
        select(v.risk, v.id, place.id.label("location_id"), place.asset_id)
        .join_from(vulnerabilities, finding_locations, place.finding_id == v.id)
        .where(v.workspace_id == workspace_id, place.workspace_id == workspace_id)
        .where(v.risk >= OPEN_RISK, place.status == query.inline("open"), is_ranked)
    )
    worst, other, rank = findings.subquery(), findings.subquery(), ("risk", "id", "location_id")
    if (page.sort or "").endswith("risk"):
        riskier = select(other.c.id).where(
            other.c.asset_id == worst.c.asset_id, tuple_(*other.c[rank]) > tuple_(*worst.c[rank])
        )
        statement = statement.join(worst, worst.c.asset_id == assets.c.id).where(
            ~riskier.suffix_with(AS_LOOKUP).exists()
        )
    orders = {**ASSET_ORDERS, "risk": tuple(worst.c[rank])}
    return await fetch_page(conn, statement, orders, page, Host, joined_key=worst.c.location_id)


def select_assets(workspace_id: UUID, filters: InventoryFilter) -> Statement:
    """Select the columns of `Host` of the hosts that match a resolved filter."""
    statement = select(
        *query.columns(assets, Host, is_primary=containment.IS_PRIMARY, marks=marks.HOST_MARKS)
    ).where(*_conditions(assets, workspace_id, filters))
    return statement if filters.include_gone else statement.where(assets.c.gone_at.is_(None))


def select_services_of_hosts(workspace_id: UUID, filters: InventoryFilter) -> Statement:
    """Select the IDs of the services by which hosts match a resolved filter."""
    of_host = filters.without("port", "product", "title", "technology", "access")
    hosts = select_assets(workspace_id, of_host).with_only_columns(assets.c.id)
    statement = select(asset_services.c.id).where(
        asset_services.c.workspace_id == workspace_id,
        asset_services.c.asset_id.in_(hosts),
        *_service_conditions(asset_services, filters),
    )
    return statement if filters.include_gone else statement.where(asset_services.c.closed_at.is_(None))


async def list_services(
    conn: Connection,
    workspace_id: UUID,
    filters: InventoryFilter,
    page: PageRequest,
    *,
    per_host: bool = False,
    all_hosts: bool = False,
) -> Page[Service]:
    """List each site, and each other service under its first matching host, or else `per_host`."""
    filters = await resolve_filter(conn, workspace_id, filters)
    statement = select_services(workspace_id, filters, per_host=per_host, all_hosts=all_hosts)
    if (page.sort or "").endswith("certificate_expiry"):
        statement = statement.where(asset_services.c.tls_not_after.is_not(None))
    return await fetch_page(conn, statement, SERVICE_ORDERS, page, Service)


def select_services(
    workspace_id: UUID,
    filters: InventoryFilter,
    *,
    per_host: bool = False,
    all_hosts: bool = False,
    per_product: bool = False,
) -> Statement:
    """Build the unordered query for `list_services`. The filter must be resolved.

    With `per_product`, a shared service whose hosts disagree about its product has a row for each product.
    """
    service_id = asset_services.c.id
    conditions = _conditions(asset_services, workspace_id, filters.without("run_id"))
    if not filters.include_gone:
        conditions.append(asset_services.c.closed_at.is_(None))
    earlier = _select_peers(service_id).where(service_id < _OWN.c.id, *conditions).suffix_with(AS_LOOKUP)
    if per_product:
        earlier = earlier.where(asset_services.c.product.is_not_distinct_from(_OWN.c.product))
    if filters.run_id:  # Without statistics, a join would pair each of the run's entries with each host.
        seen = select(run_observations).filter_by(run_id=filters.run_id, entry_id=service_id, is_present=True)
        earlier = earlier.where(seen.suffix_with(AS_LOOKUP).exists())
        conditions.append(_is_seen_by(asset_services, workspace_id, filters.run_id))
    # A service can have many rows. If each named all the others, the result would grow quadratically.
    limit = case((earlier.exists(), MAX_LISTED), else_=_NO_LIMIT) if all_hosts else MAX_LISTED
    peers = _select_peers(assets.c.value)
    statement = _select_with_asset(
        asset_services,
        Service,
        technologies=_technologies(),
        other_hosts=func.array(peers.order_by(asset_services.c.id).limit(limit).scalar_subquery()),
        has_more_hosts=peers.offset(limit).exists(),
        checked_at=_last_check(),
    )
    statement = statement.join(_OWN, true()).where(*conditions)
    is_first = true() if per_host else ~earlier.where(~_HAS_OTHER_ADDRESS).exists()
    # The planner takes the filter of a hash join to be free, and so reads all matches. That suits a scope.
    if per_host or filters.scope:
        return statement.where(is_first)
    return statement.join(select(true()).where(is_first).suffix_with(AS_LOOKUP).lateral(), true())


def select_service_columns(
    workspace_id: UUID, filters: InventoryFilter, *columns: ColumnElement[Any]
) -> Statement:
    """Build a query for some columns of each host's services and of the host. The filter must be resolved."""
    statement = select(*columns).join_from(
        asset_services, assets, _references(asset_services, "asset_id", assets)
    )
    statement = statement.where(*_conditions(asset_services, workspace_id, filters))
    return statement if filters.include_gone else statement.where(asset_services.c.closed_at.is_(None))


async def list_urls(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[Url]:
    filters = await resolve_filter(conn, workspace_id, filters)
    statement = _select_with_asset(urls, Url).where(*_conditions(urls, workspace_id, filters))
    if not filters.include_gone:
        statement = statement.where(urls.c.gone_at.is_(None))
    return await fetch_page(conn, statement, URL_ORDERS, page, Url)


async def list_findings(
    conn: Connection,
    workspace_id: UUID,
    filters: InventoryFilter,
    page: PageRequest,
    *,
    all_hosts: bool = False,
) -> Page[Finding]:
    """List findings, including resolved ones unless `filters.status` excludes them."""
    filters = await resolve_filter(conn, workspace_id, filters)
    fixed = [vulnerabilities.c.severity_rank] if len(set(filters.severity)) == 1 else []
    statement = select_findings(workspace_id, filters, all_hosts=all_hosts)
    # The order would reveal the tickets of other teams.
    orders = {name: keys for name, keys in FINDING_ORDERS.items() if name != "ticket" or not is_limited(conn)}
    return await fetch_page(conn, statement, orders, page, Finding, fixed_keys=fixed)


def select_findings(
    workspace_id: UUID, filters: InventoryFilter, *columns: ColumnElement[Any], all_hosts: bool = False
) -> Statement:
    """Select `columns`, or else those of `Finding`, of the matching findings joined with their assets."""
    v, affected = vulnerabilities.c, affected_sql("vulnerabilities", all_hosts=all_hosts)
    statement = _select_with_asset(
        vulnerabilities,
        Finding,
        location=_LOCATION,
        severity=v.effective_severity,
        reported_severity=v.severity,
        assignee=ASSIGNEE,
        is_overdue=is_overdue(vulnerabilities),
        **{name: literal_column(sql) for name, sql in affected.items()},
    )
    conditions = _conditions(vulnerabilities, workspace_id, filters)
    conditions += facet_conditions(vulnerabilities, workspace_id, filters).values()
    if filters.check is not None:
        conditions.append(func.lower(v.check_id) == filters.check.lower())
    if filters.cve is not None:
        conditions.append(v.cve.contains([filters.cve.upper()]))
    if filters.service_id is not None:
        host = select(asset_services.c.asset_id).filter_by(id=filters.service_id).scalar_subquery()
        conditions.append(
            _has_location(finding_locations.c.service_id == filters.service_id, assets.c.id == host)
        )
    if filters.postponed is not None:
        conditions.append(is_postponed(vulnerabilities) == filters.postponed)
    if filters.group is not None:
        conditions.append(v.group_key == filters.group)
    if filters.since is not None:
        conditions.append(v.first_seen >= filters.since)
    if filters.status and set(filters.status) <= set(OPEN_STATUSES):
        # Redundant, but it ends an index scan at the last possible match.
        conditions.append(v.risk >= OPEN_RISK)
    elif filters.status and set(filters.status).isdisjoint(OPEN_STATUSES):
        conditions.append(v.risk < OPEN_RISK)
    if columns:  # PostgreSQL skips an outer join that nothing uses.
        is_own = _references(vulnerabilities, "asset_id", assets)
        return select(*columns).outerjoin_from(vulnerabilities, assets, is_own).where(*conditions)
    return statement.where(*conditions)


def facet_conditions(
    table: FromClause, workspace_id: UUID, filters: InventoryFilter
) -> dict[str, query.Condition]:
    """Build the conditions, by filter name, whose values `finding_groups` counts."""
    conditions: dict[str, query.Condition] = {}
    if filters.severity:
        ranks = [rank for rank, name in enumerate(RecordSeverity, 1) if name in filters.severity]
        conditions["severity"] = table.c.severity_rank.in_(ranks)
    if filters.status:
        conditions["status"] = table.c.status.in_(filters.status)
    if filters.verdict:
        conditions["verdict"] = table.c.verdict.in_(filters.verdict)
    if filters.kind is not None:
        is_exposure = table.c.upgrade.is_not(None)
        conditions["kind"] = is_exposure if filters.kind == "exposure" else ~is_exposure
    if filters.assignee is not None:
        member = _select_member(workspace_id, filters.assignee).scalar_subquery()
        conditions["assignee"] = table.c.assignee_id == (None if filters.assignee == UNASSIGNED else member)
    if filters.exploited is not None:
        conditions["exploited"] = table.c.is_exploited == filters.exploited
    if filters.overdue is not None:
        conditions["overdue"] = is_overdue(table) if filters.overdue else ~is_overdue(table)
    if filters.undated is not None:
        conditions["undated"] = (
            get_deadline(table).is_(None) if filters.undated else get_deadline(table).is_not(None)
        )
    return conditions


async def resolve_filter(conn: Connection, workspace_id: UUID, filters: InventoryFilter) -> InventoryFilter:
    """Resolve the scope. Raise `NotFound` for a mistyped name, which would seem to have no findings."""
    if filters.assignee and filters.assignee != UNASSIGNED:
        found = await query.fetch_value(conn, _select_member(workspace_id, filters.assignee))
        require_found(found, "member", filters.assignee, "See `runlane admin member list`.")
    if isinstance(filters.search, str) and await find_used_ranges(conn, workspace_id, [filters.search]):
        filters = replace(filters, search=ListScope(hosts=[filters.search]))
    if isinstance(filters.search, str):
        filters = replace(filters, search=await prepare_search(conn, workspace_id, filters.search))
    return replace(filters, scope=await resolve_list_scope(conn, workspace_id, filters.scope))


def _select_member(workspace_id: UUID, subject: str) -> Statement:
    return select(members.c.id).filter_by(workspace_id=workspace_id, subject=subject)


async def get_finding(conn: Connection, workspace_id: UUID, finding_id: UUID) -> Finding:
    """Return a finding, or raise `finding.not_found`."""
    statement = select_findings(workspace_id, InventoryFilter()).where(vulnerabilities.c.id == finding_id)
    row = await query.fetch_optional(conn, statement, Finding)
    return require_found(row, "finding", finding_id, "See `runlane finding list`.")


async def get_service(conn: Connection, workspace_id: UUID, service_id: UUID) -> Service:
    """Return an open or closed service, or raise `service.not_found`."""
    statement = select_services(workspace_id, InventoryFilter(include_gone=True), per_host=True)
    row = await query.fetch_optional(conn, statement.where(asset_services.c.id == service_id), Service)
    return require_found(row, "service", service_id, "See `runlane host service list`.")


async def get_response(conn: Connection, workspace_id: UUID, service: Service) -> Any:
    """Return a web service's latest response, with the fields of `HttpRecord`, or else None."""
    latest = select(http_responses.c.response).filter_by(workspace_id=workspace_id, service_id=service.id)
    latest = latest.order_by(http_responses.c.observed_at.desc()).limit(1)
    return service.web_seen_at and await query.fetch_value(conn, latest)


async def list_screenshots(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[Screenshot]:
    filters = await resolve_filter(conn, workspace_id, filters)
    columns = query.columns(
        screenshots, Screenshot, host_id=assets.c.id, host=assets.c.value, target_id=assets.c.target_id
    )
    statement = (
        select(*columns)
        .join_from(screenshots, asset_services, _references(screenshots, "service_id", asset_services))
        .join(assets, _references(asset_services, "asset_id", assets))
        .where(*_conditions(screenshots, workspace_id, filters))
    )
    return await fetch_page(conn, statement, SCREENSHOT_ORDERS, page, Screenshot)


async def get_screenshot(conn: Connection, workspace_id: UUID, screenshot_id: UUID) -> StoredScreenshot:
    """Return the location of a screenshot's image, or raise `NotFound`."""
    statement = select(*query.columns(screenshots, StoredScreenshot)).where(
        screenshots.c.workspace_id == workspace_id, screenshots.c.id == screenshot_id
    )
    row = await query.fetch_optional(conn, statement, StoredScreenshot)
    return require_found(row, "screenshot", screenshot_id)


def _select_with_asset(table: FromClause, row_type: type, **computed: ColumnElement[Any]) -> Statement:
    columns = query.columns(
        table,
        row_type,
        host_id=table.c.asset_id,
        host=assets.c.value,
        target_id=assets.c.target_id,
        **computed,
    )
    return select(*columns).join_from(table, assets, _references(table, "asset_id", assets))


# The subqueries for a service's peers hide the outer tables, so that the same conditions apply to both.
_IS_SHARED: Final = asset_services.c.web_seen_at.is_(None) & asset_services.c.tls.is_(None)
_OWN: Final = (
    select(asset_services, assets.c.network_id, _IS_SHARED.label("is_shared"))
    .correlate(asset_services, assets)
    .lateral("own")
)
_HAS_OTHER_ADDRESS: Final[ColumnElement[bool]] = literal_column(
    """EXISTS (
  SELECT FROM ports p WHERE (workspace_id, asset_id, port, protocol) =
    (own.workspace_id, own.asset_id, own.port, own.protocol) AND address <> own.address AND closed_at IS NULL
    AND NOT EXISTS (SELECT FROM asset_addresses WHERE asset_id = assets.id AND address = p.address))""",
    Boolean,
)


def _select_peers(column: ColumnElement[Any]) -> Statement:
    """Select a column of the other hosts' rows for a service that does not depend on a name."""
    peer = asset_services.c
    return (
        select(column)
        .join_from(asset_services, assets, _references(asset_services, "asset_id", assets))
        .where(*(peer[name] == _OWN.c[name] for name in ("workspace_id", "address", "port", "protocol")))
        .where(_OWN.c.is_shared, _IS_SHARED, peer.id != _OWN.c.id)
        .where(peer.closed_at.is_(None) == _OWN.c.closed_at.is_(None))
        .where(assets.c.network_id.is_not_distinct_from(_OWN.c.network_id), assets.c.deleted_at.is_(None))
        .correlate(_OWN)
    )


def _last_check() -> ColumnElement[Any]:
    """Select when a service last completed its checks. For a shared one, any of its hosts counts."""
    row, own = service_checks.c, _OWN.c
    latest = select(func.max(row.checked_at)).where(row.workspace_id == own.workspace_id).correlate(_OWN)
    is_same = (row.address == own.address, row.port == own.port, own.protocol == "tcp")
    shared = latest.where(own.is_shared, *is_same, row.network_id.is_not_distinct_from(own.network_id))
    return func.greatest(latest.where(row.service_id == own.id).scalar_subquery(), shared.scalar_subquery())


def _references(child: FromClause, column: str, parent: FromClause) -> query.Condition:
    return (parent.c.workspace_id == child.c.workspace_id) & (parent.c.id == child.c[column])


def _conditions(table: FromClause, workspace_id: UUID, filters: InventoryFilter) -> list[query.Condition]:
    """Build the WHERE conditions that limit an inventory `table` to one workspace and to `filters`.

    The query must include the `assets` table. Rows of deleted targets are excluded.
    """
    deleted = select(targets.c.id).where(
        targets.c.workspace_id == workspace_id, targets.c.deleted_at.is_not(None)
    )
    # With NOT EXISTS, the planner would expect no rows if one target has all hosts, and would sort them all.
    is_listed: query.Condition = assets.c.target_id.not_in(deleted)
    at_address = [_listens_in] if table is asset_services or table is screenshots else []
    if table is vulnerabilities:  # Counting findings reads only the hosts of deleted targets.
        host, at_address = assets.alias(), [_is_found_in]
        of_deleted = select(host.c.id).where(
            host.c.target_id == func.any(func.array(deleted.scalar_subquery()))
        )
        is_listed = ~deleted.exists() | ~in_hashed(table.c.asset_id, func.array(of_deleted.scalar_subquery()))
    conditions = [hosts_in(workspace_id, filters.scope, *at_address)]
    if filters.asset_id is not None:
        conditions.append(assets.c.id == filters.asset_id)
    if isinstance(filters.search, ListScope):
        conditions.append(hosts_in(workspace_id, filters.search, *at_address))
    if filters.selected_by is not None:
        conditions.append(containment.of_run_targets(filters.selected_by))
    if filters.mark is not None:
        conditions.append(marks.has_mark(filters.mark))
    if filters.unowned is not None:
        is_owned = (
            select(project_assets.c.asset_id).where(_references(project_assets, "asset_id", assets)).exists()
        )
        conditions.append(~is_owned if filters.unowned else is_owned)
    if filters.asset_ids is not None:
        conditions.append(query.any_of(assets.c.id, filters.asset_ids))
    if table is vulnerabilities and (filters.scope or conditions[1:]):
        conditions = [_has_location(*conditions)]
    if isinstance(filters.search, TextSearch):
        conditions.append(filters.search.candidates.get(table, true()))
    if isinstance(filters.search, str | TextSearch):
        conditions.append(_matches_search(table, str(filters.search)))
    if filters.run_id is not None:
        conditions.append(_is_seen_by(table, workspace_id, filters.run_id))
    return [
        table.c.workspace_id == workspace_id,
        is_listed,
        *conditions,
        *_service_conditions(table, filters),
    ]


def _listens_in(ranges: Sequence[str]) -> query.Condition:
    """Match the services in these ranges, and not those on their host's other addresses."""
    services = asset_services.c
    found = select(ports.c.id).where(
        *(ports.c[name] == services[name] for name in ("workspace_id", "asset_id", "port", "protocol")),
        in_ranges(ports.c.address, ranges),
        ports.c.closed_at.is_(None) | services.closed_at.is_not(None),
    )
    return (
        services.address.is_(None)
        | in_ranges(services.address, ranges)
        | found.suffix_with(AS_LOOKUP).exists()
    )


def _is_found_in(ranges: Sequence[str]) -> query.Condition:
    """Match the locations in these ranges, and not those on their host's other addresses."""
    return finding_locations.c.address.is_(None) | in_ranges(finding_locations.c.address, ranges)


def _has_location(*conditions: query.Condition) -> query.Condition:
    """Match the findings that have a location whose host meets `conditions`, which refer to `assets`.

    An open finding does not match by the locations that are clear.
    """
    place, v, own = finding_locations.c, vulnerabilities.c, vulnerabilities.alias().c
    # PostgreSQL can start from the hosts only if nothing but equalities refers to the outer query.
    status = select(own.status).where(own.id == place.finding_id).scalar_subquery()
    return (
        select(place.id)
        .join_from(finding_locations, assets, _references(finding_locations, "asset_id", assets))
        .where(place.workspace_id == v.workspace_id, place.finding_id == v.id, *conditions)
        .where(func.runlane_location_applies(place.status, status))
        .correlate(vulnerabilities)
        .exists()
    )


def _matches_search(table: FromClause, text: str) -> query.Condition:
    """Match a row by its `search_texts`. Hosts also match by their services, and findings by all hosts."""
    match = _contains(search_texts.text_of(table), text)
    if name := search_texts.as_stored_name(text):
        match |= _contains(assets.c.value + ".", f"{name}.")
    if table is asset_services:
        uses = _select_technologies(technologies.c.id).where(_contains(TECHNOLOGY, text))
        return match | _contains(search_texts.SERVICE_DETAILS, text) | uses.suffix_with(AS_LOOKUP).exists()
    if table is assets:
        services = select(asset_services.c.id).where(
            _references(asset_services, "asset_id", assets),
            asset_services.c.closed_at.is_(None),
            _matches_search(asset_services, text),
        )
        return match | _contains(search_texts.TAGS, text) | services.exists()
    if table is vulnerabilities:
        return match | _has_location(_contains(search_texts.LOCATION, text))
    return match


def _is_seen_by(table: FromClause, workspace_id: UUID, run_id: UUID) -> query.Condition:
    if table is screenshots:
        return screenshots.c.run_id.in_([run_id])
    if table is urls:
        seen = select(url_observations.c.url_id)
    else:
        seen = select(run_observations.c.entry_id).where(run_observations.c.is_present)
    seen = seen.filter_by(workspace_id=workspace_id, run_id=run_id)
    if table is not vulnerabilities:
        return table.c.id.in_(seen)
    # A run sees an exposure by seeing its service.
    is_current = table.c.upgrade.is_(None) | table.c.ended_at.is_(None)
    places = finding_locations.c
    return and_(is_current, table.c.id.in_(select(places.finding_id).where(places.observed_id.in_(seen))))


def _service_conditions(table: FromClause, filters: InventoryFilter) -> list[query.Condition]:
    """Build the WHERE conditions for the filters on a service's port, product, title and technology.

    A URL or finding matches if its service does. An asset matches if any of its services does.
    """
    services = asset_services.c
    direct: list[query.Condition] = []
    matches: list[query.Condition] = []
    if filters.port and table is vulnerabilities:  # A finding's port need not be a known service.
        place = finding_locations.c
        has_port = select(place.id).where(place.finding_id == table.c.id, place.port.in_(filters.port))
        direct.append(table.c.port.in_(filters.port) | has_port.exists())
    elif filters.port:
        matches.append(services.port.in_(filters.port))
    if filters.product is not None:
        matches.append(_contains(PRODUCT, filters.product) | _contains(services.server, filters.product))
    if filters.title is not None:
        matches.append(_contains(services.title, filters.title))
    if filters.access is not None:
        matches.append(services.access == filters.access)
    if filters.technology is not None:
        matches.append(
            _select_technologies(technologies.c.id).where(_contains(TECHNOLOGY, filters.technology)).exists()
        )
    if not matches or table is asset_services or table is screenshots:
        return direct + matches
    if table is assets:
        matches.append(_references(asset_services, "asset_id", assets))
        matches.append(true() if filters.include_gone else services.closed_at.is_(None))
    else:
        matches.append(_references(table, "service_id", asset_services))
    return [*direct, select(services.id).where(*matches).exists()]


def _contains(column: ColumnElement[str], text: str) -> query.Condition:
    return column.icontains(text, autoescape=True)


def _select_technologies(column: ColumnElement[Any]) -> Statement:
    return (
        select(column)
        .where(_references(technologies, "service_id", asset_services), technologies.c.gone_at.is_(None))
        .correlate_except(technologies)
    )


def _technologies() -> ColumnElement[list[str]]:
    labels = func.array_agg(aggregate_order_by(TECHNOLOGY, technologies.c.name), type_=ARRAY(Text))
    return _select_technologies(func.coalesce(labels, array([], type_=Text))).scalar_subquery()
