"""The base class of the embedded servers."""

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar, Final

from runlane.core import errors
from runlane.local.embedded.binaries import Binary
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.state import LOOPBACK, StackState

PROBE_TIMEOUT_S: Final = 3.0


class EmbeddedServer(ABC):
    """A server of a local installation, such as PostgreSQL, that keeps its data in its own subfolder."""

    name: ClassVar[str]
    port_names: ClassVar[tuple[str, ...]]

    def __init__(self, folder: Path, state: StackState, env: Mapping[str, str], binary: Binary) -> None:
        self.folder = folder
        self.state = state
        self.env = env
        self.binary = binary

    async def prepare(self) -> None:
        """Create folders and configuration before the server starts. Idempotent."""
        self.folder.mkdir(mode=0o700, exist_ok=True)

    @abstractmethod
    def spec(self) -> ProcessSpec:
        """Return the command and environment that start the server on its currently assigned ports."""

    async def provision(self) -> None:  # noqa: B027  # An optional hook.
        """Set up the running server, for example its roles or buckets. Idempotent."""

    @abstractmethod
    def environment(self) -> dict[str, str]:
        """Return the RUNLANE_* variables that clients need to connect."""

    def _process_env(self) -> dict[str, str]:
        """Build the server's environment variables, leaving out Runlane's own settings and secrets."""
        names = ("PATH", "TMPDIR", "ZONEINFO", "GOGC")
        inherited = {name: self.env[name] for name in names if name in self.env}
        locale = {"LANG": "C.UTF-8", "LC_ALL": "C.UTF-8", "TZ": "UTC"}
        return {"PATH": os.defpath, "HOME": str(self.folder), **inherited, **locale}


async def check_listening(port: int) -> None:
    """Raise `Unavailable` unless the local port accepts TCP connections.

    This reports a closed port sooner than the server's own client library would.
    """
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(LOOPBACK, port)
            writer.close()
            await writer.wait_closed()
    except (OSError, TimeoutError) as error:
        raise errors.Unavailable(f"Port {port} is not accepting connections: {error}") from error
