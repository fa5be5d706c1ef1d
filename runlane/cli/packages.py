"""Checks that no other project has replaced one of Runlane's packages, and that the server is installed."""

import re
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from runlane.cli.errors import CommandError, ExitCode

PACKAGES: Final = ("activities", "api", "lanes", "migrations", "workflows")
_MARKER: Final = b"# Part of Runlane"
"""A package's location proves nothing, because pip lets one distribution overwrite another's files."""


def check_packages() -> None:
    """Raise `CommandError` if a package is missing or overwritten. None of them is imported."""
    for name in PACKAGES:
        origin = spec.origin if (spec := find_spec(name)) else None
        if not (origin and Path(origin).is_file() and _MARKER in Path(origin).read_bytes()):
            problem = f"clashes with {origin}" if origin else "is missing"
            raise CommandError(
                f"Runlane's package `{name}` {problem}. Install Runlane in a virtual environment of its own. "
                "Applications need only runlane-sdk.",
                ExitCode.USAGE,
            )


def lacks_server_extra() -> bool:
    """Return whether a package of the extra `server` is missing, as it is in an application's worker."""
    from importlib.metadata import PackageNotFoundError, distribution, requires

    try:
        for requirement in requires("runlane") or ():
            if re.search(r"extra == .server.", requirement):
                distribution(re.split(r"[^\w.-]", requirement)[0])
    except PackageNotFoundError:
        return True
    return False


def describe_missing_server(error: ModuleNotFoundError) -> CommandError:
    return CommandError(
        f"This command needs Runlane's extra `server`, which is not installed (no module {error.name!r}). "
        "Without it, Runlane runs only an application's worker: `runlane worker queue --app MODULE`. "
        "To add it, install Runlane's wheel as 'runlane-VERSION-py3-none-any.whl[server]'.",
        ExitCode.USAGE,
    )
