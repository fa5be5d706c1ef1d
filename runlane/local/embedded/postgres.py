"""The embedded PostgreSQL server."""

import asyncio
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Final

import asyncpg
import psutil
import structlog

from runlane.core import errors
from runlane.core.processes import kill_process
from runlane.db.errors import DRIVER_ERRORS
from runlane.local.embedded.errors import StackError
from runlane.local.embedded.privileges import RunAs, unprivileged_identity
from runlane.local.embedded.processes import POLL_S, ProcessSpec
from runlane.local.embedded.services import PROBE_TIMEOUT_S, EmbeddedServer
from runlane.local.embedded.state import LOOPBACK

SUPERUSER: Final = "postgres"
DATABASE: Final = "runlane"
INIT_SQL: Final = Path(__file__).with_name("postgres-init.sql")
ORPHAN_TIMEOUT_S: Final = 5.0
COMMAND_TIMEOUT_S: Final = 120
OUTPUT_CHARS: Final = 1500
SETTINGS: Final = (
    "max_connections=200",
    "shared_buffers=128MB",
    "random_page_cost=1.1",  # Assume an SSD.
    "max_parallel_workers_per_gather=0",  # On shared cores, starting them costs more than it saves.
    "unix_socket_directories=",
    "timezone=UTC",
)

log = structlog.get_logger(__name__)


class PostgresServer(EmbeddedServer):
    """The PostgreSQL server of a local installation.

    It holds the database `runlane` and the roles that `postgres-init.sql` creates.
    """

    name = "postgres"
    port_names = ("postgres",)
    _identity = RunAs()

    @property
    def _bin(self) -> Path:
        return self.binary.path.parent

    def url(self, user: str, secret: str, database: str = DATABASE) -> str:
        return f"postgresql://{user}:{self.state.secret(secret)}@{LOOPBACK}:{self.state.port('postgres')}/{database}"

    @property
    def admin_url(self) -> str:
        """The superuser's URL for the maintenance database."""
        return self.url(SUPERUSER, "postgres", "postgres")

    def environment(self) -> dict[str, str]:
        return {
            "RUNLANE_DATABASE_URL": self.url("runlane", "postgres_owner"),
            "RUNLANE_DATABASE_API_URL": self.url("runlane_api", "postgres_api"),
            "RUNLANE_DATABASE_SYSTEM_URL": self.url("runlane_system", "postgres_system"),
        }

    @property
    def data(self) -> Path:
        return self.folder / "data"

    async def prepare(self) -> None:
        # The unprivileged user must be able to traverse this folder. The cluster itself is 0700.
        self.folder.mkdir(mode=0o711, exist_ok=True)
        self._identity = await asyncio.to_thread(unprivileged_identity, self._bin / "postgres", self.folder)
        if not self.data.exists():
            await self._create_cluster()
        await asyncio.to_thread(self._identity.chown, self.data)

    def spec(self) -> ProcessSpec:
        argv = [str(self._bin / "postgres"), "-D", str(self.data), "-h", LOOPBACK]
        argv += ["-p", str(self.state.port("postgres"))]
        for setting in SETTINGS:
            argv += ["-c", setting]
        return ProcessSpec(
            self.name,
            tuple(argv),
            self._process_env(),
            ready=self._ready,
            before_start=self._clean_up_after_crash,
            stop_signal=signal.SIGINT,  # PostgreSQL's fast shutdown.
            prefix=self._identity.prefix,
            user=self._identity.user,
            cwd=self.folder,
        )

    async def provision(self) -> None:
        """Create Runlane's roles and database, and set the roles' passwords to those in the state file."""
        env = self._process_env() | {
            "PGPASSWORD": self.state.secret("postgres"),
            "RUNLANE_POSTGRES_OWNER_PASSWORD": self.state.secret("postgres_owner"),
            "RUNLANE_POSTGRES_API_PASSWORD": self.state.secret("postgres_api"),
            "RUNLANE_POSTGRES_SYSTEM_PASSWORD": self.state.secret("postgres_system"),
        }
        port = str(self.state.port("postgres"))
        address = ("-h", LOOPBACK, "-p", port, "-U", SUPERUSER, "-d", "postgres")
        argv = [str(self._bin / "psql"), "-X", "-q", *address, "-f", str(INIT_SQL)]
        await asyncio.to_thread(_run, argv, env)

    def _clean_up_after_crash(self) -> None:
        """Kill orphaned PostgreSQL backends and remove a stale lock file, so that PostgreSQL can start again.

        This does nothing if a server is still running in the data directory, such as one that was started by
        hand.
        """
        lock_file = self.data / "postmaster.pid"
        try:
            owner = int(lock_file.read_text().split("\n", 1)[0])
        except FileNotFoundError:
            return
        except ValueError:  # A power cut can leave the file empty or filled with zeros.
            owner = 0
        deadline = time.monotonic() + ORPHAN_TIMEOUT_S
        while (pids := self._pids_in_cluster()) and owner not in pids and time.monotonic() < deadline:
            for pid in pids:
                log.warning("postgres_orphan_killed", pid=pid)
                kill_process(pid)
            time.sleep(POLL_S)
        if not pids:
            lock_file.unlink(missing_ok=True)

    def _pids_in_cluster(self) -> set[int]:
        folder = os.path.realpath(self.data)
        # Zombies and other users' processes have no readable working directory.
        return {process.pid for process in psutil.process_iter(["cwd"]) if process.info["cwd"] == folder}

    async def _ready(self) -> None:
        try:
            connection = await asyncpg.connect(self.admin_url, timeout=PROBE_TIMEOUT_S)
            try:
                await connection.fetchval("SELECT 1")
            finally:
                await connection.close()
        except DRIVER_ERRORS as error:
            raise errors.Unavailable(f"PostgreSQL is not ready: {error}") from error

    async def _create_cluster(self) -> None:
        """Create PostgreSQL's data directory with `initdb`.

        The directory is built under a temporary name and then renamed, so a crash cannot leave it
        half-initialized.
        """
        for leftover in self.folder.glob("init-*"):
            leftover.unlink() if leftover.is_file() else shutil.rmtree(leftover)
        draft = self.folder / f"init-{os.getpid()}"
        draft.mkdir(mode=0o700)
        password = draft.with_suffix(".password")
        password.touch(mode=0o600)
        password.write_text(self.state.secret("postgres"))
        self._identity.chown(draft)
        self._identity.chown(password)
        try:
            argv = [str(self._bin / "initdb"), "-D", str(draft), "-U", SUPERUSER, "-E", "UTF8"]
            # The builtin provider sorts identically on every platform and build.
            argv += ["--locale=C", "--locale-provider=builtin", "--builtin-locale=C.UTF-8"]
            argv += ["--auth=scram-sha-256", f"--pwfile={password}"]
            env = self._process_env()
            argv = [*self._identity.prefix, *argv]
            await asyncio.to_thread(_run, argv, env, self._identity.user, self.folder)
        finally:
            password.unlink()
        draft.rename(self.data)


def _run(argv: list[str], env: dict[str, str], user: int | None = None, cwd: Path | None = None) -> None:
    try:
        result = subprocess.run(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
            env=env,
            cwd=cwd,
            user=user,
            group=user,
            extra_groups=None if user is None else [],
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise StackError(f"Cannot run {argv[0]}: {error}") from error
    if result.returncode != 0:
        command = f"{Path(argv[0]).name} … {Path(argv[-1]).name}"
        text = result.stdout.decode(errors="replace").strip()
        raise StackError(f"{command} exited with code {result.returncode}: {text[-OUTPUT_CHARS:]}")
