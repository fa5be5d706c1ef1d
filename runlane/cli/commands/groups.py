"""The `runlane target group` commands."""

from pathlib import Path
from typing import Annotated, Final

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason, Sort
from runlane.cli.output import (
    Column,
    Listing,
    print_created,
    print_list,
    print_resource,
    print_result,
)

app = typer.Typer(no_args_is_help=True, help="Manage named groups of targets.")

PATH: Final = "/v1/target-groups"
COLUMNS = (
    Column("ID", "id", full_id=True),
    Column("NAME", "name"), Column("TAGS", "tags"), Column("BY", "created_by"),
    Column("CREATED", "created_at"),
)  # fmt: skip
TARGET_COLUMNS = (Column("ID", "id"), Column("TARGET", "value"), Column("TAGS", "tags"))

GroupName = Annotated[str, typer.Argument(metavar="GROUP", help="Group name, ID or @last.")]
Rule = Annotated[
    list[str] | None, typer.Option("--tag", help="Include targets that have all these tags. Repeatable.")
]
Values = Annotated[
    list[str] | None, typer.Argument(metavar="[TARGET]...", help="Domains, IP addresses or networks.")
]
File = Annotated[Path | None, typer.Option("--file", help="File with one target per line.", exists=True)]
Tags = Annotated[
    list[str] | None, typer.Option("--tag", help="Select targets with any of these tags. Repeatable.")
]

MAX_TARGETS: Final = 10_000
"""Maximum number of targets in one request."""


@app.command("create")
def create(name: str, tag: Rule = None, as_json: JsonFlag = False) -> None:
    """Create a group of targets.

    If you pass --tag, the group contains every target that has all of those tags. You can also add individual
    targets with `runlane target group add`.
    """
    with open_client() as client:
        created = client.post(PATH, {"name": name, "tags": tag or []})
    print_created(
        created, created["id"], f"Created group {name} with {created['targets']} targets.", as_json=as_json
    )


@app.command("list")
def list_groups(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List target groups."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json))


@app.command("show")
def show(group: GroupName, as_json: JsonFlag = False) -> None:
    """Show a group and its target count."""
    with open_client() as client:
        found = client.get(f"{PATH}/{client.resolve_name(PATH, group)}")
    print_resource(
        found,
        [(key.upper(), found[key]) for key in ("id", "name", "tags", "members", "targets")],
        as_json=as_json,
    )


@app.command("targets")
def targets(group: GroupName, limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List a group's current targets."""
    with open_client() as client:
        path = f"{PATH}/{client.resolve_name(PATH, group)}/targets"
    print_list(Listing(path, TARGET_COLUMNS, limit, sort, as_json))


@app.command("update")
def update(
    group: GroupName,
    name: Annotated[str | None, typer.Option("--name", help="New name.")] = None,
    tag: Rule = None,
    no_tags: Annotated[
        bool, typer.Option("--no-tags", help="Remove the tag rule; keep explicit members.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Rename a group or replace its tags."""
    changes: Json = {"name": name} if name else {}
    if tag or no_tags:
        changes["tags"] = tag or []
    with open_client() as client:
        path = f"{PATH}/{client.resolve_name(PATH, group)}"
        result = client.patch(path, changes)
    print_result(
        result, f"Updated group {result['name']}. It has {result['targets']} targets.", as_json=as_json
    )


@app.command("delete")
def delete(group: GroupName, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Delete a group but keep its targets. Fails if a schedule or blackout window uses it."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve_name(PATH, group)}", reason)
    print_result(result, f"Deleted group {result['name']}.", as_json=as_json)


@app.command("add")
def add(
    group: GroupName, value: Values = None, file: File = None, tag: Tags = None, as_json: JsonFlag = False
) -> None:
    """Add targets to a group. If any target does not exist, none are added."""
    _change(group, "members", _members(value, file, tag), as_json)


@app.command("remove")
def remove(
    group: GroupName, value: Values = None, file: File = None, tag: Tags = None, as_json: JsonFlag = False
) -> None:
    """Remove targets from a group."""
    _change(group, "members/remove", _members(value, file, tag), as_json)


def _members(values: list[str] | None, file: Path | None, tags: list[str] | None) -> Json:
    named = list(values or [])
    if file is not None:
        try:
            lines = file.read_text(encoding="utf-8").splitlines()
        except (OSError, UnicodeDecodeError) as error:
            raise CommandError(f"Cannot read {file}: {error}", ExitCode.USAGE) from error
        named += [line.strip() for line in lines if line.strip()]
    if len(named) > MAX_TARGETS:
        raise CommandError(
            f"One command accepts at most {MAX_TARGETS} targets, but {len(named)} were given. Split the "
            "list, or select the targets with --tag.",
            ExitCode.USAGE,
        )
    return {"values": named, "tags": tags or []}


def _change(group: str, endpoint: str, members: Json, as_json: bool) -> None:
    with open_client() as client:
        result = client.post(f"{PATH}/{client.resolve_name(PATH, group)}/{endpoint}", members)
    message = f"{result['changed']} changed; now {result['members']} members and {result['targets']} targets."
    print_result(result, message, as_json=as_json)
