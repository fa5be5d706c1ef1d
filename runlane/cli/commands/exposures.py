"""The `runlane exposure` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import open_client
from runlane.cli.options import JsonFlag, Limit, Sort, without_none
from runlane.cli.output import Column, Listing, print_list
from runlane.cli.reports import EXPOSURE_COLUMNS

app = typer.Typer(no_args_is_help=True, help="List services that run versions with known vulnerabilities.")

PATH: Final = "/v1/exposures"


@app.command("list")
def list_exposures(
    target: Annotated[str | None, typer.Option("--target", "-t", help="Target value or ID.")] = None,
    host: Annotated[str | None, typer.Option(help="Host name or address.")] = None,
    subject: Annotated[str | None, typer.Option("--cve", "--subject", help="Advisory ID.")] = None,
    product: Annotated[str | None, typer.Option(help="Product, such as nginx.")] = None,
    severity: Annotated[
        list[str] | None, typer.Option(help="low, medium, high or critical. Repeatable.")
    ] = None,
    verdict: Annotated[
        str | None, typer.Option(help="Filter by status: affected, or disputed if sources disagree.")
    ] = None,
    exploited: Annotated[
        bool, typer.Option("--exploited", help="List only vulnerabilities that are actively exploited.")
    ] = False,
    include_closed: Annotated[bool, typer.Option("--all", help="Include closed exposures.")] = False,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List services whose software version has a known vulnerability.

    Exploited and severe vulnerabilities come first. Vulnerabilities are known from the security advisories
    that you add with `runlane knowledge add`.
    """
    if target:
        with open_client() as client:
            target = client.resolve_target(target)
    filters = without_none(
        target=target,
        host=host,
        subject=subject,
        product=product,
        verdict=verdict,
        exploitation="active" if exploited else None,
        include_closed="true" if include_closed else None,
    )
    columns = (*EXPOSURE_COLUMNS, Column("CLOSED", "closed_at")) if include_closed else EXPOSURE_COLUMNS
    print_list(Listing(PATH, columns, limit, sort, as_json), {**filters, "severity": severity or []})
