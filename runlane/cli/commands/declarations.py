"""The `runlane policy exposure` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import ApiClient, Json, get_field, open_client
from runlane.cli.commands.inventory import with_filters
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import InNetwork, JsonFlag, Limit, Reason, with_scope
from runlane.cli.output import (
    Column,
    Listing,
    format_scope,
    note,
    print_all,
    print_json,
    print_list,
    print_result,
    print_rows,
)
from runlane_sdk._transport.rest import Query

app = typer.Typer(no_args_is_help=True, help="Declare which ports and sites are meant to be public.")

PATH: Final = "/v1/declarations"
_PORTS_PATH: Final = "/v1/open-ports"
_COLUMNS: Final = (
    Column("ID", "id"), Column("SCOPE", "scope", describe=format_scope), Column("PORTS", "ports"),
    Column("LOGIN", "requires_login"), Column("PUBLIC PATHS", "public_paths"),
    Column("NETWORK", "network_id"), Column("BY", "created_by"), Column("REASON", "reason"),
)  # fmt: skip
_PORT_COLUMNS: Final = (
    Column("HOST", "host"), Column("PORT", "port"), Column("SERVICE", "service"), Column("ACCESS", "access"),
    Column("STANDING", "standing"), Column("DECISION", "decision"), Column("TITLE", "title"),
)  # fmt: skip


def _ports_option(help_text: str) -> object:
    return typer.Option(metavar="HOST:PORT", help=f"{help_text} May be repeated.")


@app.command("list")
def list_declarations(as_json: JsonFlag = False) -> None:
    """List the declarations of intended exposure."""
    print_all(PATH, _COLUMNS, as_json=as_json)


@app.command("set")
@with_scope
def set_declaration(
    scope: Json,
    ports: Annotated[
        str | None, typer.Option(help="The TCP ports that may be open, such as 80,443, or none.")
    ] = None,
    login: Annotated[bool, typer.Option("--login", help="The sites must ask for a login.")] = False,
    public_path: Annotated[
        list[str] | None, typer.Option(help="A path that needs no login. Implies --login. May be repeated.")
    ] = None,
    in_network: InNetwork = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Declare what the selected hosts may expose, and show the violations that are already known.

    It replaces the declaration for the same selection. Without a selection, it covers all hosts.
    """
    paths = [path for each in public_path or () for path in each.split(",")]
    body: Json = {
        "scope": scope,
        "ports": ports,
        "requires_login": login or bool(paths),
        "public_paths": paths,
    }
    with open_client() as client:
        saved = client.put(PATH, body | {"network": in_network, "reason": reason})
    if not as_json and (violations := get_field(saved, "violations", list[Json])):
        print_rows(violations, _PORT_COLUMNS)
    message = (
        f"Declared the exposure of {format_scope(saved['scope'])}. Known violations, which the next scan "
        f"reports: {saved['violation_count']}. Findings ended: {saved['findings_ended']}."
    )
    print_result(saved, message, as_json=as_json)


@app.command("delete")
def delete(
    declaration_id: Annotated[str, typer.Argument(metavar="ID")],
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Delete a declaration. The findings that only it caused end, and do not count as fixed."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve(PATH, declaration_id)}", reason)
    print_result(result, f"Deleted the declaration for {format_scope(result['scope'])}.", as_json=as_json)


@app.command("review")
@with_filters()
def review(
    filters: Query,
    accept: Annotated[list[str] | None, _ports_option("Accept this port as it is now.")] = None,
    private: Annotated[
        list[str] | None, _ports_option("Require a login on this port, or that it is closed.")
    ] = None,
    undecide: Annotated[list[str] | None, _ports_option("Leave this port to the declarations again.")] = None,
    reason: Reason = None,
    limit: Limit = 200,
    as_json: JsonFlag = False,
) -> None:
    """List the open ports and the sites that anyone can read, or decide about some of them.

    A decision changes only its own host.
    """
    wanted = {"intended": accept or [], "private": private or [], "undecided": undecide or []}
    if not any(wanted.values()):
        print_list(Listing(_PORTS_PATH, _PORT_COLUMNS, limit, None, as_json), filters)
        return
    with open_client() as client:
        ids = {choice: [_find_port(client, each) for each in texts] for choice, texts in wanted.items()}
        bodies: list[Json] = [
            {"services": each, "choice": choice, "reason": reason} for choice, each in ids.items() if each
        ]
        results = [client.post(f"{_PORTS_PATH}/decisions", body) for body in bodies]
    rows = [row for result in results for row in get_field(result, "items", list[Json])]
    if as_json:
        print_json({"items": rows})
    else:
        print_rows(rows, _PORT_COLUMNS)
        note("Decisions saved. The next scan reports the ports that depart from them.")


def _find_port(client: ApiClient, text: str) -> object:
    host, _, port = text.rpartition(":")
    if not (host and port.isdecimal()):
        raise CommandError(f"Use HOST:PORT, such as www.example.com:443, not {text!r}.", ExitCode.USAGE)
    query = {"host_id": client.resolve_host(host.strip("[]")), "port": port}
    for row in client.items(_PORTS_PATH, query):
        return row["id"]
    hint = "runlane policy exposure review"
    raise CommandError(f"No scan has found {text} open.", ExitCode.NOT_FOUND, hint=hint)
