"""The start-up check that no other project has taken the name of one of Runlane's top-level packages."""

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
