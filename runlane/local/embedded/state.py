"""The state folder of a local installation. Ports and secrets are generated once and survive restarts.

```
.gitignore    keeps the whole folder out of Git
lock          flock held by the supervisor; contains its PID and start time
state.json    ports, secrets and process records (mode 0600)
servers.json  the executables that wrote the data (see `selection`)
version       the version of Runlane that has used the folder last (see `upgrade_backup`)
backups/      the folder as it was before each upgrade
logs/         one file per process
<service>/    data of one server
```
"""

import fcntl
import json
import os
import secrets
import signal
import socket
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final, Self

import psutil

from runlane.core.files import create_ignored_folder, write_private
from runlane.core.processes import read_after_exec
from runlane.local.embedded.errors import StackBusy, StackError

LOOPBACK: Final = "127.0.0.1"
PORT_RANGE: Final = range(21000, 32000)
"""Below the ephemeral range, so that outgoing connections cannot take a stopped server's port."""
START_TOLERANCE_S: Final = 1.0
"""Process start times are derived from the boot time, which moves a little when the clock is corrected."""
STOP_GRACE_S: Final = 15.0
"""The default time between the stop signal and killing the process group."""
SECRET_BYTES: Final = 20
SECRET_NAMES: Final = (
    "postgres",
    "postgres_owner",
    "postgres_api",
    "postgres_system",
    "redis",
    "s3_access_key",
    "s3_secret_key",
    "s3_rpc_secret",
    "temporal_ui_address",
    "key_pepper",
    "secret_key",
)


@dataclass(frozen=True, slots=True)
class ProcessRecord:
    """A process identified by PID and start time, because PIDs are reused."""

    pid: int
    started_at: float
    """Seconds since the epoch."""
    stop_signal: int = signal.SIGTERM
    stop_grace_s: float = STOP_GRACE_S

    @classmethod
    def from_pid(
        cls, pid: int, stop_signal: int = signal.SIGTERM, stop_grace_s: float = STOP_GRACE_S
    ) -> Self | None:
        """Return the record of a running process, or None if it has exited or is a zombie."""
        try:
            process = psutil.Process(pid)
            if process.status() == psutil.STATUS_ZOMBIE:
                return None
            return cls(pid, process.create_time(), int(stop_signal), stop_grace_s)
        except psutil.NoSuchProcess:
            return None

    def is_alive(self) -> bool:
        current = ProcessRecord.from_pid(self.pid)
        return current is not None and abs(current.started_at - self.started_at) < START_TOLERANCE_S

    def is_suspended(self) -> bool:
        """Return whether a signal has stopped the process, as Ctrl-Z does."""
        try:
            return bool(psutil.Process(self.pid).status() == psutil.STATUS_STOPPED)
        except psutil.NoSuchProcess:
            return False


@dataclass(repr=False)
class StackState:
    """A local installation's ports, secrets and processes, as stored in `state.json`.

    Every change is saved immediately and atomically. On a full disk, the restart or the end of a process is
    only kept in memory. The file still has its name, by which `load` finds the process that now runs.
    """

    _path: Path
    _ports: dict[str, int]
    _secrets: dict[str, str]
    _processes: dict[str, ProcessRecord]

    @classmethod
    def load(cls, folder: Path) -> Self:
        """Load the folder's state, or create a new one with fresh secrets.

        Raises:
            StackError: The file is corrupt. It is left unchanged.
        """
        path = folder / "state.json"
        try:
            raw = json.loads(path.read_text())
            processes = {name: ProcessRecord(**record) for name, record in raw["processes"].items()}
            if raw.get("folder") not in (None, _identify(folder)):  # A copy lists the original's processes.
                processes = {}
            processes = {
                name: _find_current(each, log_file(folder, name)) for name, each in processes.items()
            }
            return cls(path, dict(raw["ports"]), _new_secrets() | raw["secrets"], processes)
        except FileNotFoundError:
            return cls(path, {}, _new_secrets(), {})
        except (ValueError, KeyError, TypeError) as error:
            raise StackError(
                f"{path} cannot be read ({error}). Restore it from a backup, or use a new state folder."
            ) from error

    def save(self) -> None:
        body = {
            "folder": _identify(self._path.parent),
            "ports": self._ports,
            "secrets": self._secrets,
            "processes": {name: asdict(record) for name, record in self._processes.items()},
        }
        write_private(self._path, json.dumps(body, indent=1).encode())

    def secret(self, name: str) -> str:
        return self._secrets[name]

    def port(self, name: str) -> int:
        """Return the loopback port saved under `name`. The first call picks a free port and saves it."""
        if name not in self._ports:
            self._ports[name] = _free_port(taken=set(self._ports.values()))
            self.save()
        return self._ports[name]

    def release_port(self, name: str) -> None:
        """Forget the port number saved under `name`, so that the next `port(name)` call picks a free one."""
        self._ports.pop(name, None)
        self.save()

    @property
    def processes(self) -> dict[str, ProcessRecord]:
        """A copy of the recorded processes of this installation, in the order in which they started."""
        return dict(self._processes)

    def record(self, name: str, process: ProcessRecord) -> None:
        """Record a process that has just started.

        Raises:
            OSError: The name is new and cannot be saved. The caller must stop the process and forget it.
        """
        is_new = self._processes.pop(name, None) is None
        self._processes[name] = process
        try:
            self.save()
        except OSError:
            if is_new:
                raise

    def forget(self, name: str) -> None:
        if self._processes.pop(name, None) is not None:
            with suppress(OSError):  # The record of a process that has ended is harmless.
                self.save()


def log_file(folder: Path, name: str) -> Path:
    """Return the file to which the process `name` of the installation in `folder` writes its output."""
    return folder / "logs" / f"{name}.log"


def _find_current(record: ProcessRecord, log_path: Path) -> ProcessRecord:
    """Return `record`, or that of an unrecorded successor: the oldest session leader with the same log."""
    if record.is_alive():
        return record
    writers = (ProcessRecord.from_pid(pid) for pid in psutil.pids() if _leads_session_with_log(pid, log_path))
    successor = min(filter(None, writers), key=lambda each: (each.started_at, each.pid), default=record)
    return replace(record, pid=successor.pid, started_at=successor.started_at)


def _leads_session_with_log(pid: int, log_path: Path) -> bool:
    output = Path(f"/proc/{pid}/fd/1")
    try:
        if os.getsid(pid) != pid:
            return False
        if not output.parent.exists():  # Only Linux has it, and shows deleted files there.
            return any(
                each.fd == 1 and log_path.samefile(each.path) for each in psutil.Process(pid).open_files()
            )
        if output.readlink().name.removesuffix(" (deleted)") != log_path.name:
            return False
        # Deleting the logs is a likely way to free space.
        return str(output.readlink()) == f"{log_path.resolve()} (deleted)" or output.samefile(log_path)
    except OSError, psutil.Error:
        return False


def is_port_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
        except OSError:
            return False
    return True


def prepare_folder(folder: Path) -> Path:
    """Create the state folder of a local installation and return its absolute path.

    When run as root, the folder gets mode 0711, so that PostgreSQL's unprivileged user can reach its data.
    """
    folder = folder.absolute()
    create_ignored_folder(folder)
    folder.chmod(0o711 if os.geteuid() == 0 else 0o700)
    (folder / "logs").mkdir(mode=0o700, exist_ok=True)
    return folder


@contextmanager
def hold_lock(folder: Path) -> Iterator[None]:
    """Lock a local installation's state folder, so that only one Runlane process manages it at a time.

    The kernel releases the lock if this process dies.

    Raises:
        StackBusy: Another process holds the lock.
    """
    descriptor = os.open(folder / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    with os.fdopen(descriptor, "r+") as stream:
        try:
            fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = lock_holder(folder)
            suffix = f" (pid {holder.pid})" if holder else ""
            raise StackBusy(
                f"Another process{suffix} is already running Runlane in {folder}. "
                "Run `runlane down` to stop it."
            ) from error
        record = ProcessRecord.from_pid(os.getpid())
        stream.truncate()
        with suppress(OSError):  # `runlane down` must work on a full disk.
            os.write(descriptor, json.dumps(asdict(record) if record else {}).encode())
        try:
            yield
        finally:
            # Readers must not mistake this process for the current holder.
            os.truncate(descriptor, 0)


def lock_holder(folder: Path) -> ProcessRecord | None:
    """Return the process that has locked a local installation's state folder, or None if it is not locked."""
    try:
        record = ProcessRecord(**json.loads((folder / "lock").read_text()))
    except FileNotFoundError, ValueError, TypeError:
        return None
    return record if record.is_alive() else None


def has_argv(pid: int, argv: Sequence[str]) -> bool:
    """Return whether a process has exactly this command line. False if it has exited or is unreadable."""
    try:
        return read_after_exec(pid, psutil.Process(pid).cmdline) == list(argv)
    except psutil.Error:
        return False


def find_by_argv(argv: Sequence[str], stop_signal: int) -> ProcessRecord | None:
    """Return the record of the running process that has exactly this command line, or None.

    Servers of different local installations cannot be confused, because their command lines contain different
    folders.
    """
    for pid in psutil.pids():
        if has_argv(pid, argv):
            return ProcessRecord.from_pid(pid, stop_signal)
    return None


def _identify(folder: Path) -> str:
    return "{0.st_dev}:{0.st_ino}".format(folder.stat())


def _new_secrets() -> dict[str, str]:
    return {name: secrets.token_hex(SECRET_BYTES) for name in SECRET_NAMES}


def _free_port(taken: Collection[int]) -> int:
    for _ in range(200):
        port = secrets.choice(PORT_RANGE)
        if port not in taken and is_port_free(port):
            return port
    raise StackError(f"Found no free port on {LOOPBACK} between {PORT_RANGE.start} and {PORT_RANGE.stop}.")
