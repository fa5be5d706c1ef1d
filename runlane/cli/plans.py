"""Shows the plan of an action, and asks a person at a terminal to confirm it."""

import sys
from collections.abc import Callable
from typing import Annotated

import typer

from runlane.cli.client import Json, get_field
from runlane.cli.errors import CommandError
from runlane.cli.output import escape_controls, note, print_json

DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would happen, and change nothing.")]


def confirm_plan(
    preview: Callable[[], Json],
    act: Callable[[Json | None], Json],
    question: str,
    *,
    yes: bool,
    dry_run: bool,
    as_json: bool,
) -> Json:
    """Call `act` with the plan that a person has confirmed, or with None if nobody is to be asked."""
    if dry_run:
        plan = preview()
        if as_json:
            print_json(plan)
        else:
            print(*map(escape_controls, describe_plan(plan)), sep="\n")
        raise typer.Exit
    if yes or not is_interactive():
        return act(None)
    while True:
        plan = preview()
        for line in describe_plan(plan):
            note(line)
        typer.confirm(question, abort=True, err=True)
        try:
            return act(plan)
        except CommandError as error:
            if error.cause.code != "plan.changed":
                raise
            note(error.message)


def is_interactive() -> bool:
    """A script that was started from a terminal has that as its input, but usually captures the output."""
    return sys.stdin.isatty() and sys.stdout.isatty()


def add_shown(body: Json, plan: Json | None) -> Json:
    """Return a request that is refused if it would do more than the plan says."""
    return body | {"shown": plan["shown"]} if plan else body


def describe_plan(plan: Json) -> list[str]:
    lines = [
        f"  {line['label']}: {', '.join(get_field(line, 'steps', list[str]))}"
        for line in get_field(plan, "lines", list[Json])
    ]
    return [str(plan["summary"]), *lines]
