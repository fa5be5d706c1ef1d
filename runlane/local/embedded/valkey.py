"""The embedded Valkey server, which stores the event stream."""

import asyncio
import re
import shutil
from typing import Final

import redis.asyncio
import redis.exceptions
import structlog

from runlane.core import errors
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.services import PROBE_TIMEOUT_S, EmbeddedServer
from runlane.local.embedded.state import LOOPBACK

DAMAGE: Final = (
    rb"(format|of file|Error|command .*) reading the app|"
    rb"FATAL AOF|(error|key found) in RDB|AOF.*stat: No such"
)

log = structlog.get_logger(__name__)


class ValkeyServer(EmbeddedServer):
    """A Redis-compatible server with eviction disabled and an append-only file synced every second."""

    name = "valkey"
    port_names = ("redis",)
    _log_offset: int | None = None

    @property
    def url(self) -> str:
        return f"redis://:{self.state.secret('redis')}@{LOOPBACK}:{self.state.port('redis')}/0"

    def environment(self) -> dict[str, str]:
        return {"RUNLANE_REDIS_URL": self.url}

    async def prepare(self) -> None:
        """Write Valkey's configuration file, so that its password need not appear on the command line."""
        await super().prepare()
        lines = (
            f"bind {LOOPBACK}",
            f"port {self.state.port('redis')}",
            f'dir "{self.folder}"',
            f"requirepass {self.state.secret('redis')}",
            "appendonly yes",
            "appendfsync everysec",
            "auto-aof-rewrite-min-size 256mb",  # At the default of 64, a busy stream is rewritten constantly.
            'save ""',
            # The default of 4kb fragments the heap, which costs a third more CPU time without jemalloc.
            "stream-node-max-bytes 32kb",
            "maxmemory-policy noeviction",
            "set-proc-title no",  # Adoption identifies the server by its command line.
            "daemonize no",
        )
        path = self.folder / "valkey.conf"
        path.touch(mode=0o600)
        path.write_text("\n".join(lines) + "\n")

    def spec(self) -> ProcessSpec:
        argv = (str(self.binary.path), str(self.folder / "valkey.conf"))
        return ProcessSpec(self.name, argv, self._process_env(), ready=self._ready, before_start=self._repair)

    def _repair(self) -> None:
        """Delete the stream's files if the last start logged damage to them. The relay rebuilds it."""
        path = self.folder.parent / "logs" / f"{self.name}.log"
        output = path.read_bytes() if path.exists() else b""
        if self._log_offset is not None and re.search(DAMAGE, output[self._log_offset :]):
            log.warning("valkey_files_deleted", folder=str(self.folder / "appendonlydir"))
            shutil.rmtree(self.folder / "appendonlydir", ignore_errors=True)
        self._log_offset = len(output)

    async def _ready(self) -> None:
        client = redis.asyncio.Redis.from_url(self.url, socket_timeout=PROBE_TIMEOUT_S)
        try:
            await client.ping()
        except (redis.exceptions.RedisError, OSError) as error:
            raise errors.Unavailable(f"The Valkey server is not ready: {error}") from error
        finally:
            await asyncio.shield(client.aclose())  # See `runlane.bridge.bus.stream.open_client`.
