"""Lists of an enum's values in help texts.

Most enums live in modules that are slow to import, so a list is filled in only when its help page is shown.
The API validates the values.
"""

import re
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Final

from typer.core import TyperArgument, TyperOption

if TYPE_CHECKING:
    from typer._click import Command

_PLACEHOLDER: Final = re.compile(r"<choices (\S+) (\w*)>")


def choices(enum: str, *, without: str = "") -> str:
    """Return a placeholder for "a, b or c", the values of the enum at `MODULE:NAME`."""
    return f"<choices {enum} {without}>"


def fill_in_choices(command: "Command") -> None:
    """Replace the placeholders in the help of a command's parameters."""
    for param in command.params:
        if isinstance(param, TyperArgument | TyperOption) and param.help:
            param.help = _PLACEHOLDER.sub(_list_values, param.help)


def _list_values(placeholder: re.Match[str]) -> str:
    *first, last = (each for each in resolve_name(placeholder[1]) if each != placeholder[2])
    return f"{', '.join(first)} or {last}"
