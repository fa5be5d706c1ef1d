"""Commands for scan results: hosts, services, URLs and screenshots."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from runlane.cli.client import ApiClient, Json, console_url, get_field, open_client
from runlane.cli.commands import ownership, rescans
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import HostRef, JsonFlag, Limit, Reason, Sort, scope_query, with_scope, without_none
from runlane.cli.output import (
    Column,
    Listing,
    escape_controls,
    note,
    print_fields,
    print_json,
    print_list,
    print_result,
    print_rows,
    write_new_file,
)
from runlane.cli.reports import SERVICE_COLUMNS
from runlane.core.hosts import parse_range

Run = Annotated[
    str | None, typer.Option("--run", help="Show only entries that this run found (ID, ID suffix or @last).")
]
Ports = Annotated[
    list[int] | None, typer.Option("--port", min=1, max=65_535, help="Filter by port. Repeatable.")
]
Product = Annotated[str | None, typer.Option("--product", help="Filter by part of the product and version.")]
Technology = Annotated[str | None, typer.Option("--technology", help="Filter by part of a web technology.")]
Search = Annotated[
    str | None,
    typer.Option("--search", help="Filter by an address or range, or part of a host or its details."),
]
Title = Annotated[str | None, typer.Option("--title", help="Filter by part of the page title.")]
Mark = Annotated[
    Literal["unlisted", "dangling", "released"] | None,
    typer.Option("--mark", help="Filter by a mark that sources gave the host."),
]


@dataclass(frozen=True, slots=True)
class _List:
    path: str
    help: str
    columns: tuple[Column, ...]


_LISTS: Final = {
    "host": _List(
        "/v1/hosts",
        "List discovered host names and IP addresses.",
        (
            Column("HOST", "value"), Column("ADDRESSES", "addresses"), Column("TAGS", "tags"),
            Column("MARKS", "marks"), Column("LAST SEEN", "last_seen"),
        ),
    ),
    "service": _List(
        "/v1/services",
        "List open ports and their services.",
        (
            *SERVICE_COLUMNS, Column("ADDRESS", "address"), Column("STATUS", "status"),
            Column("BANNER", "banner"), Column("OTHER HOSTS", "other_hosts"),
            Column("MORE HOSTS", "has_more_hosts"),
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
FINDING_COLUMNS: Final = (
    Column("SEVERITY", "severity"), Column("CHECK", "check_id"), Column("LOCATION", "location"),
    Column("STATUS", "status"), Column("ASSIGNEE", "assignee"), Column("DUE", "due_on"), Column("ID", "id"),
)  # fmt: skip
_SERVICE_FIELDS: Final = (
    "id", "host", "other_hosts", "has_more_hosts", "address", "port", "protocol", "is_tls", "service",
    "product", "version", "cpe", "banner", "url", "status", "final_url", "title", "server", "technologies",
    "favicon_sha256", "body_sha256", "first_seen", "last_seen", "stale_at", "closed_at",
)  # fmt: skip


def build_app() -> typer.Typer:
    """Build `runlane host`, with a subgroup for each other type of scan result."""
    app = typer.Typer(no_args_is_help=True, help="Browse discovered hosts, services, URLs and screenshots.")
    groups = {"host": app}
    for noun, resource in _LISTS.items():
        if noun not in groups:
            groups[noun] = typer.Typer(no_args_is_help=True, help=resource.help)
            app.add_typer(groups[noun], name=noun)
        groups[noun].command("list", help=resource.help)(_command(resource))
    app.command("show")(show_host)
    app.command("rescan")(rescans.rescan_host)
    app.command("tag")(ownership.tag_hosts)
    app.command("note")(ownership.set_note)
    app.command("delete")(delete_host)
    groups["screenshot"].command("download")(download_screenshot)
    groups["service"].command("show")(show_service)
    return app


def delete_host(
    host: HostRef,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Delete a host with its services, URLs, screenshots and findings. This cannot be undone."""
    with open_client() as client:
        deleted = client.delete(f"/v1/hosts/{client.resolve_host(host)}", reason)
    print_result(deleted, f"Deleted host {deleted['value']}.", as_json=as_json)


def show_host(host: HostRef, as_json: JsonFlag = False) -> None:
    """Show a host with its origins, ports and findings. An address includes the names that resolve to it."""
    address = None if "/" in host else parse_range(host)
    with open_client() as client:
        scope = {"host": host} if address else {"host_id": client.resolve_host(host)}
        hosts = list(client.items("/v1/hosts", scope | {"gone": "true"}))
        if not hosts:
            raise CommandError(f"Host {host!r} not found.", ExitCode.NOT_FOUND, hint="runlane host list")
        services = list(client.items("/v1/services", scope | {"sort": "port"}))
        findings = list(client.items("/v1/findings", scope))
        own = [each for each in hosts if not address or parse_range(str(each["value"]))]
        origins = [
            row
            for each in own
            for row in get_field(client.get(f"/v1/hosts/{each['id']}/origins"), "items", list[Json])
        ]
    found, path = hosts[0], f"/inventory/hosts/{hosts[0]['id']}"
    if address:
        names = sorted(str(each["value"]) for each in hosts if not parse_range(str(each["value"])))
        found = (own[0] if len(own) == 1 else {"value": str(address[0])}) | {"names": names}
        path = f"/inventory/addresses/{address[0]}"
    if as_json:
        print_json(found | {"origins": origins, "services": services, "findings": findings})
        return
    found["console"] = console_url(path)
    print_details(
        found,
        (
            "id",
            "value",
            "names",
            "addresses",
            "tags",
            "marks",
            "first_seen",
            "last_seen",
            "gone_at",
            "console",
        ),
    )
    print_section("Note", found.get("note"))
    for rows, columns in (
        (origins, ownership.ORIGIN_COLUMNS),
        (services, SERVICE_COLUMNS),
        (findings, FINDING_COLUMNS),
    ):
        if rows:
            print()
            print_rows(rows, columns)


def show_service(
    service: Annotated[str, typer.Argument(help="HOST:PORT, ID or ID suffix.")], as_json: JsonFlag = False
) -> None:
    """Show a service with its certificate, HTTP headers and redirects."""
    with open_client() as client:
        found = client.get(f"/v1/services/{_resolve_service(client, service)}")
    if as_json:
        print_json(found)
        return
    response = get_field(found, "response", Json) if found["response"] else {}
    print_details(response | found, _SERVICE_FIELDS)
    print_section("Certificate", found["tls"])
    if response:
        redirects = get_field(response, "redirects", list[Json])
        print_section("Redirects", [f"{hop['status']} {hop['url']}" for hop in redirects])
        print_section("Headers", response["headers"])


def _resolve_service(client: ApiClient, text: str) -> str:
    host, _, port = text.rpartition(":")
    if not host:
        return client.resolve("/v1/services", text)
    query = {"host": host.strip("[]"), "port": port, "gone": "true", "sort": "-last_seen"}
    rows = list(client.items("/v1/services", query))
    ids = [str(row["id"]) for row in [row for row in rows if row["host"] == query["host"]] or rows]
    if not ids:
        raise CommandError(
            f"Service {text!r} not found.", ExitCode.NOT_FOUND, hint="runlane host service list"
        )
    if ids[1:]:
        note(f"Showing the most recently seen match. Other matches: {', '.join(ids[1:])}.")
    return ids[0]


def print_details(entry: Json, names: Iterable[str]) -> None:
    present = (name for name in names if entry.get(name) not in (None, []))
    print_fields([(name.replace("_", " ").upper(), _join(entry[name])) for name in present])


def print_section(heading: str, content: object) -> None:
    if not content:
        return
    if isinstance(content, dict):
        content = [f"{name}: {_join(value)}" for name, value in content.items() if value is not None]
    print(f"\n{heading}")
    for line in content if isinstance(content, list) else str(content).splitlines():
        print(f"  {escape_controls(line)}")


def _join(value: object) -> object:
    return ", ".join(value) if isinstance(value, list) else value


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
    @with_scope
    def list_inventory(
        scope: Json,
        run: Run = None,
        port: Ports = None,
        product: Product = None,
        technology: Technology = None,
        title: Title = None,
        search: Search = None,
        mark: Mark = None,
        unowned: Annotated[
            bool, typer.Option("--unowned", help="Only hosts that are in no project.")
        ] = False,
        limit: Limit = 50,
        sort: Sort = None,
        as_json: JsonFlag = False,
    ) -> None:
        query = scope_query(scope) | {"port": [str(each) for each in port or ()]}
        texts = without_none(product=product, technology=technology, title=title, search=search, mark=mark)
        if unowned:
            texts["unowned"] = "true"
        if run is not None:
            with open_client() as client:
                texts["run"] = client.resolve("/v1/runs", run)
        print_list(Listing(resource.path, resource.columns, limit, sort, as_json), {**query, **texts})

    return list_inventory
