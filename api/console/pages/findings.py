"""Console pages for the triage queue, and for a finding's evidence and timeline."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Final, Literal
from uuid import UUID

from api.console.components import (
    SEVERITIES,
    Column,
    ExternalLink,
    Facts,
    Filters,
    Lines,
    Link,
    Mono,
    Notice,
    Pager,
    Severity,
    SeverityCounts,
    SidePanel,
    Split,
    Status,
    Table,
    Text,
    Timeline,
    Toned,
    View,
    id_link,
    run_tabs,
)
from api.console.formatting import elapsed, humanize, plural, with_query
from api.console.pages.ownership import describe_projects
from api.console.pages.rescans import retest_outcome
from api.console.pages.tickets import describe_ticket
from api.console.routing import Context, page
from api.dependencies import PageQuery
from api.inventory import routes as rest
from api.inventory.schemas import FindingFilters, FindingQuery
from runlane.alerts.integrations.tickets import list_offered_trackers, list_tickets
from runlane.core.names import MANUAL_TOOL
from runlane.db.pagination import MAX_LIMIT, PageRequest
from runlane.db.tables import vulnerabilities
from runlane.inventory.findings.lifecycle import OPEN_STATUSES, FindingStatus
from runlane.inventory.lists.finding_groups import FindingCounts, FindingGroup, count_findings
from runlane.inventory.lists.queries import UNASSIGNED, Finding, InventoryFilter, resolve_filter
from runlane.inventory.projects.service import list_projects, list_projects_of
from runlane.knowledge.exposures.coverage import NO_CVE_DATA, has_cve_data
from runlane.registry.scans.rescans import MANUAL_FINDING_NOTE
from runlane.workspaces.api_keys import Permission

_DUE_SOON_DAYS: Final = 3
_FILTERS: Final = ("search", "severity", "status", "project", "assignee", "since", "tag", "kind")
_EMPTY: Final = "No open findings. New ones appear here during a run."


class QueueQuery(FindingQuery):
    view: Literal["groups", "list"] | None = None


def _title(finding: Finding) -> str:
    return f"{finding.name} ({finding.discriminator})" if finding.discriminator else finding.name


def _flags(finding: Finding) -> list[Status]:
    doubts = [Status(name) for name in ("possible", "disputed") if name == finding.verdict]
    return [Status("exploited"), *doubts] if finding.is_exploited else doubts


def _describe(finding: Finding) -> Lines:
    """Return the title and location. Most findings are open, so only another status is shown."""
    word = "reopened" if finding.status == "open" and finding.reopened_at else finding.status
    status = [] if word == "open" else [Status(word)]
    link = Link(_title(finding), f"/findings/{finding.id}")
    return Lines(link, [*status, *_flags(finding), finding.location])


def describe_due(finding: Finding) -> Lines | None:
    """Return the time left to fix an open finding. Like `is_overdue`, it counts to its earlier date."""
    deadline = min(filter(None, (finding.project_due_on, finding.due_on)), default=None)
    if deadline is None or finding.status not in OPEN_STATUSES:
        return None
    days = (deadline - datetime.now(UTC).date()).days
    text = f"{plural(abs(days), 'day')} {'late' if days < 0 else 'left'}" if days else "Due today"
    moved = f"Moved to {finding.due_on or 'no date'}" if finding.due_on != deadline else None
    return Lines(text if days > _DUE_SOON_DAYS else Toned(text, "bad" if days < 0 else "warn"), moved)


def describe_assignee(finding: Finding) -> Toned | str | None:
    is_urgent = finding.status in OPEN_STATUSES and finding.severity in SEVERITIES[:2]
    return finding.assignee or (Toned("Unassigned", "warn") if is_urgent else None)


FINDING_COLUMNS: Final = (
    Column("Severity", lambda finding: Severity(finding.severity), "xs", sort="severity"),
    Column("Finding", _describe),
    Column("Age", lambda finding: elapsed(finding.opened_at, None), "xxs", sort="-created_at"),
    Column("Time left", describe_due, "s", sort="due", is_ascending_first=True),
)


async def _load_columns(context: Context, findings: Sequence[Finding]) -> list[Column]:
    """Add the projects, assignees and tickets to `FINDING_COLUMNS`. Omit a column that would be empty."""
    args = context.access.conn, context.access.workspace_id
    projects = await list_projects_of(*args, vulnerabilities, [each.id for each in findings])
    names = {key: sorted(each.name for each in found) for key, found in projects.items()}
    tickets = {e.finding_id: describe_ticket(e, is_brief=True) for e in await list_tickets(*args, findings)}
    by_ticket = None if context.access.principal.is_limited else "ticket"
    columns = [
        *FINDING_COLUMNS[:2],
        Column("Project", lambda row: names[row.id], "s", sort="project", is_ascending_first=True),
        Column("Assignee", describe_assignee, "s"),
        Column("Ticket", lambda row: tickets.get(row.id), "xs", by_ticket),
        *FINDING_COLUMNS[2:],
    ]
    sort = context.value("sort").removeprefix("-")
    return [each for each in columns if each.sort == sort or any(map(each.cell, findings))]


_EXPORTED: Final = (
    "severity name location status assignee due_on is_exploited first_seen last_seen check_id discriminator "
    "protocol verdict"
)
"""The columns of the list's CSV file, which include those by which an import recognizes a finding."""
_PANEL: Final = SidePanel(
    "Finding",
    "/findings/",
    {
        key: Link(label, f"/findings/triage?status={status}")
        for key, label, status in (
            ("v", "Confirm", "confirmed"),
            ("f", "False positive", "false_positive"),
            ("e", "Accept risk", "accepted"),
            ("d", "Resolve", "resolved"),
        )
    },
    {"triage": "t", "assign": "a", "comment": "c", "retest": "r", "ticket": "i"},
)


@page("/findings", Permission.INVENTORY_READ, "Findings")
async def list_findings(context: Context) -> View:
    given: dict[str, object] = {
        name: values for name, values in context.values.items() if name in FindingFilters.model_fields
    }
    context.values = {"status": OPEN_STATUSES, **context.values}
    access, query = context.access, context.query(QueueQuery)
    if query.view != "groups":
        found = await rest.list_findings(access, query)
        bulk = ["/findings/triage", "/findings/assign", "/findings/comment"]
        exported = [Column(humanize(name), name) for name in _EXPORTED.split()]
        columns = exported if context.is_export else await _load_columns(context, found.items)
        table = Table(found.items, columns, empty=_EMPTY, bulk=bulk)
        cursor = found.next
    else:
        groups = await rest.list_finding_groups(access, query)
        table, cursor = _group_table(groups.items, given), groups.next
    if context.is_export:  # The table keeps its position, and nothing is counted again for each page.
        return View("Findings", [None, None, table, Pager(cursor)])
    filters = await resolve_filter(access.conn, access.workspace_id, query.resolve(access.principal))
    counts = await count_findings(access.conn, access.workspace_id, filters)
    triage_all = with_query("/findings/triage-all", matching=with_query("", **given) or None)
    report = with_query("/report", **given | {"status": query.status})
    return View(
        "Findings",
        [
            await warn_without_cve_data(context),
            await _filters(context, counts),
            table,
            Pager(cursor),
            None if query.view == "groups" else _PANEL,
        ],
        badges=_totals(counts, given),
        actions=["/findings/new", "/runs/import", triage_all if table.rows else None, report],
        tabs=run_tabs(query.run) or await _list_views(context, given, filters, counts),
    )


async def _list_views(
    context: Context, given: dict[str, object], filters: InventoryFilter, counts: FindingCounts
) -> list[Link]:
    """Return the tabs, which keep the other filters. They have counts unless a view has narrowed those."""
    access = context.access
    kept = {name: value for name, value in given.items() if name not in ("assignee", "overdue", "since")}
    is_counted = kept == given
    recent = replace(filters, since=datetime.now(UTC) - timedelta(days=7))
    new = await count_findings(access.conn, access.workspace_id, recent) if is_counted else counts

    def tab(name: str, count: int | None = None, **view: str) -> Link:
        return Link(Lines(name, is_counted and count), with_query("/findings", **kept, **view))

    return [
        tab("All"),
        tab("Mine", counts.assignee.get(access.principal.name), assignee="me"),
        tab("Overdue", counts.overdue, overdue="true"),
        tab("New", new.total, since="7d"),
        Link("By check", with_query("/findings", **given, view="groups")),
    ]


async def warn_without_cve_data(context: Context) -> Notice | None:
    is_loaded = await has_cve_data(context.access.conn)
    return None if is_loaded else Notice(Link(NO_CVE_DATA, "/advisories"), "warn")


def _totals(counts: FindingCounts, given: dict[str, object]) -> list[object]:
    return [
        plural(counts.total, "finding"),
        counts.total
        and "severity" not in given
        and SeverityCounts(counts.severity, with_query("/findings", **given)),
        counts.exploited
        and Link(f"{counts.exploited:,} exploited", with_query("/findings", **given | {"exploited": "true"})),
        counts.possible
        and Link(
            f"and {counts.possible:,} possible", with_query("/findings", **given | {"verdict": "possible"})
        ),
    ]


async def _filters(context: Context, counts: FindingCounts) -> Filters:
    access = context.access
    projects = (await list_projects(access.conn, access.workspace_id, PageRequest(MAX_LIMIT))).items
    return Filters(
        QueueQuery,
        [name for name in _FILTERS if name != "project" or projects],
        {"since": "New since"},
        choices={
            "severity": {name: humanize(name) for name in SEVERITIES},
            "assignee": {"me": "Me"}
            | {name: name for name in sorted(counts.assignee)}
            | {UNASSIGNED: "Nobody"},
            "since": {"24h": "24 hours ago", "7d": "7 days ago", "30d": "30 days ago"},
            "project": {str(each.id): each.name for each in projects},
        },
        counts={
            "severity": counts.severity,
            "status": counts.status,
            "kind": counts.kind,
            "assignee": counts.assignee | {"me": counts.assignee.get(access.principal.name, 0)},
        },
    )


def describe_group(group: FindingGroup, /, **given: object) -> Lines:
    if group.findings == 1:
        return Lines(Link(group.title, f"/findings/{group.worst.id}"), group.worst.location)
    path = with_query("/findings", **given | {"group": group.key})
    return Lines(Link(group.title, path), f"{group.worst.location} and {group.findings - 1:,} more")


def _group_table(groups: list[FindingGroup], given: dict[str, object]) -> Table:
    def notes(group: FindingGroup) -> list[object]:
        worst = group.worst
        counts = {
            "exploited": group.exploited,
            "overdue": group.overdue,
            "assigned": group.findings - group.unassigned,
        }
        return [
            *([Status(worst.status)] if worst.status not in OPEN_STATUSES else []),
            *([Status("possible")] if worst.verdict == "possible" else []),
            *(f"{count:,} {name}" for name, count in counts.items() if count),
        ]

    columns = [
        Column("Severity", lambda group: Severity(group.severity), "xs"),
        Column("Check or upgrade", lambda group: describe_group(group, **given)),
        Column("Findings", "findings", "xs"),
        *([Column("Notes", notes, "m")] if any(map(notes, groups)) else []),
    ]
    return Table(groups, columns, empty=_EMPTY, key="key")


def _explain_status(finding: Finding) -> Notice | None:
    if finding.status is FindingStatus.RESOLVED:
        return Notice(f"The fix is verified. {finding.status_reason or ''}", "good")
    return Notice(f"No fix is verified. {finding.status_reason}", "warn") if finding.status_reason else None


def _link_hosts(hosts: list[str], total: int, omitted: str = "") -> list[Link | str]:
    others = [Link(host, with_query("/findings", host=host)) for host in hosts if host != omitted]
    unlisted = total - len(hosts)
    return [*others, *([f"and {unlisted:,} more"] if unlisted else [])]


@page("/findings/{finding_id:uuid}", Permission.INVENTORY_READ)
async def show_finding(context: Context, finding_id: UUID) -> View:
    finding = await rest.get_finding(context.access, finding_id)
    timeline = await rest.list_finding_activity(context.access, finding_id, context.query(PageQuery))
    is_manual = finding.tool_id == MANUAL_TOOL
    args, assign = (context.access.conn, context.access.workspace_id), f"/findings/assign?ids={finding_id}"
    add_ticket = f"/findings/{finding_id}/ticket" if await list_offered_trackers(*args, finding_id) else None
    due = describe_due(finding)
    state = {
        "Status": Status(finding.status),
        "Accepted until": finding.accepted_until,
        "Assignee": Link(finding.assignee or "Nobody", assign),
        "Time left": due and due.main,
        "Due on": finding.due_on,
        "Project's date": finding.project_due_on if finding.project_due_on != finding.due_on else None,
        "Ticket": list(map(describe_ticket, finding.tickets)) or (add_ticket and Link("None", add_ticket)),
        **describe_projects((await list_projects_of(*args, vulnerabilities, [finding_id]))[finding_id]),
    }
    facts = {
        "Host": Link(finding.host, f"/inventory/hosts/{finding.host_id}"),
        "Also on": _link_hosts(finding.hosts, finding.host_count, finding.host),
        "Affected addresses": _link_hosts(finding.addresses, finding.address_count),
        "Service": finding.service_id
        and Link(f"{finding.port}/{finding.protocol}", f"/inventory/services/{finding.service_id}"),
        "Affected ports": finding.ports if finding.ports[1:] else None,
        "Check": Link(finding.check_id, with_query("/findings", check=finding.check_id)),
        "Tool": finding.tool_id,
        "CVE": [Link(cve, with_query("/findings", cve=cve)) for cve in finding.cve],
        "Advisories": [
            Link(each.title or each.subject, with_query("/advisories/article", subject=each.subject))
            for each in finding.advisories
        ],
        "Software": finding.product and f"{finding.product} {finding.version}",
        "Fixed in": finding.fixed_in,
        "Upgrade": finding.upgrade
        and Link(finding.upgrade, with_query("/findings", group=finding.group_key)),
        "Reported severity": finding.severity_override and Severity(finding.reported_severity),
        "CWE": finding.cwe,
        "CVSS": [value for value in (finding.cvss_score, finding.cvss_vector) if value is not None],
        "EPSS": finding.epss_score,
        "Tags": finding.tags,
        "First seen": finding.first_seen,
        "Last seen": finding.last_seen,
        "Unconfirmed since": finding.stale_at,
        "Last rechecked": finding.rechecked_at,
        "Fix reported": finding.fix_reported_at,
        "Returned": finding.reopened_at,
        "Ended": finding.ended_at,
        "Found by run": id_link("/runs", finding.run_id),
        "References": [ExternalLink(url) for url in finding.reference_urls],
    }
    matches = list({(each.matched_at, each.evidence): each for each in finding.matches}.values())
    transcript = (finding.matches and finding.matches[0].transcript) or ""
    is_binary = transcript not in (finding.evidence or "")
    match_columns = [Column("Location", lambda match: Mono(match.matched_at)), Column("Evidence", "evidence")]
    entries = [(each.created_at, each.actor, each.summary, each.comment) for each in timeline.items]
    main = [
        Text("What it is", finding.description, is_prose=True),
        Text("How to fix it", finding.remediation, is_prose=True),
        Text("See it yourself", finding.reproduction),
        Text("Evidence", finding.evidence, is_prose=is_binary),
        Text("Bytes sent and received", transcript, is_folded=True) if is_binary else None,
        Table(matches, match_columns, title="Matches", wrap=True) if len(matches) > 1 else None,
        Timeline(entries if timeline.next else [*entries, (finding.first_seen, None, "First seen.", None)]),
        Pager(timeline.next),
    ]
    blocks = [
        _explain_status(finding),
        Notice(MANUAL_FINDING_NOTE) if is_manual and finding.status in OPEN_STATUSES else None,
        *await retest_outcome(context, finding_id),
        Split(main, [Facts(state, ""), Facts(facts)]),
    ]
    return View(
        _title(finding),
        blocks,
        badges=[Severity(finding.severity), *_flags(finding), Mono(finding.matched_at or finding.location)],
        actions=[
            add_ticket,
            f"/findings/comment?ids={finding_id}",
            assign,
            None if is_manual else f"/findings/{finding_id}/retest",
            f"/findings/triage?ids={finding_id}",
        ],
    )
