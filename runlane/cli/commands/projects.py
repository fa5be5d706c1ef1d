"""The `runlane project` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.choices import choices
from runlane.cli.client import Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason, Sort, split_pairs
from runlane.cli.output import (
    Column,
    Listing,
    print_created,
    print_fields,
    print_json,
    print_list,
    print_result,
)

app = typer.Typer(
    no_args_is_help=True, help="Group hosts into projects, each with an owner and remediation deadlines."
)

PATH: Final = "/v1/projects"
COLUMNS = (
    Column("ID", "id", full_id=True),
    Column("NAME", "name"), Column("OWNER", "owner"), Column("VERSION", "version"),
    Column("BY", "created_by"), Column("CREATED", "created_at"),
)  # fmt: skip

ProjectName = Annotated[str, typer.Argument(metavar="PROJECT", help="Project name, ID or @last.")]
Rules = Annotated[
    list[str] | None,
    typer.Option(
        "--rule",
        metavar="KIND=VALUE",
        help="A rule that selects hosts. Repeatable. KIND is "
        f"{choices('runlane.inventory.projects.model:RuleKind')}.",
    ),
]
Owner = Annotated[
    str | None, typer.Option("--owner", help="The member to assign the project's findings to, or `none`.")
]
Days = Annotated[
    str | None,
    typer.Option(
        "--days-to-fix",
        metavar="SEVERITY=DAYS,...",
        help="Days allowed to fix a finding, by severity: critical=7,high=30, or `none`.",
    ),
]
Summary = Annotated[
    bool | None,
    typer.Option(
        "--weekly-summary/--no-weekly-summary",
        help="Send a summary to the project's owner and channels every Monday.",
    ),
]


@app.command("create")
def create(
    name: str,
    rule: Rules = None,
    owner: Owner = None,
    days: Days = None,
    summary: Summary = None,
    as_json: JsonFlag = False,
) -> None:
    """Create a project: a set of hosts selected by rules. Matching hosts are added in the background."""
    body: Json = {"name": name, "rules": _rules(rule), **_settings(owner, days, summary)}
    with open_client() as client:
        created = client.post(PATH, body)
    print_created(created, created["id"], f"Created project {name}.", as_json=as_json)


@app.command("list")
def list_projects(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List projects."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json))


@app.command("show")
def show(project: ProjectName, as_json: JsonFlag = False) -> None:
    """Show a project with its rules, settings, host count, schedules and channels."""
    with open_client() as client:
        found = client.get(f"{PATH}/{client.resolve_name(PATH, project)}")
    if as_json:
        print_json(found)
    else:
        rules = ", ".join(f"{rule['kind']}={rule['value']}" for rule in get_field(found, "rules", list[Json]))
        fields = [(key.upper(), found[key]) for key in ("id", "name", "version", "hosts", "owner")]
        days = ", ".join(f"{name}={count}" for name, count in get_field(found, "days_to_fix", Json).items())
        fields += [("RULES", rules), ("DAYS TO FIX", days), ("WEEKLY SUMMARY", found["weekly_summary"])]
        for key in ("schedules", "channels"):
            if found[key] is not None:
                fields.append(
                    (key.upper(), ", ".join(str(each["name"]) for each in get_field(found, key, list[Json])))
                )
        print_fields(fields)


@app.command("update")
def update(
    project: ProjectName,
    name: Annotated[str | None, typer.Option("--name", help="New name.")] = None,
    rule: Rules = None,
    owner: Owner = None,
    days: Days = None,
    summary: Summary = None,
    as_json: JsonFlag = False,
) -> None:
    """Update a project.

    New rules and deadlines replace the existing values. The project's hosts and findings are then updated in
    the background.
    """
    changes = _settings(owner, days, summary)
    if name:
        changes["name"] = name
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


def _settings(owner: str | None, days: str | None, summary: bool | None) -> Json:
    settings: Json = {} if summary is None else {"weekly_summary": summary}
    if owner is not None:
        settings["owner"] = None if owner == "none" else owner
    if days is not None:
        pairs = [] if days == "none" else [part.strip().partition("=") for part in days.split(",")]
        if not all(count.isdecimal() for _, _, count in pairs):
            raise CommandError(f"--days-to-fix expects SEVERITY=DAYS,..., but got {days!r}.", ExitCode.USAGE)
        settings["days_to_fix"] = {severity: int(count) for severity, _, count in pairs}
    return settings


def _rules(arguments: list[str] | None) -> list[dict[str, str]]:
    rules = []
    for kind, value in split_pairs("--rule", arguments):
        with open_client() as client:
            rules.append({"kind": kind, "value": client.resolve_target(value) if kind == "target" else value})
    return rules
