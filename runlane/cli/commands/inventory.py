"""Commands for scan results: assets, services, URLs, screenshots and findings."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.options import JsonFlag, Limit, Sort
from runlane.cli.output import Column, Listing, note, print_list, print_result, write_new_file

Target = Annotated[str | None, typer.Option("--target", help="Filter by target (value or ID).")]
Severity = Annotated[list[str] | None, typer.Option("--severity", help="Filter by severity. Repeatable.")]


@dataclass(frozen=True, slots=True)
class _List:
    path: str
    help: str
    columns: tuple[Column, ...]


_LISTS: Final = {
    "asset": _List(
        "/v1/assets",
        "List discovered host names and IP addresses.",
        (Column("ASSET", "value"), Column("ADDRESSES", "addresses"), Column("LAST SEEN", "last_seen")),
    ),
    "service": _List(
        "/v1/services",
        "List open ports and their services.",
        (
            Column("HOST", "host"), Column("PORT", "port"), Column("URL", "url"), Column("STATUS", "status"),
            Column("TITLE", "title"), Column("SERVER", "server"), Column("BANNER", "banner"),
        ),
    ),
    "screenshot": _List(
        "/v1/screenshots",
        "List screenshots of web services.",
        (
            Column("SCREENSHOT", "id"), Column("URL", "url"), Column("WIDTH", "width"),
            Column("HEIGHT", "height"), Column("TAKEN", "observed_at"),
        ),
    ),
    "url": _List(
        "/v1/urls",
        "List discovered URLs.",
        (Column("URL", "url"), Column("STATUS", "status"), Column("TYPE", "content_type")),
    ),
}  # fmt: skip
_FINDINGS: Final = (
    Column("SEVERITY", "severity"), Column("CHECK", "check_id"), Column("URL", "url"),
    Column("STATUS", "status"), Column("LAST SEEN", "last_seen"), Column("ID", "id"),
)  # fmt: skip


def register(app: typer.Typer) -> None:
    """Add a command group for each type of scan result."""
    for noun, resource in _LISTS.items():
        group = typer.Typer(no_args_is_help=True, help=resource.help)
        group.command("list", help=resource.help)(_command(resource))
        if noun == "screenshot":
            group.command("download")(download_screenshot)
        app.add_typer(group, name=noun)
    findings = typer.Typer(no_args_is_help=True, help="List and triage vulnerabilities.")
    findings.command("list")(list_findings)
    findings.command("triage")(triage_findings)
    app.add_typer(findings, name="finding")


def list_findings(
    target: Target = None,
    severity: Severity = None,
    limit: Limit = 50,
    sort: Sort = "-severity",
    as_json: JsonFlag = False,
) -> None:
    """List findings, most severe first."""
    query = _target_filter(target)
    if severity:
        query["severity"] = severity
    print_list(Listing("/v1/findings", _FINDINGS, limit, sort, as_json), query)


def triage_findings(
    status: Annotated[
        str, typer.Argument(help="One of: open, confirmed, resolved, accepted or false_positive.")
    ],
    findings: Annotated[list[str], typer.Argument(metavar="ID...", help="IDs or ID suffixes.")],
    reason: Annotated[str, typer.Option("--reason", help="Reason to record in the audit log.")],
    as_json: JsonFlag = False,
) -> None:
    """Set the status of findings. Later scans keep it, but reopen resolved findings that recur."""
    with open_client() as client:
        ids = [client.resolve("/v1/findings", each) for each in findings]
        body: Json = {"status": status, "reason": reason}
        if len(ids) == 1:
            result = client.post(f"/v1/findings/{ids[0]}/status", body)
        else:
            result = client.post("/v1/findings/status", {**body, "findings": [*ids]})
    print_result(result, f"Findings updated: {result['changed']}.", as_json=as_json)


def download_screenshot(
    screenshot: Annotated[str, typer.Argument(help="Screenshot ID or ID suffix.")],
    file: Annotated[Path, typer.Argument(help="Output file; must not exist.")],
) -> None:
    """Download a screenshot as PNG."""
    with open_client() as client:
        path = f"/v1/screenshots/{client.resolve('/v1/screenshots', screenshot)}/image"
        with client.streamed(path) as response:
            body = response.read()
    write_new_file(file, body)
    note(f"Wrote {len(body)} bytes to {file}.")


def _command(resource: _List) -> Callable[..., None]:
    def list_inventory(
        target: Target = None, limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False
    ) -> None:
        print_list(Listing(resource.path, resource.columns, limit, sort, as_json), _target_filter(target))

    return list_inventory


def _target_filter(target: str | None) -> dict[str, str | int | list[str]]:
    if target is None:
        return {}
    with open_client() as client:
        return {"target": client.resolve_target(target)}
