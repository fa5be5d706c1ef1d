"""The `runlane finding` and `runlane report` commands, which take the same filters."""

import sys
from pathlib import Path
from typing import Annotated, Final

import typer

from runlane.cli.choices import choices
from runlane.cli.client import Json, Query, get_field, open_client
from runlane.cli.commands.inventory import FINDING_COLUMNS, Level, print_details, print_section, with_filters
from runlane.cli.commands.rescans import retest_finding
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import (
    JsonFlag,
    Limit,
    Reason,
    Sort,
    without_none,
)
from runlane.cli.output import (
    Listing,
    escape_controls,
    note,
    print_json,
    print_list,
    print_result,
)
from runlane.cli.reports import download_report, infer_format, require_writable, write_report
from runlane.reports.formats import ReportFormat

app = typer.Typer(no_args_is_help=True, help="List and triage the vulnerabilities that scans have found.")

Ids = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="IDs or ID suffixes.")]
All = Annotated[bool, typer.Option("--all", help="Change all findings that match the filters.")]
RequiredReason = Annotated[str, typer.Option("--reason", help="Reason for the timeline and the audit log.")]

_with_filters = with_filters(
    severity=Annotated[list[str] | None, typer.Option(help="Filter by severities, such as high,critical.")],
    min_severity=Annotated[
        Level | None, typer.Option(metavar="LEVEL", help="Show only findings of this severity or higher.")
    ],
    status=Annotated[
        list[str] | None,
        typer.Option(help="Filter by status, or pass `any`. Lists default to open findings."),
    ],
    assignee=Annotated[
        str | None,
        typer.Option(help="Filter by the assignee's email address, or `none` for unassigned findings."),
    ],
    since=Annotated[str | None, typer.Option(help="First seen since a date, or an age such as 7d.")],
    overdue=Annotated[bool | None, typer.Option("--overdue", help="Only findings past their due date.")],
    undated=Annotated[bool | None, typer.Option("--undated", help="Only findings without a due date.")],
    postponed=Annotated[
        bool | None, typer.Option("--postponed", help="Only findings that someone has postponed.")
    ],
    exploited=Annotated[
        bool | None, typer.Option("--exploited", help="Only vulnerabilities that are known to be exploited.")
    ],
    kind=Annotated[
        str | None,
        typer.Option(
            help="Either `finding` (reported by a scanner) or `exposure` (inferred from a software version)."
        ),
    ],
    verdict=Annotated[list[str] | None, typer.Option(help="Filter by verdicts, such as possible.")],
    check=Annotated[str | None, typer.Option(help="Filter by check ID.")],
    cve=Annotated[str | None, typer.Option(help="Filter by CVE ID.")],
    group=Annotated[str | None, typer.Option(help="Filter by a key from `runlane api GET findings/groups`.")],
)
_FINDING_SECTIONS: Final = ("evidence", "reproduction", "description", "remediation")
_NOT_FINDING_DETAILS: Final = (
    *_FINDING_SECTIONS, "reference_urls", "advisories", "matches", "target_id", "run_id", "host_id",
    "service_id", "host", "port", "url", "triage", "citations", "group_key", "tickets",
)  # fmt: skip


@app.command("list")
@_with_filters
def list_findings(filters: Query, limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List open findings and exposures, the riskiest first."""
    print_list(Listing("/v1/findings", FINDING_COLUMNS, limit, sort, as_json), filters)


@app.command("show")
def show_finding(
    finding: Annotated[str, typer.Argument(help="Finding ID, ID suffix or @last.")], as_json: JsonFlag = False
) -> None:
    """Show a finding with its evidence, remediation and timeline."""
    with open_client() as client:
        path = f"/v1/findings/{client.resolve('/v1/findings', finding)}"
        found, timeline = client.get(path), list(client.items(f"{path}/timeline", {"sort": "created_at"}))
    if as_json:
        print_json(found | {"timeline": timeline})
        return
    print_details(found, [name for name in found if name not in _NOT_FINDING_DETAILS])
    print_section("Tickets", [_describe_ticket(each) for each in get_field(found, "tickets", list[Json])])
    for name in _FINDING_SECTIONS:
        print_section(name.capitalize(), found[name])
    print_section("References", found["reference_urls"])
    for each in get_field(found, "advisories", list[Json]):
        print_section(
            f"Advisories on {each['subject']}",
            {key: each[key] for key in ("title", "severity", "exploitation")},
        )
    for each in timeline:
        heading = f"{str(each['created_at'])[:16].replace('T', ' ')} UTC, {each['actor'] or 'Runlane'}"
        print_section(escape_controls(heading), f"{each['summary']}\n{each['comment'] or ''}")


@app.command("triage")
@_with_filters
def set_status(
    filters: Query,
    value: Annotated[
        str,
        typer.Argument(
            metavar="STATUS", help=f"{choices('runlane.inventory.findings.triage:ManualStatus')}."
        ),
    ],
    reason: RequiredReason,
    ids: Ids = None,
    until: Annotated[str | None, typer.Option(metavar="DATE", help="Accept the risk until this day.")] = None,
    is_all: All = False,
    as_json: JsonFlag = False,
) -> None:
    """Set the triage status of findings.

    Setting `resolved` starts a retest. The finding is closed once the retest confirms the fix.
    """
    _update(
        {"status": value, "reason": reason, **without_none(accepted_until=until)},
        ids,
        filters,
        is_all,
        as_json,
    )


@app.command("assign")
@_with_filters
def assign(
    filters: Query,
    member: Annotated[str, typer.Argument(help="A member's email address, or none.")],
    ids: Ids = None,
    due: Annotated[str | None, typer.Option(metavar="DATE", help="Also set the due date.")] = None,
    reason: Reason = None,
    is_all: All = False,
    as_json: JsonFlag = False,
) -> None:
    """Assign findings to a member. Changing an existing due date requires --reason."""
    assignee = None if member == "none" else member
    _update({"assignee": assignee, **without_none(due_on=due, reason=reason)}, ids, filters, is_all, as_json)


@app.command("comment")
@_with_filters
def comment(
    filters: Query,
    text: Annotated[str, typer.Argument(help="The comment.")],
    ids: Ids = None,
    is_all: All = False,
    as_json: JsonFlag = False,
) -> None:
    """Add a comment to the timeline of findings."""
    _update({"comment": text}, ids, filters, is_all, as_json)


app.command("retest")(retest_finding)


@app.command("ticket")
def request_ticket(
    finding: Annotated[str, typer.Argument(help="Finding ID, ID suffix or @last.")],
    link: Annotated[str | None, typer.Option(help="Link the ticket with this URL, number or key.")] = None,
    integration: Annotated[
        str | None, typer.Option(help="The issue tracker to use, if you have configured several.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Create a ticket for a finding, or link an existing one. Closing the ticket starts a retest."""
    with open_client() as client:
        finding_id = client.resolve("/v1/findings", finding)
        body: Json = {"link": link, "integration": integration}
        ticket = client.post(f"/v1/findings/{finding_id}/tickets", body)
    message = f"Queued for {ticket['integration']}. See the ticket with `runlane finding show {finding_id}`."
    print_result(ticket, message, as_json=as_json)


def _describe_ticket(ticket: Json) -> str:
    details = [str(ticket[name]) for name in ("state", "url", "error") if ticket[name]]
    return f"{ticket['integration']}: {', '.join(details)}"


def _update(changes: Json, ids: list[str] | None, filters: Query, is_all: bool, as_json: bool) -> None:
    if bool(ids) == is_all or (ids and filters):
        raise CommandError("Give either finding IDs, or --all with any filters.", ExitCode.USAGE)
    with open_client() as client:
        found = [client.resolve("/v1/findings", each) for text in ids or () for each in text.split(",")]
        selection: Json = {"findings": found} if ids else {"filter": filters}
        result = client.post("/v1/findings/triage", changes | selection)
    print_result(result, f"Findings updated: {result['changed']}.", as_json=as_json)


@_with_filters
def report(
    filters: Query,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output", "-o", metavar="FILE", help="The file to write. Defaults to standard output."
        ),
    ] = None,
    report_format: Annotated[
        ReportFormat | None,
        typer.Option(
            "--format",
            case_sensitive=False,
            help="The report's format. Defaults to the file's extension, or json.",
        ),
    ] = None,
    days: Annotated[
        int, typer.Option(min=1, max=400, help="Report on progress over this many days, ending today (UTC).")
    ] = 30,
) -> None:
    """Export a report of scan findings for the whole workspace, or narrow it with filters."""
    if output is not None:
        require_writable(output)
        report_format = report_format or infer_format(output)
    with open_client() as client:
        body = download_report(client, {**filters, "days": days}, report_format or ReportFormat.JSON)
    if output is not None:
        write_report(output, body)
        note(f"Wrote {output}.")
    elif sys.stdout.isatty():
        print(*map(escape_controls, body.decode().splitlines()), sep="\n")
    else:
        sys.stdout.buffer.write(body)
