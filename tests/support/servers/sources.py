"""The source of the tests' servers. Only dedicated tests depend on conda-forge."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest

from runlane.local.embedded import conda
from runlane.local.embedded.binaries import from_variable, from_wheel_or_system
from runlane.local.embedded.errors import StackError
from runlane.local.embedded.selection import DISTRIBUTOR_VARIABLE

WHEELS: Final[Mapping[str, str]] = {DISTRIBUTOR_VARIABLE: "wheels"}
CONDA_FORGE: Final[Mapping[str, str]] = {DISTRIBUTOR_VARIABLE: "conda-forge"}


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


def postgres_bin(env: Mapping[str, str]) -> Path:
    """Find the folder of PostgreSQL's programs without installing anything."""
    return (from_variable("postgres", env) or from_wheel_or_system("postgres", env)).path.parent


def valkey_server() -> Path:
    """Find `valkey-server` or `redis-server` without installing anything."""
    return from_wheel_or_system("valkey", os.environ).path


def temporal_cli() -> Path:
    """Find `temporal` without installing anything."""
    return from_wheel_or_system("temporal", os.environ).path
