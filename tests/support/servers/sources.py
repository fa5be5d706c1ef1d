"""The source of the tests' servers. Only dedicated tests depend on conda-forge."""

import os
from collections.abc import Mapping
from typing import Final

import pytest

from runlane.embedded import conda
from runlane.embedded.errors import StackError
from runlane.embedded.selection import SOURCE_VARIABLE

WHEELS: Final[Mapping[str, str]] = {SOURCE_VARIABLE: "wheels"}
CONDA_FORGE: Final[Mapping[str, str]] = {SOURCE_VARIABLE: "conda-forge"}


def stack_environment(source: Mapping[str, str] = WHEELS) -> dict[str, str]:
    """Return the environment for a new stack, without the addresses of other stacks."""
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith("RUNLANE_")},
        **source,
    }


async def require_conda_servers(packages: conda.PackageSet = conda.PACKAGES) -> None:
    """Install the servers into the shared cache, or skip the test if that is not possible here."""
    try:
        await conda.install(packages, os.environ, print)
    except StackError as error:
        pytest.skip(f"The servers from conda-forge are not available. {error.detail}")
