"""A PostgreSQL primary behind a TCP relay, with failover to a real streaming replica."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import asyncpg

from runlane.db.errors import DRIVER_ERRORS
from runlane.local.embedded.postgres import SETTINGS
from runlane.local.embedded.privileges import unprivileged_identity
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.supervisor import Stack
from runlane.local.embedded.urls import EXTERNAL_VARIABLES
from tests.support.link import Link
from tests.support.servers.sources import postgres_bin
from tests.support.waiting import until

_IS_REPLICATED = """
SELECT replay_lsn >= pg_current_wal_lsn() AND NOT EXISTS (
  SELECT FROM pg_stat_activity WHERE backend_type = 'client backend' AND xact_start < pg_conf_load_time())
FROM pg_stat_replication WHERE current_setting('transaction_read_only') = 'on'
"""


@dataclass(slots=True)
class PostgresCluster:
    stack: Stack
    link: Link
    primary: str = "postgres"
    promotions: int = 0

    @property
    def replica(self) -> str:
        return f"replica{self.promotions}"

    def environment(self) -> dict[str, str]:
        """Return the database URLs, which lead through the relay."""
        values = self.stack.environment()
        return {
            name: self._with_port(values[name], self.link.port) for name in EXTERNAL_VARIABLES["postgres"]
        }

    async def start_replica(self) -> None:
        programs, folder = postgres_bin(os.environ), self.stack.folder / "postgres"
        data = folder / self.replica
        options = ("--write-recovery-conf", "--checkpoint=fast", "--no-sync")
        backup = await asyncio.create_subprocess_exec(
            programs / "pg_basebackup", "-d", self._admin_url(self.primary), "-D", data, *options
        )
        assert await backup.wait() == 0
        identity = unprivileged_identity(programs / "postgres", folder)
        identity.chown(data)
        argv = (
            str(programs / "postgres"),
            "-D",
            str(data),
            "-h",
            "127.0.0.1",
            "-p",
            str(self.stack.port(self.replica)),
        )
        await self.stack.start_process(
            ProcessSpec(
                self.replica,
                (*argv, *(f"--{setting}" for setting in SETTINGS)),
                stop_signal=signal.SIGINT,
                prefix=identity.prefix,
                user=identity.user,
                cwd=folder,
            )
        )
        await until(self._is_streaming, poll_s=0.2)

    async def demote(self) -> None:
        """Make the primary read-only without ending its sessions, and send new ones to the replica."""
        await self._configure(self.primary, "default_transaction_read_only = on")
        await until(lambda: self.ask(self.primary, _IS_REPLICATED), poll_s=0.2)
        self.link.redirect(self.stack.port(self.replica))

    async def stop_replication(self) -> None:
        """Let the replica fall behind, so that a promotion loses what the primary commits from now on."""
        await self._configure(self.replica, "primary_conninfo = ''")
        await until(
            lambda: self.ask(self.primary, "SELECT count(*) = 0 FROM pg_stat_replication"), poll_s=0.2
        )

    async def lose_primary(self) -> None:
        """End the primary with its sessions, and send new ones to the replica."""
        await self.stack.stop_process(self.primary)
        self.link.redirect(self.stack.port(self.replica))

    async def promote(self) -> None:
        assert await self.ask(self.replica, "SELECT pg_promote()")
        self.primary, self.promotions = self.replica, self.promotions + 1

    async def ask(self, server: str, statement: str) -> object:
        """Run a statement as the superuser of `primary` or `replica`."""
        conn = await asyncpg.connect(self._admin_url(server))
        try:
            return await conn.fetchval(statement)
        finally:
            await conn.close()

    async def _configure(self, server: str, setting: str) -> None:
        await self.ask(server, f"ALTER SYSTEM SET {setting}")
        await self.ask(server, "SELECT pg_reload_conf()")

    def _admin_url(self, server: str) -> str:
        return self._with_port(str(self.stack.database_admin), self.stack.port(server))

    async def _is_streaming(self) -> bool:
        try:
            return await self.ask(self.replica, "SELECT status FROM pg_stat_wal_receiver") == "streaming"
        except DRIVER_ERRORS:
            return False

    def _with_port(self, url: str, port: int) -> str:
        return url.replace(f":{self.stack.port('postgres')}/", f":{port}/")


@asynccontextmanager
async def open_cluster(folder: Path) -> AsyncIterator[PostgresCluster]:
    """Start a primary with Runlane's roles and an empty database."""
    other_servers = {
        name: "unused"
        for server, names in EXTERNAL_VARIABLES.items()
        if server != "postgres"
        for name in names
    }
    async with (
        Stack.open(folder, {**os.environ, **other_servers}, guarded=True) as stack,
        Link.to("127.0.0.1", stack.port("postgres")) as link,
    ):
        yield PostgresCluster(stack, link)
