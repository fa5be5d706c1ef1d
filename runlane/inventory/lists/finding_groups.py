"""The totals and groups of the triage queue. They take time in proportion to the matching findings."""

from collections import Counter
from dataclasses import asdict, dataclass
from typing import Final
from uuid import UUID

from pydantic import computed_field
from sqlalchemy import Integer, cast, func, select

from runlane.core.errors import Invalid
from runlane.core.read_models import described, internal, read_model
from runlane.core.severities import RecordSeverity
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.pagination import Page, PageRequest, fetch_page
from runlane.db.tables import members, vulnerabilities
from runlane.db.tables.inventory import COUNTED_RISK, OPEN_RISK
from runlane.inventory.findings.conditions import get_deadline, is_counted, is_overdue
from runlane.inventory.lists.queries import (
    UNASSIGNED,
    Finding,
    InventoryFilter,
    facet_conditions,
    resolve_filter,
    select_findings,
)
from runlane.inventory.scopes import Scope

MAX_MATCHES: Final = 10_000
"""Findings per action on all matches. They stay locked against merges until it commits."""

_FACETS: Final = ("severity", "status", "kind", "verdict", "assignee", "exploited", "overdue", "undated")
_COLUMNS: Final = (
    "risk",
    "status",
    "severity_rank",
    "is_exploited",
    "verdict",
    "upgrade",
    "assignee_id",
    "due_on",
    "project_due_on",
)


@dataclass(frozen=True, slots=True)
class FindingCounts:
    """The number of matching findings, and how many each value of a filter would match instead of its own."""

    total: int
    possible: int
    """The `possible` findings. Like all totals, `total`, `severity`, `exploited` and `overdue` omit them."""
    severity: dict[str, int]
    status: dict[str, int]
    kind: dict[str, int]
    verdict: dict[str, int]
    assignee: dict[str, int]
    exploited: int | None
    """The API gives None if no data says what is exploited."""
    overdue: int
    undated: int


@dataclass(frozen=True, slots=True)
class OpenTotals:
    """The same-named `FindingCounts` of open findings, which an index alone can answer."""

    severity: dict[str, int]
    exploited: int
    overdue: int
    undated: int


@read_model
class _GroupTotals:
    key: str = described("Pass as `group` to list or triage these findings.")
    max_rank: int = internal()
    findings: int
    exploited: int | None = described("Null if no data says what is exploited.")
    overdue: int
    unassigned: int
    worst_id: UUID = internal()


@read_model
class FindingGroup(_GroupTotals):
    """The matching findings of one check, or the exposures that one upgrade closes."""

    worst: Finding

    @computed_field  # type: ignore[prop-decorator]
    @property
    def severity(self) -> RecordSeverity:
        """The highest severity. `worst` has a lower one if only that finding is exploited."""
        return list(RecordSeverity)[self.max_rank - 1]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def title(self) -> str:
        return self.worst.upgrade or self.worst.name


async def count_findings(conn: Connection, workspace_id: UUID, filters: InventoryFilter) -> FindingCounts:
    filters = await resolve_filter(conn, workspace_id, filters)
    source = select_findings(workspace_id, filters.without(*_FACETS), *vulnerabilities.c[_COLUMNS]).subquery()
    counts = select(source, func.count().label("findings")).group_by(*source.c).subquery()
    conditions = facet_conditions(counts, workspace_id, filters)
    shown = [
        *counts.c["status", "severity_rank", "verdict", "is_exploited"],
        select(members.c.subject)
        .filter_by(workspace_id=workspace_id, id=counts.c.assignee_id)
        .label("assignee"),
        counts.c.upgrade.is_not(None).label("is_exposure"),
        is_overdue(counts).label("is_overdue"),
        is_counted(counts).label("is_counted"),
        get_deadline(counts).is_(None).label("is_undated"),
        *(condition.label(f"matches_{name}") for name, condition in conditions.items()),
    ]
    total = cast(func.sum(counts.c.findings), Integer)
    statement = select(*shown, total.label("findings")).group_by(*(each.name for each in shown))
    rows = await query.fetch_records(conn, statement)
    facets: dict[str, Counter[str]] = {name: Counter() for name in ("total", "possible", *_FACETS)}
    for row in rows:
        values = {
            "status": row["status"],
            "kind": "exposure" if row["is_exposure"] else "finding",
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
    return FindingCounts(
        total=facets.pop("total").total(),
        possible=facets.pop("possible").total(),
        exploited=facets.pop("exploited").total(),
        overdue=facets.pop("overdue").total(),
        undated=facets.pop("undated").total(),
        **{name: dict(counted) for name, counted in facets.items()},
    )


async def count_by_severity(conn: Connection, workspace_id: UUID, scope: Scope) -> dict[str, int]:
    return (await count_open_totals(conn, workspace_id, scope)).severity


async def count_open_totals(conn: Connection, workspace_id: UUID, scope: Scope) -> OpenTotals:
    """Count a resolved scope's open findings, except `possible` ones."""
    # Uses the index vulnerabilities_by_group.
    v = vulnerabilities.c
    subsets = {
        "exploited": v.is_exploited,
        "overdue": is_overdue(vulnerabilities),
        "undated": get_deadline(vulnerabilities).is_(None),
    }
    counts = (func.count().filter(condition).label(name) for name, condition in subsets.items())
    matches = select_findings(workspace_id, InventoryFilter(scope), v.severity_rank, func.count(), *counts)
    statement = matches.where(v.risk >= OPEN_RISK + COUNTED_RISK).group_by(v.severity_rank)
    rows = await query.fetch_records(conn, statement)
    by_rank = {row[0]: row[1] for row in rows}
    severities = {severity.value: by_rank.get(rank, 0) for rank, severity in enumerate(RecordSeverity, 1)}
    return OpenTotals(severities, **{name: sum(row[name] for row in rows) for name in subsets})


async def has_findings(conn: Connection, workspace_id: UUID) -> bool:
    """Return whether there is a finding of any status."""
    return await query.exists(
        conn, select_findings(workspace_id, InventoryFilter(), vulnerabilities.c.id).subquery()
    )


async def list_groups(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, page: PageRequest
) -> Page[FindingGroup]:
    """List the groups of the matching findings. Sort by `risk`, that of their worst, or by `findings`."""
    filters = await resolve_filter(conn, workspace_id, filters)
    v, total = vulnerabilities.c, func.count()
    columns = {
        "key": v.group_key,
        "risk": func.max(v.risk),
        "max_rank": func.max(v.severity_rank),
        "findings": total,
        "exploited": total.filter(v.is_exploited),
        "overdue": total.filter(is_overdue(vulnerabilities)),
        "unassigned": total.filter(v.assignee_id.is_(None)),
    }
    matches = select_findings(workspace_id, filters, *(each.label(name) for name, each in columns.items()))
    groups = matches.group_by(v.group_key).subquery()
    worst = select_findings(workspace_id, filters, v.id).where(
        v.group_key == groups.c.key, v.risk == groups.c.risk
    )
    statement = select(groups, worst.order_by(get_deadline(vulnerabilities), v.id).limit(1).label("worst_id"))
    # The last five digits of a risk are its EPSS score, which ranks below being overdue.
    urgency = groups.c.risk // 100_000 * 2 + cast(groups.c.overdue > 0, Integer)
    orders = {"risk": (urgency, *groups.c["risk", "key"]), "findings": tuple(groups.c["findings", "key"])}
    found = await fetch_page(conn, statement, orders, page, _GroupTotals)
    details = select_findings(workspace_id, InventoryFilter()).where(
        query.any_of(v.id, (each.worst_id for each in found.items))
    )
    rows = {row.id: row for row in await query.fetch_all(conn, details, Finding)}
    # A finding may have been deleted between the two statements.
    items = [
        FindingGroup(**asdict(each), worst=rows[each.worst_id])
        for each in found.items
        if each.worst_id in rows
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
