"""Server addresses of a running local installation, and their environment variables."""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from runlane.local.embedded.errors import StackError

EXTERNAL_VARIABLES: Final[Mapping[str, tuple[str, ...]]] = {
    "postgres": ("RUNLANE_DATABASE_URL", "RUNLANE_DATABASE_API_URL", "RUNLANE_DATABASE_SYSTEM_URL"),
    "valkey": ("RUNLANE_REDIS_URL",),
    "s3": ("RUNLANE_S3_ENDPOINT", "RUNLANE_S3_ACCESS_KEY", "RUNLANE_S3_SECRET_KEY"),
    "temporal": ("RUNLANE_TEMPORAL_ADDRESS",),
}
"""If all of a server's variables are set, that server is external and is not started."""


@dataclass(frozen=True, slots=True)
class StackUrls:
    """Server addresses and credentials. Never log this object."""

    database_owner: str
    """postgresql:// URL of the role that owns the schema (migrations)."""
    database_api: str
    """The role under row-level security."""
    database_system: str
    """The role that bypasses row-level security."""
    redis: str
    s3_endpoint: str
    s3_access_key: str
    s3_secret_key: str
    temporal_address: str
    temporal_ui: str | None

    @classmethod
    def from_environment(cls, env: Mapping[str, str]) -> Self:
        """Read the RUNLANE_* variables. Raises `KeyError` if a required one is missing."""
        return cls(
            database_owner=env["RUNLANE_DATABASE_URL"],
            database_api=env["RUNLANE_DATABASE_API_URL"],
            database_system=env["RUNLANE_DATABASE_SYSTEM_URL"],
            redis=env["RUNLANE_REDIS_URL"],
            s3_endpoint=env["RUNLANE_S3_ENDPOINT"],
            s3_access_key=env["RUNLANE_S3_ACCESS_KEY"],
            s3_secret_key=env["RUNLANE_S3_SECRET_KEY"],
            temporal_address=env["RUNLANE_TEMPORAL_ADDRESS"],
            temporal_ui=env.get("RUNLANE_TEMPORAL_UI_URL"),
        )


def is_external(server: str, env: Mapping[str, str]) -> bool:
    """Return whether `env` configures an external replacement for the embedded server named `server`.

    Raises:
        StackError: Some of the server's connection variables are set, but not all.
    """
    variables = EXTERNAL_VARIABLES[server]
    missing = [name for name in variables if not env.get(name)]
    if missing and len(missing) < len(variables):
        raise StackError(
            f"The settings for an external {server} server are incomplete. Set {', '.join(missing)}. "
            f"To use the embedded server instead, unset all of {', '.join(variables)}."
        )
    return not missing


def environment_file(folder: Path) -> Path:
    """Return the path of the file to which a running local installation writes its RUNLANE_* variables."""
    return folder / "environment.json"


def running_environment(state_dir: Path) -> dict[str, str]:
    """Read a local installation's RUNLANE_* variables, or return an empty dict if it is not running."""
    try:
        values: dict[str, str] = json.loads(environment_file(state_dir).read_text())
    except FileNotFoundError, PermissionError:
        return {}
    from runlane.local.embedded.state import StackState  # Needs the `embedded` extra.

    # The file survives a power cut, and is part of a copy that was made while Runlane ran.
    return values if any(each.is_alive() for each in StackState.load(state_dir).processes.values()) else {}


def list_supervised(state_dir: Path) -> list[str]:
    """Name the servers and processes that a local installation should be running, if it is not stopped."""
    with suppress(StackError):
        if running_environment(state_dir):
            from runlane.local.embedded.state import StackState

            return list(StackState.load(state_dir).processes)
    return []


def adopt_running_stack(state_dir: Path) -> None:
    """Add a running local installation's variables to `os.environ`, without overriding existing ones."""
    for name, value in running_environment(state_dir).items():
        os.environ.setdefault(name, value)
