"""Shell completion of the names of targets, hosts and other resources."""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from runlane.cli.client import open_client
from runlane.cli.errors import CommandError

if TYPE_CHECKING:
    from typer._click import Command, Context, Parameter

_SOURCES: Final = {
    "target": ("/v1/targets", "value"),
    "host": ("/v1/hosts", "value"),
    **{noun: (f"/v1/{noun}s", "name") for noun in ("definition", "integration", "project", "schedule")},
}
"""The API list and the field that complete a parameter, by its name."""


def add_completion(command: Command) -> None:
    for param in command.params:
        if param.name in _SOURCES:
            param._custom_shell_complete = _complete  # Typer sets it only per declaration.


def _complete(_ctx: Context, param: Parameter, prefix: str) -> list[str]:
    path, field = _SOURCES[str(param.name)]
    search = {"search": prefix} if prefix and field == "value" else None  # Only these lists can be long.
    with suppress(CommandError), open_client() as client:
        names = {str(row[field]) for row in client.items(path, search, limit=None)}
        return sorted(name for name in names if name.startswith(prefix) and name.isprintable())
    return []
