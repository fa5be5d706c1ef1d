"""Console pages for vulnerability findings, their evidence and their triage."""

from typing import Final
from uuid import UUID

from api.console.components import (
    STATUS,
    Column,
    ExternalLink,
    Facts,
    Filters,
    Link,
    Mono,
    Notice,
    Pager,
    Row,
    Severity,
    Status,
    Table,
    Text,
    View,
    id_link,
    run_tabs,
)
from api.console.formatting import absolute_time, plural, with_query
from api.console.forms import IDS, REASON, Done, Field, Form, get_selection, report_bulk
from api.console.routing import Context, action, page
from api.inventory import routes as rest
from api.inventory.schemas import BulkTriageRequest, Finding, FindingQuery, TriageRequest
from runlane.workspaces.api_keys import Scope

_MAX_PREVIEWED: Final = 10


class TriageForm(TriageRequest):
    ids: list[UUID]


def _title(finding: Finding) -> str:
    return f"{finding.name} ({finding.discriminator})" if finding.discriminator else finding.name


FINDING_COLUMNS: Final = (
    Column("Severity", lambda finding: Severity(finding.severity), "xs", sort="severity"),
    Column("Finding", lambda finding: Link(_title(finding), f"/findings/{finding.id}")),
    Column("Location", "location"),
    STATUS,
    Column("First seen", "first_seen", "xs", sort="created_at"),
    Column("Last seen", "last_seen", "xs"),
)


@page("/findings", Scope.INVENTORY_READ, "Findings")
async def list_findings(context: Context) -> View:
    query = context.query(FindingQuery)
    found = await rest.list_findings(
        context.access, query.model_copy(update={"sort": query.sort or "-severity"})
    )
    table = Table(
        found.items,
        FINDING_COLUMNS,
        empty="No open findings. New ones appear here while a scan runs.",
        bulk=["/findings/triage"],
    )
    report = with_query("/report", run=query.run, target=query.target)
    return View(
        "Findings",
        [Filters(FindingQuery, ["search", "severity", "status"]), table, Pager(found.next)],
        actions=[report],
        tabs=run_tabs(query.run),
    )


@page("/findings/{finding_id:uuid}", Scope.INVENTORY_READ)
async def show_finding(context: Context, finding_id: UUID) -> View:
    finding = await rest.get_finding(context.access, finding_id)
    facts = {
        "Location": Mono(finding.matched_at or finding.location),
        "Asset": Link(finding.host, f"/inventory/assets/{finding.asset_id}"),
        "Service": finding.service_id
        and Link(f"{finding.port}/{finding.protocol}", f"/inventory/services/{finding.service_id}"),
        "Check": Link(finding.check_id, with_query("/findings", check=finding.check_id)),
        "Tool": finding.tool_id,
        "CVE": [Link(cve, with_query("/findings", cve=cve)) for cve in finding.cve],
        "Wiki": [
            Link(each.title or each.subject, with_query("/advisories/article", subject=each.subject))
            for each in finding.advisories
        ],
        "CWE": finding.cwe,
        "CVSS": [value for value in (finding.cvss_score, finding.cvss_vector) if value is not None],
        "EPSS": finding.epss_score,
        "Tags": finding.tags,
        "First seen": finding.first_seen,
        "Last seen": finding.last_seen,
        "Unconfirmed since": finding.stale_at,
        "Resolved": finding.resolved_at,
        "Found by run": id_link("/runs", finding.run_id),
        "References": [ExternalLink(url) for url in finding.reference_urls],
    }
    triage = finding.triage
    advice = [
        Text("Description", finding.description, is_prose=True),
        Text("Remediation", finding.remediation, is_prose=True),
    ]
    match_columns = [Column("Location", lambda match: Mono(match.matched_at)), Column("Evidence", "evidence")]
    blocks = [
        Notice(triage and f"Triaged by {triage.by} on {absolute_time(triage.at)}: {triage.reason}"),
        Facts(facts),
        Row(advice) if finding.description or finding.remediation else None,
        Text("Evidence", finding.evidence),
        Text("How to reproduce", finding.reproduction),
        Table(finding.matches, match_columns, title="Matches", wrap=True) if finding.matches[1:] else None,
    ]
    return View(
        _title(finding),
        blocks,
        badges=[Severity(finding.severity), Status(finding.status)],
        actions=[f"/findings/triage?ids={finding_id}"],
    )


@action("/findings/triage", Scope.INVENTORY_WRITE, "Triage", "primary")
async def triage_findings(context: Context) -> Form:
    ids = get_selection(context.values)
    findings = [await rest.get_finding(context.access, finding_id) for finding_id in ids[:_MAX_PREVIEWED]]

    async def submit(body: TriageForm) -> Done:
        result = await rest.triage_findings(
            context.access, BulkTriageRequest(findings=ids, status=body.status, reason=body.reason)
        )
        return report_bulk("Updated", result.changed, len(ids), "finding", "changed")

    columns = [
        Column("Severity", lambda finding: Severity(finding.severity), "xs"),
        Column("Finding", _title),
        Column("Location", "location"),
    ]
    preview = Table(findings, columns, title=f"First {len(findings)}" if len(ids) > len(findings) else "")
    text = f"Set the status of {plural(len(ids), 'finding')}. Resolved ones reopen if they are seen again."
    return Form(
        text,
        submit,
        model=TriageForm,
        fields=[IDS, Field("status"), REASON],
        preview=preview if context.can(Scope.INVENTORY_READ) else None,
    )
