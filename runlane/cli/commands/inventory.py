"""The `runlane host` commands."""

from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from typing import Annotated, Any, Final, Literal, get_args

import typer

from runlane.cli.choices import choices
from runlane.cli.client import Json, Query, console_url, get_field, open_client
from runlane.cli.commands import rescans
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import (
    HostRef,
    JsonFlag,
    Limit,
    Sort,
    Tags,
    replace_parameter,
    require_scope,
    scope_query,
    split_tags,
    with_scope,
)
from runlane.cli.output import (
    Column,
    Listing,
    escape_controls,
    print_fields,
    print_json,
    print_list,
    print_result,
    print_rows,
)
from runlane.cli.reports import SERVICE_COLUMNS
from runlane.core.hosts import parse_range

app = typer.Typer(no_args_is_help=True, help="Browse discovered hosts and their services.")
service_app = typer.Typer(no_args_is_help=True, help="List open ports and their services.")


Level = Literal["info", "low", "medium", "high", "critical"]
_FILTERS: Final[dict[str, object]] = {
    "run": Annotated[
        str | None, typer.Option(help="Show only entries that this run found (ID, ID suffix or @last).")
    ],
    "port": Annotated[list[str] | None, typer.Option(help="Filter by ports, such as 80,443.")],
    "product": Annotated[str | None, typer.Option(help="Filter by part of the product and version.")],
    "technology": Annotated[str | None, typer.Option(help="Filter by part of a web technology.")],
    "title": Annotated[str | None, typer.Option(help="Filter by part of the page title.")],
    "access": Annotated[
        Literal["open", "login", "unknown", "none"] | None,
        typer.Option(help="Filter by whether a site opens without a login."),
    ],
    "search": Annotated[
        str | None, typer.Option(help="Filter by an address or range, or part of a host or its details.")
    ],
}
_MARK_HELP: Final = f"Filter by a mark from a source: {choices('runlane.inventory.sources.marks:HostMark')}."
_HOST_COLUMNS: Final = (
    Column("HOST", "value"), Column("ADDRESSES", "addresses"), Column("TAGS", "tags"),
    Column("MARKS", "marks"), Column("LAST SEEN", "last_seen"), Column("ID", "id"),
)  # fmt: skip
_SERVICE_COLUMNS: Final = (
    *SERVICE_COLUMNS, Column("ADDRESS", "address"), Column("STATUS", "status"), Column("BANNER", "banner"),
    Column("OTHER HOSTS", "other_hosts"), Column("MORE HOSTS", "has_more_hosts"), Column("ID", "id"),
)  # fmt: skip
_ORIGIN_COLUMNS: Final = (
    Column("ORIGIN", "description"), Column("FIRST SEEN", "first_seen"), Column("LAST SEEN", "last_seen"),
    Column("WITHDRAWN", "withdrawn_at"),
)  # fmt: skip
FINDING_COLUMNS: Final = (
    Column("SEVERITY", "severity"), Column("CHECK", "check_id"), Column("LOCATION", "location"),
    Column("STATUS", "status"), Column("VERDICT", "verdict"), Column("ASSIGNEE", "assignee"),
    Column("DUE", "due_on"), Column("ID", "id"),
)  # fmt: skip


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
        (origins, _ORIGIN_COLUMNS),
        (services, SERVICE_COLUMNS),
        (findings, FINDING_COLUMNS),
    ):
        if rows:
            print()
            print_rows(rows, columns)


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
    return ", ".join(map(str, value)) if isinstance(value, list) else value


def with_filters(**own: object) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Give a command the options of a scope, `own` and `_FILTERS`, as a query in its parameter `filters`."""
    known = own | _FILTERS

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @wraps(command)
        def run(scope: Json, **options: Any) -> None:
            # An empty value, as from an unset shell variable, is kept so that the API rejects it.
            filters = {name: value for name in known if (value := options.pop(name)) not in (None, False, [])}
            if lowest := filters.pop("min_severity", None):
                if "severity" in filters:
                    raise CommandError("Give either --severity or --min-severity.", ExitCode.USAGE)
                filters["severity"] = list(get_args(Level)[get_args(Level).index(lowest) :])
            if "run" in filters:
                with open_client() as client:
                    filters["run"] = client.resolve("/v1/runs", filters["run"])
            command(filters=filters | scope_query(scope), **options)

        return with_scope(replace_parameter(run, "filters", {"scope": Json, **known}))

    return decorate


def _list_command(path: str, columns: Sequence[Column]) -> Callable[..., None]:
    @with_filters(
        mark=Annotated[str | None, typer.Option(help=_MARK_HELP)],
        unowned=Annotated[bool | None, typer.Option("--unowned", help="Only hosts that are in no project.")],
    )
    def list_inventory(
        filters: Query, limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False
    ) -> None:
        print_list(Listing(path, columns, limit, sort, as_json), filters)

    return list_inventory


@with_scope
def tag_hosts(tags: Tags, scope: Json, as_json: JsonFlag = False) -> None:
    """Add or remove tags on the selected hosts."""
    body = split_tags(tags) | require_scope(scope)
    with open_client() as client:
        result = client.post("/v1/hosts/tags", body)
    print_result(result, f"Hosts updated: {result['changed']}.", as_json=as_json)


app.command("list", help="List discovered host names and addresses.")(
    _list_command("/v1/hosts", _HOST_COLUMNS)
)
app.command("show")(show_host)
app.command("rescan")(rescans.rescan_host)
app.command("tag")(tag_hosts)
service_app.command("list", help=service_app.info.help)(_list_command("/v1/services", _SERVICE_COLUMNS))
