"""The totals and groups of the triage queue.

Filters on the columns of `finding_counts` are answered from that table, in a time that does not depend on the
number of findings. Other filters, such as a host or a search, read the findings that they match.
"""

from collections import Counter
from dataclasses import asdict, dataclass
from typing import Final
from uuid import UUID

from sqlalchemy import Integer, Subquery, any_, cast, func, literal, select, union_all

from runlane.core.errors import Invalid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.pagination import Page, PageRequest, fetch_page
from runlane.db.tables import assets, finding_counts, members, targets, vulnerabilities
from runlane.inventory.queries import (
    UNASSIGNED,
    Finding,
    InventoryFilter,
    facet_conditions,
    resolve_filter,
    select_findings,
)
from runlane.inventory.triage import OPEN_STATUSES, is_counted, is_overdue
from runlane.scanning.tools.records import RecordSeverity

MAX_MATCHES: Final = 10_000
"""Findings per action on all matches. They stay locked against merges until it commits."""

_FACETS: Final = ("severity", "status", "kind", "verdict", "assignee", "exploited", "overdue", "undated")
_COLUMNS: Final = [
    each.name for each in finding_counts.c if each.name not in ("id", "workspace_id", "findings")
]


@dataclass(frozen=True, slots=True)
class FindingCounts:
    """The number of matching findings, and how many each value of a filter would match instead of its own."""

    total: int
    possible: int
    """The `possible` exposures. Like all totals, `total`, `severity`, `exploited` and `overdue` omit them."""
    severity: dict[str, int]
    status: dict[str, int]
    kind: dict[str, int]
    verdict: dict[str, int]
    assignee: dict[str, int]
    exploited: int
    overdue: int
    undated: int
    is_partial: bool
    """Whether counting stopped at the limit, so that all numbers are lower bounds."""


@dataclass(frozen=True, slots=True)
class _GroupTotals:
    key: str
    max_rank: int
    findings: int
    exploited: int
    overdue: int
    unassigned: int
    worst_id: UUID


@dataclass(frozen=True, slots=True)
class GroupRow(_GroupTotals):
    """The matching findings of one check, or the exposures that one upgrade closes."""

    worst: Finding

    @property
    def severity(self) -> str:
        """The highest severity. `worst` has a lower one if only that finding is exploited."""
        return list(RecordSeverity)[self.max_rank - 1].value

    @property
    def title(self) -> str:
        return self.worst.upgrade or self.worst.name


async def count_findings(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, limit: int | None = None
) -> FindingCounts:
    """Count findings. If the filters require reading them, read at most `limit`, the riskiest first."""
    filters = await resolve_filter(conn, workspace_id, filters)
    source = _select_counts(workspace_id, filters, limit and limit + 1)
    keys = [source.c[name] for name in _COLUMNS if name != "group_key"]
    counts = select(*keys, func.sum(source.c.findings).label("findings")).group_by(*keys).subquery()
    conditions = facet_conditions(counts, workspace_id, filters)
    shown = [
        *counts.c["status", "severity_rank", "verdict", "is_exploited"],
        select(members.c.subject)
        .filter_by(workspace_id=workspace_id, id=counts.c.assignee_id)
        .label("assignee"),
        is_overdue(counts).label("is_overdue"),
        is_counted(counts).label("is_counted"),
        counts.c.due_on.is_(None).label("is_undated"),
        *(condition.label(f"matches_{name}") for name, condition in conditions.items()),
    ]
    total = cast(func.sum(counts.c.findings), Integer)
    statement = select(*shown, total.label("findings")).group_by(*(each.name for each in shown))
    rows = await query.fetch_records(conn, statement.having(total > 0))
    facets: dict[str, Counter[str]] = {name: Counter() for name in ("total", "possible", *_FACETS)}
    for row in rows:
        values = {
            "status": row["status"],
            "kind": "exposure" if row["verdict"] else "finding",
            "verdict": row["verdict"],
            "assignee": row["assignee"] or UNASSIGNED,
            "total" if row["is_counted"] else "possible": "all",
        }
        if row["is_counted"]:
            severity = list(RecordSeverity)[row["severity_rank"] - 1].value
            values |= {"severity": severity, "exploited": row["is_exploited"], "overdue": row["is_overdue"]}
            values["undated"] = row["is_undated"]
        failed = {name for name in conditions if not row[f"matches_{name}"]}
        for name, value in values.items():
            if value and failed <= {name}:
                facets[name][value] += row["findings"]
    is_cut = limit is not None and sum(row["findings"] for row in rows) > limit
    return FindingCounts(
        total=facets.pop("total").total(),
        possible=facets.pop("possible").total(),
        exploited=facets.pop("exploited").total(),
        overdue=facets.pop("overdue").total(),
        undated=facets.pop("undated").total(),
        is_partial=is_cut and not _is_precounted(filters),
        **{name: dict(counted) for name, counted in facets.items()},
    )


async def count_by_severity(conn: Connection, workspace_id: UUID) -> dict[str, int]:
    """Count a workspace's open findings of each severity, except `possible` exposures."""
    source = _select_counts(workspace_id, InventoryFilter())
    counts = source.c
    statement = (
        select(counts.severity_rank, cast(func.sum(counts.findings), Integer))
        .where(counts.status.in_(OPEN_STATUSES), is_counted(source))
        .group_by(counts.severity_rank)
    )
    found = {row[0]: row[1] for row in await query.fetch_records(conn, statement)}
    return {severity.value: found.get(rank, 0) for rank, severity in enumerate(RecordSeverity, 1)}


async def list_groups(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[GroupRow]:
    """List the groups of the matching findings. Sort by `risk`, that of their worst, or by `findings`."""
    filters = await resolve_filter(conn, workspace_id, filters)
    source, v = _select_counts(workspace_id, filters), vulnerabilities.c
    total = func.sum(source.c.findings)
    sums = {
        "findings": total,
        "exploited": total.filter(source.c.is_exploited),
        "overdue": total.filter(is_overdue(source)),
        "unassigned": total.filter(source.c.assignee_id.is_(None)),
    }
    # Counts that cancel each other out must not decide a group's risk.
    by_risk = (
        select(source.c.group_key, source.c.risk, *(each.label(name) for name, each in sums.items()))
        .add_columns(func.max(source.c.severity_rank).label("rank"))
        .where(*facet_conditions(source, workspace_id, filters).values())
        .group_by(source.c.group_key, source.c.risk)
        .having(total > 0)
        .subquery()
    )
    groups = (
        select(by_risk.c.group_key.label("key"), func.max(by_risk.c.risk).label("risk"))
        .add_columns(
            *(cast(func.coalesce(func.sum(by_risk.c[name]), 0), Integer).label(name) for name in sums)
        )
        .add_columns(func.max(by_risk.c.rank).label("max_rank"))
        .group_by(by_risk.c.group_key)
        .subquery()
    )
    worst = select_findings(workspace_id, filters, v.id).where(
        v.group_key == groups.c.key, v.risk == groups.c.risk
    )
    statement = select(groups, worst.order_by(v.id).limit(1).label("worst_id"))
    orders = {name: (groups.c[name], groups.c.key) for name in ("risk", "findings")}
    found = await fetch_page(conn, statement, orders, page, _GroupTotals)
    details = select_findings(workspace_id, InventoryFilter()).where(
        query.any_of(v.id, (each.worst_id for each in found.items))
    )
    rows = {row.id: row for row in await query.fetch_all(conn, details, Finding)}
    # A finding may have been deleted between the two statements.
    items = [
        GroupRow(**asdict(each), worst=rows[each.worst_id]) for each in found.items if each.worst_id in rows
    ]
    return Page(items, found.next)


async def find_matches(conn: Connection, workspace_id: UUID, filters: InventoryFilter) -> list[UUID]:
    """Return the IDs of all matching findings, or raise `finding.too_many` above `MAX_MATCHES`."""
    filters = await resolve_filter(conn, workspace_id, filters)
    statement = select_findings(workspace_id, filters, vulnerabilities.c.id).limit(MAX_MATCHES + 1)
    ids = await query.fetch_values(conn, statement)
    if len(ids) > MAX_MATCHES:
        detail = f"More than {MAX_MATCHES:,} findings match. Narrow the filters, for example by severity."
        raise Invalid(detail, code="finding.too_many")
    return ids


def _is_precounted(filters: InventoryFilter) -> bool:
    return filters.names <= {*_FACETS, "group"}


def _select_counts(workspace_id: UUID, filters: InventoryFilter, limit: int | None = None) -> Subquery:
    """Select rows like those of `finding_counts` that match all filters but the facets."""
    v = vulnerabilities.c
    columns = [v[name] for name in _COLUMNS]
    if not _is_precounted(filters):
        matches = select_findings(
            workspace_id, filters.without(*_FACETS), *columns, literal(1).label("findings")
        )
        return (matches.order_by(v.risk.desc()).limit(limit) if limit else matches).subquery()
    scope = {"workspace_id": workspace_id, **({"group_key": filters.group} if filters.group else {})}
    # A deleted target keeps its findings, but lists hide them. Arrays force index lookups.
    deleted = select(targets.c.id).where(
        targets.c.workspace_id == workspace_id, targets.c.deleted_at.is_not(None)
    )
    hidden = select(assets.c.id).where(
        assets.c.workspace_id == workspace_id,
        assets.c.target_id == any_(func.array(deleted.scalar_subquery())),
    )
    return union_all(
        select(*(finding_counts.c[name] for name in (*_COLUMNS, "findings"))).filter_by(**scope),
        select(*columns, literal(-1))
        .filter_by(**scope)
        .where(deleted.exists(), v.asset_id == any_(func.array(hidden.scalar_subquery()))),
    ).subquery()
