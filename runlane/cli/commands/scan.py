"""The `runlane scan` command."""

from pathlib import Path
from typing import Annotated

import typer

from runlane.cli.client import Json, state_dir
from runlane.cli.commands.local import StateDir
from runlane.cli.options import (
    DEFAULT_DEFINITION,
    SEVERITIES,
    Allow,
    Changed,
    Definition,
    JsonFlag,
    MaxAge,
    Options,
    by_change,
    with_scope,
)
from runlane.core.rate import MAX_RATE


@with_scope
def scan(
    scope: Json,
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[TARGET]...",
            help="Domains, addresses, CIDRs, URLs, HOST:PORT, a file that lists them, or - for stdin.",
        ),
    ] = None,
    allow: Allow = None,
    ports: Annotated[
        list[str] | None,
        typer.Option("--ports", metavar="LIST", help="Ports, as in 22,8000-8100. Defaults to about 1,000."),
    ] = None,
    exact: Annotated[bool, typer.Option("--exact", help="Do not scan the targets' subdomains.")] = False,
    changed: Changed = None,
    max_age: MaxAge = None,
    exclude: Annotated[
        list[str] | None,
        typer.Option(
            "--exclude", help="Skip a host, *.DOMAIN, CIDR or :PORT, or every entry in a file. Repeatable."
        ),
    ] = None,
    rate: Annotated[
        int | None,
        typer.Option(
            "--rate", min=1, max=MAX_RATE, help="Maximum packets or requests per second, across all targets."
        ),
    ] = None,
    authorities: Annotated[
        list[Path] | None,
        typer.Option("--trust-ca", help="A PEM file with your own certificate authorities. Repeatable."),
    ] = None,
    default_logins: Annotated[
        bool, typer.Option("--default-logins", help="Try vendors' default passwords. May lock accounts.")
    ] = False,
    intrusive: Annotated[
        bool,
        typer.Option(
            "--intrusive", help="Also try exploits and follow unknown links. May change the targets."
        ),
    ] = False,
    checks: Annotated[
        list[Path] | None,
        typer.Option("--checks", metavar="PATH", help="Add a check file or a directory of them. Repeatable."),
    ] = None,
    definition: Definition = DEFAULT_DEFINITION,
    no_external: Annotated[
        bool, typer.Option("--no-external", help="Do not use nmap, nuclei or other installed programs.")
    ] = False,
    templates: Annotated[
        list[Path] | None,
        typer.Option(
            "--nuclei-templates", exists=True, help="Add your own template file or folder. Repeatable."
        ),
    ] = None,
    options: Options = None,
    resolver: Annotated[
        str | None, typer.Option("--resolver", metavar="ADDR", help="DNS server, as IP or IP:PORT.")
    ] = None,
    reports: Annotated[
        list[Path] | None,
        typer.Option(
            "--report", metavar="FILE", help="Write a .html, .json, .csv or .sarif file. Repeatable."
        ),
    ] = None,
    fail_on: Annotated[
        str | None,
        typer.Option(
            "--fail-on",
            metavar="SEVERITY",
            help=f"Fail if a finding has at least this severity: {SEVERITIES}. Pass `exploited` to fail on "
            "known exploited vulnerabilities, or combine both: high,exploited.",
        ),
    ] = None,
    baseline: Annotated[
        Path | None,
        typer.Option(
            "--fail-on-new",
            metavar="BASELINE",
            help="Fail only on findings that are not in this earlier JSON report. --fail-on sets the "
            "minimum severity, which defaults to low.",
        ),
    ] = None,
    allow_incomplete: Annotated[
        bool,
        typer.Option(
            "--allow-incomplete",
            help="Let --fail-on pass even if jobs failed or earlier findings were not rechecked.",
        ),
    ] = False,
    state: StateDir = None,
    as_json: JsonFlag = False,
) -> None:
    """Scan hosts and show their findings and the changes since the last run.

    Arguments become targets if necessary. --target, --host, --tag and --project select existing ones.
    Uses the running installation, or starts a local one for the duration of the run.
    Exit codes: 0 success, 7 the run failed or --fail-on cannot tell, 9 cancelled, 10 --fail-on matched.
    """
    from runlane.cli.scan import run_scan
    from runlane.cli.scan_request import parse_request

    request = parse_request(
        targets or (),
        scope=scope,
        allow=allow or (),
        ports=ports or (),
        resolver=resolver,
        exact=exact,
        rotation=by_change(changed, max_age),
        exclude=exclude or (),
        rate_per_s=rate,
        definition=definition,
        no_external=no_external,
        templates=templates or (),
        options=options or (),
        default_logins=default_logins,
        intrusive=intrusive,
        checks=checks or (),
        authorities=authorities or (),
        reports=reports or (),
        fail_on=fail_on,
        baseline=baseline,
        allow_incomplete=allow_incomplete,
    )
    raise typer.Exit(run_scan(request, state or state_dir(), as_json=as_json))
