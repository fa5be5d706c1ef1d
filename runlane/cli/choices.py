"""Lists of an enum's values in help texts.

Most enums live in modules that are slow to import, so a list is filled in only when its help page is shown.
The API validates the values.
"""

import re
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Final, get_args

from typer.core import TyperArgument, TyperOption

if TYPE_CHECKING:
    from typer._click import Command

_PLACEHOLDER: Final = re.compile(r"<choices (\S+)>")


def choices(enum: str) -> str:
    """Return a placeholder for "a, b or c", the values of the enum or `Literal` at `MODULE:NAME`."""
    return f"<choices {enum}>"


def fill_in_choices(command: Command) -> None:
    """Replace the placeholders in the help of a command's parameters."""
    for param in command.params:
        if isinstance(param, TyperArgument | TyperOption) and param.help:
            param.help = _PLACEHOLDER.sub(_list_values, param.help)


def _list_values(placeholder: re.Match[str]) -> str:
    values = resolve_name(placeholder[1])
    *first, last = get_args(values) or values
    return f"{', '.join(first)} or {last}"
