"""The `runlane host project` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason, Sort
from runlane.cli.output import (
    Column,
    Listing,
    print_created,
    print_fields,
    print_json,
    print_list,
    print_result,
)

app = typer.Typer(no_args_is_help=True, help="Organize hosts into projects by rules.")

PATH: Final = "/v1/projects"
COLUMNS = (
    Column("ID", "id", full_id=True),
    Column("NAME", "name"), Column("VERSION", "version"), Column("BY", "created_by"),
    Column("CREATED", "created_at"),
)  # fmt: skip
HOST_COLUMNS = (
    Column("ID", "id"), Column("HOST", "value"), Column("TARGET", "target_id"), Column("SINCE", "since"),
)  # fmt: skip

ProjectName = Annotated[str, typer.Argument(metavar="PROJECT", help="Project name, ID or @last.")]
Rules = Annotated[
    list[str] | None,
    typer.Option(
        "--rule",
        metavar="KIND=VALUE",
        help="Repeatable; KIND: domain, cidr, target, group, tag, port, technology, severity.",
    ),
]


@app.command("create")
def create(name: str, rule: Rules = None, as_json: JsonFlag = False) -> None:
    """Create a project: a set of hosts selected by rules. Matching hosts are added in the background."""
    body: Json = {"name": name, "rules": _rules(rule)}
    with open_client() as client:
        created = client.post(PATH, body)
    print_created(created, created["id"], f"Created project {name}.", as_json=as_json)


@app.command("list")
def list_projects(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List projects."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json))


@app.command("show")
def show(project: ProjectName, as_json: JsonFlag = False) -> None:
    """Show a project with its rules and host count."""
    with open_client() as client:
        found = client.get(f"{PATH}/{client.resolve_name(PATH, project)}")
    if as_json:
        print_json(found)
    else:
        rules = ", ".join(f"{rule['kind']}={rule['value']}" for rule in get_field(found, "rules", list[Json]))
        fields = [(key.upper(), found[key]) for key in ("id", "name", "version", "hosts")]
        print_fields([*fields, ("RULES", rules)])


@app.command("hosts")
def hosts(project: ProjectName, limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List a project's current hosts."""
    with open_client() as client:
        path = f"{PATH}/{client.resolve_name(PATH, project)}/hosts"
    print_list(Listing(path, HOST_COLUMNS, limit, sort, as_json))


@app.command("update")
def update(
    project: ProjectName,
    name: Annotated[str | None, typer.Option("--name", help="New name.")] = None,
    rule: Rules = None,
    as_json: JsonFlag = False,
) -> None:
    """Rename a project or replace its rules. Membership is updated in the background."""
    changes: Json = {"name": name} if name else {}
    if rule:
        changes["rules"] = _rules(rule)
    with open_client() as client:
        result = client.patch(f"{PATH}/{client.resolve_name(PATH, project)}", changes)
    print_result(result, f"Updated project {result['name']} to version {result['version']}.", as_json=as_json)


@app.command("delete")
def delete(project: ProjectName, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Delete a project but keep its hosts and runs."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve_name(PATH, project)}", reason)
    print_result(result, f"Deleted project {result['name']}.", as_json=as_json)


def _rules(arguments: list[str] | None) -> list[dict[str, str]]:
    rules = []
    for text in arguments or []:
        kind, separator, value = text.partition("=")
        if not separator:
            raise CommandError(f"--rule expects KIND=VALUE, but got {text!r}.", ExitCode.USAGE)
        if kind == "target":
            with open_client() as client:
                value = client.resolve_target(value)
        rules.append({"kind": kind, "value": value})
    return rules
