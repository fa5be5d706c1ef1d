"""Installation of PostgreSQL, Temporal and the other servers from conda-forge into a shared cache folder."""

import asyncio
import fcntl
import hashlib
import os
import shutil
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TextIO

from runlane.core.processes import kill_group, python_argv
from runlane.local.embedded.errors import StackError

INSTALL_TIMEOUT_S: Final = 1200.0
PROGRESS_INTERVAL_S: Final = 10.0

ALTERNATIVES: Final = (
    "If this machine cannot reach conda-forge, set HTTPS_PROXY, or a mirror as `channel_alias` in "
    "~/.condarc. A new state folder can also use the servers of Runlane's extra `embedded`, which come from "
    "PyPI, or your own. See docs/install.md."
)

_LOCK_POLL_S: Final = 0.2
_COMPLETE_MARKER: Final = ".complete"

Report = Callable[[str], None]
"""A receiver of progress messages for the user."""


@dataclass(frozen=True, slots=True)
class PackageSet:
    """The packages of one conda environment."""

    specs: tuple[str, ...]
    size: str
    """The approximate size, for the progress message."""
    lock: Path | None = None
    """The pinned builds. Machines that have the environment get new pins only if `specs` changes too."""

    @property
    def folder_name(self) -> str:
        """The environment's folder name, which changes whenever `specs` does."""
        return f"servers-{hashlib.sha256(' '.join(self.specs).encode()).hexdigest()[:8]}"


PACKAGES: Final = PackageSet(
    ("postgresql=18", "valkey-server=9.1", "temporalio-cli=1.7", "garage=2.2"),
    "110 MB download, 800 MB on disk",
    Path(__file__).with_name("conda.lock"),
)


def prefix(packages: PackageSet, env: Mapping[str, str]) -> Path:
    """Return the folder of the conda environment that holds the server executables."""
    # PostgreSQL runs as another user than root, and that user cannot enter root's home.
    default = Path("/var/cache") if os.geteuid() == 0 else Path(os.path.expanduser("~/.cache"))
    cache = Path(env.get("XDG_CACHE_HOME") or default).absolute()
    return cache / "runlane" / packages.folder_name


def is_installed(packages: PackageSet, env: Mapping[str, str]) -> bool:
    return os.path.exists(prefix(packages, env) / _COMPLETE_MARKER)


def check_ownership(packages: PackageSet, env: Mapping[str, str]) -> None:
    """Check that other users cannot tamper with the folder in which server executables are cached.

    Raises:
        StackError: The folder belongs to neither this user nor root, or everyone may write to it.
    """
    for folder in (prefix(packages, env).parent, prefix(packages, env)):
        try:
            status = folder.stat()
        except OSError:
            return  # Nothing can be run from it.
        if status.st_uid not in (0, os.geteuid()) or status.st_mode & stat.S_IWOTH:
            raise StackError(
                f"Another user can modify {folder}, so the server programs in it are not safe to run. Set "
                "XDG_CACHE_HOME to a folder of your own."
            )


async def install(packages: PackageSet, env: Mapping[str, str], report: Report) -> None:
    """Install the servers unless they are in the cache. Concurrent callers wait for one installation.

    Raises:
        StackError: The cache is unsafe or not writable, or the download failed or timed out.
    """
    check_ownership(packages, env)
    if is_installed(packages, env):
        return
    folder = prefix(packages, env)
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        check_ownership(packages, env)  # Another user may have created it in the meantime.
        # Many packaged files are group-writable. Only root has to admit another user, for PostgreSQL.
        folder.parent.chmod(0o755 if os.geteuid() == 0 else 0o700)
        with folder.with_suffix(".lock").open("w") as lock:
            async with asyncio.timeout(INSTALL_TIMEOUT_S):
                await _acquire(lock, report)
                if not is_installed(packages, env):
                    await _create_environment(packages, env, lock, report)
    except TimeoutError as error:
        raise StackError(
            f"Installing the servers from conda-forge did not finish within {INSTALL_TIMEOUT_S:g} s. "
            f"{ALTERNATIVES}"
        ) from error
    except OSError as error:
        raise StackError(
            f"Cannot install into {folder} ({error}). Set XDG_CACHE_HOME to use another folder."
        ) from error


async def _acquire(lock: TextIO, report: Report) -> None:
    is_waiting = False
    while True:
        with suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        if not is_waiting:
            is_waiting = True
            report("Waiting for another process to install the servers…")
        await asyncio.sleep(_LOCK_POLL_S)


async def _create_environment(
    packages: PackageSet, env: Mapping[str, str], lock: TextIO, report: Report
) -> None:
    folder = prefix(packages, env)
    log_path = folder.with_suffix(".log")
    report(f"Installing the servers from conda-forge into {folder} (once; {packages.size})…")
    # An environment cannot be renamed, so it is built in place and an interrupted one is discarded.
    await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
    options = ["--prefix", str(folder), *(["--lock", str(packages.lock)] if packages.lock else [])]
    has_progress_bar = sys.stderr.isatty()
    with log_path.open("wb") as log_file:
        # If asyncio's own launch is cancelled, the installer's children survive and keep the lock.
        process = subprocess.Popen(  # noqa: ASYNC220
            python_argv("runlane.local.embedded.conda_installer", *options, *packages.specs),
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=sys.stderr if has_progress_bar else subprocess.STDOUT,
            env={name: value for name, value in env.items() if not name.startswith("RUNLANE_")},
            pass_fds=[lock.fileno()],  # If this process is killed, the installer keeps the lock.
            start_new_session=True,
            umask=0o022,
        )
    started_at = time.monotonic()
    try:
        while process.returncode is None:
            try:
                await asyncio.to_thread(process.wait, PROGRESS_INTERVAL_S)
            except subprocess.TimeoutExpired:
                if not has_progress_bar:
                    report(f"Still installing after {time.monotonic() - started_at:.0f} s…")
    finally:
        if process.returncode is None:
            kill_group(process.pid)
            await asyncio.to_thread(process.wait)
    if process.returncode != 0:
        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
        reason = " ".join(log_path.read_text(errors="replace").split())[-500:].rstrip(".")
        raise StackError(f"The installation failed: {reason or process.returncode}. {ALTERNATIVES}")
    (folder / _COMPLETE_MARKER).touch()
