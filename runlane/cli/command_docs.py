"""The command reference, generated from the help pages."""

from collections.abc import Iterator

from typer import Context
from typer.core import TyperGroup
from typer.main import get_group

from runlane.cli import app
from runlane.cli.choices import fill_in_choices
from runlane.cli.help import complete_help


def render_commands() -> str:
    """Render the help page of every command as Markdown."""
    root = get_group(app)
    complete_help(root, "")
    parts = [
        "<!-- Generated from runlane/cli by `runlane admin docs`. Do not edit. -->\n# Commands",
        "See [Use the command line](../reference/cli.md) for the conventions that all commands share.",
        *_render_subcommands(root, "runlane", heading="##"),
    ]
    return "\n\n".join(parts) + "\n"


def _render_subcommands(group: TyperGroup, path: str, *, heading: str) -> Iterator[str]:
    for name, command in sorted(group.commands.items()):
        if command.hidden:
            continue
        yield f"{heading} `{path} {name}`"
        if isinstance(command, TyperGroup):
            yield command.help or ""
            yield from _render_subcommands(command, f"{path} {name}", heading="###")
        else:
            fill_in_choices(command)
            context = Context(command, info_name=f"{path} {name}", terminal_width=80, help_option_names=[])
            yield f"```text\n{command.get_help(context)}\n```"
