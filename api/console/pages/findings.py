"""Console pages for the triage queue, and for a finding's evidence and timeline."""

from typing import Final, Literal
from uuid import UUID

from api.console.components import (
    Column,
    ExternalLink,
    Facts,
    Filters,
    Lines,
    Link,
    Mono,
    Notice,
    Pager,
    Row,
    Severity,
    SeverityCounts,
    SidePanel,
    Status,
    Table,
    Text,
    Timeline,
    View,
    id_link,
    run_tabs,
)
from api.console.formatting import elapsed, humanize, plural, sentence, with_query
from api.console.pages.rescans import retest_outcome
from api.console.pages.tickets import ticket_actions, ticket_notices
from api.console.project_facts import describe_projects
from api.console.routing import Context, page
from api.dependencies import PageQuery
from api.inventory import routes as rest
from api.inventory.schemas import FindingFilters, FindingQuery
from runlane.core.names import MANUAL_TOOL
from runlane.db.pagination import MAX_LIMIT, PageRequest
from runlane.inventory.finding_groups import FindingCounts, FindingGroup, count_findings
from runlane.inventory.lifecycle import OPEN_STATUSES, FindingStatus
from runlane.inventory.projects.service import list_projects
from runlane.inventory.queries import UNASSIGNED, Finding
from runlane.knowledge.coverage import NO_CVE_DATA, has_cve_data
from runlane.registry.runs.rescans import MANUAL_FINDING_NOTE
from runlane.workspaces.api_keys import Permission

MAX_COUNTED: Final = 1_000
_EMPTY: Final = "No open findings. New ones appear here during a run."


class QueueQuery(FindingQuery):
    view: Literal["groups", "list"] | None = None


def _title(finding: Finding) -> str:
    return f"{finding.name} ({finding.discriminator})" if finding.discriminator else finding.name


def _flags(finding: Finding) -> list[Status]:
    flags = {"exploited": finding.is_exploited, "overdue": finding.is_overdue}
    flags |= {name: name in (finding.verdict, *finding.tags) for name in ("possible", "disputed")}
    return [Status(name) for name, is_set in flags.items() if is_set]


def _describe(finding: Finding) -> Lines:
    """Return the title and location. Most findings are open, so only another status is shown."""
    status = [] if finding.status == "open" else [Status(finding.status)]
    link = Link(_title(finding), f"/findings/{finding.id}")
    return Lines(link, [*status, *_flags(finding), finding.location])


def _owner(finding: Finding) -> Lines | None:
    due = finding.due_on and f"Due on {finding.due_on}"
    if finding.project_due_on not in (None, finding.due_on):
        due = f"{due or 'No due date'}, moved from {finding.project_due_on}"
    return Lines(finding.assignee or "Unassigned", due) if finding.assignee or due else None


FINDING_COLUMNS: Final = (
    Column("Severity", lambda finding: Severity(finding.severity), "xs", sort="severity"),
    Column("Finding", _describe),
    Column("Assignee", _owner, "m"),
    Column("Age", lambda finding: elapsed(finding.opened_at, None), "xs", sort="-created_at"),
)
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
    filters = query.resolve(access.principal)
    counts = await count_findings(access.conn, access.workspace_id, filters, MAX_COUNTED)
    if query.view != "groups":
        found = await rest.list_findings(access, query)
        bulk = ["/findings/triage", "/findings/assign", "/findings/comment"]
        exported = [Column(humanize(name), name) for name in _EXPORTED.split()]
        columns = exported if context.is_export else FINDING_COLUMNS
        table = Table(found.items, columns, empty=_EMPTY, bulk=bulk, bulk_all=[_triage_all(given)])
        cursor, switch = found.next, Link("Group and count", with_query("/findings", **given, view="groups"))
    else:
        groups = await rest.list_finding_groups(access, query)
        table = _group_table(groups.items, given)
        cursor, switch = groups.next, Link("List each finding", with_query("/findings", **given))
    return View(
        "Findings",
        [
            await warn_without_cve_data(context),
            await _filters(context, counts),
            table,
            Pager(cursor),
            None if query.view == "groups" else _PANEL,
        ],
        badges=[*_totals(counts, given), switch],
        actions=["/findings/new", "/runs/import", with_query("/report", **given | {"status": query.status})],
        tabs=run_tabs(query.run),
    )


async def warn_without_cve_data(context: Context) -> Notice | None:
    is_loaded = await has_cve_data(context.access.conn)
    return None if is_loaded else Notice(Link(NO_CVE_DATA, "/advisories"), "warn")


def _totals(counts: FindingCounts, given: dict[str, object]) -> list[object]:
    if counts.is_partial:
        return [f"At least {plural(counts.total, 'finding')}" if counts.total else None]
    return [
        plural(counts.total, "finding"),
        counts.total
        and "severity" not in given
        and SeverityCounts(counts.severity, with_query("/findings", **given)),
        *(
            Link(f"{count:,} {name}", with_query("/findings", **given | {name: "true"}))
            for name, count in (("exploited", counts.exploited), ("overdue", counts.overdue))
            if count
        ),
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
        [
            "search",
            "target",
            "host",
            "tag",
            "severity",
            "status",
            "assignee",
            "since",
            "kind",
            *(["project"] if projects else []),
        ],
        {"since": "New since"},
        choices={
            "assignee": {
                "me": "Me",
                **{name: name for name in sorted(counts.assignee)},
                UNASSIGNED: "Nobody",
            },
            "since": {"24h": "24 hours ago", "7d": "7 days ago", "30d": "30 days ago"},
            "project": {str(each.id): each.name for each in projects},
        },
        counts={
            "severity": counts.severity,
            "status": counts.status,
            "kind": counts.kind,
            "assignee": counts.assignee | {"me": counts.assignee.get(access.principal.name, 0)},
        },
        is_partial=counts.is_partial,
    )


def _triage_all(filters: dict[str, object]) -> str:
    return with_query("/findings/triage-all", matching=with_query("", **filters) or None)


def _group_table(groups: list[FindingGroup], given: dict[str, object]) -> Table:
    def describe(group: FindingGroup) -> Lines:
        if group.findings == 1:
            return Lines(Link(group.title, f"/findings/{group.worst.id}"), group.worst.location)
        path = with_query("/findings", **given | {"group": group.key})
        return Lines(Link(group.title, path), f"{group.worst.location} and {group.findings - 1:,} more")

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
        Column("Check or upgrade", describe),
        Column("Findings", "findings", "xs"),
        *([Column("Notes", notes, "m")] if any(map(notes, groups)) else []),
    ]
    return Table(groups, columns, empty=_EMPTY, key="key", bulk_all=[_triage_all(given)])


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
    facts = {
        "Host": Link(finding.host, f"/inventory/hosts/{finding.host_id}"),
        **await describe_projects(context, finding.id),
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
    advice = [
        Text("Remediation", finding.remediation, is_prose=True),
        Text("Description", finding.description, is_prose=True),
    ]
    matches = list({(each.matched_at, each.evidence): each for each in finding.matches}.values())
    match_columns = [Column("Location", lambda match: Mono(match.matched_at)), Column("Evidence", "evidence")]
    entries = [(each.created_at, each.actor, each.summary, each.comment) for each in timeline.items]
    blocks = [
        Notice(Mono(finding.matched_at or finding.location)),
        _explain_status(finding),
        Notice(MANUAL_FINDING_NOTE) if is_manual and finding.status in OPEN_STATUSES else None,
        *ticket_notices(finding.tickets),
        *await retest_outcome(context, finding_id),
        Text("Evidence", finding.evidence),
        Text("How to reproduce", finding.reproduction),
        Row(advice) if finding.description or finding.remediation else None,
        Table(matches, match_columns, title="Matches", wrap=True) if len(matches) > 1 else None,
        Timeline(entries if timeline.next else [*entries, (finding.first_seen, None, "First seen.", None)]),
        Pager(timeline.next),
        Facts(facts),
    ]
    plans = {
        "accepted until": finding.accepted_until,
        "assigned to": finding.assignee,
        "due on": finding.due_on,
        "project's date": finding.project_due_on if finding.project_due_on != finding.due_on else None,
    }
    plan = ", ".join(f"{label} {value}" for label, value in plans.items() if value)
    return View(
        _title(finding),
        blocks,
        badges=[Severity(finding.severity), Status(finding.status), *_flags(finding), sentence(plan)],
        actions=[
            None if is_manual else f"/findings/{finding_id}/retest",
            *await ticket_actions(context, finding_id),
            *(f"/findings/{name}?ids={finding_id}" for name in ("comment", "assign", "triage")),
        ],
    )
