"""Helpers for starting child processes and killing them with all their descendants.

Killing a process group misses the descendants that have left the group. On Linux, those are found by a
"mark": an environment variable that they inherit.
"""

import ctypes
import os
import resource
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sized
from contextlib import suppress
from pathlib import Path
from typing import Final

_PACKAGE: Final = Path(__file__).parents[1]
SOURCE_ROOT: Final = _PACKAGE / "_parts" if (_PACKAGE / "_parts").is_dir() else _PACKAGE.parent
"""The folder with `api`, `workflows`, `sdk` and the like: part of the wheel, or else the checkout."""

_IS_LINUX: Final = sys.platform == "linux"
_PR_SET_CHILD_SUBREAPER: Final = 36
_MAX_KILL_PASSES: Final = 50
_EXEC_TIMEOUT_S: Final = 2.0
_EXEC_POLL_S: Final = 0.001


def resolve_python(python: str | None) -> str:
    """Return the interpreter that `python_argv` starts: `python`, or else the current one."""
    return python or sys.executable


def python_argv(
    module: str, *arguments: str, unbuffered: bool = False, python: str | None = None
) -> tuple[str, ...]:
    """Build the command line that runs a Python module.

    `python` is the interpreter to use, and defaults to the current one. The command includes `-P` to keep the
    working directory off `sys.path`. Otherwise a user's `api/` or `json.py` could shadow an installed module.
    """
    return (resolve_python(python), "-P", *(["-u"] if unbuffered else []), "-m", module, *arguments)


def prefer_own_packages() -> None:
    """Put Runlane's private packages and its own SDK first on `sys.path`, and the entries of PYTHONPATH last.

    Otherwise an application's `api/`, `redis.py`, SDK or version of a library would replace Runlane's.
    The variable stays as it is, because handler processes need it to import those modules.
    """
    own = [str(SOURCE_ROOT), str(SOURCE_ROOT / "sdk")]
    foreign = {os.path.abspath(each) for each in os.environ.get("PYTHONPATH", "").split(os.pathsep)}
    others = (entry for entry in sys.path if entry not in own)
    sys.path[:] = [*own, *sorted(others, key=lambda entry: entry in foreign)]


def lower_limit(kind: int, value: int | None) -> None:
    """Lower one of this process's `RLIMIT_*` limits irreversibly. None leaves it unchanged."""
    if value is None:
        return
    _, hard = resource.getrlimit(kind)
    if hard != resource.RLIM_INFINITY:
        value = min(value, hard)
    resource.setrlimit(kind, (value, value))


def kill_process(pid: int, signum: signal.Signals = signal.SIGKILL) -> None:
    """Signal a process, ignoring one that has exited or belongs to another user."""
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signum)


def kill_group(pid: int, signum: signal.Signals = signal.SIGKILL) -> bool:
    """Signal the process group led by `pid` and return whether the signal was sent."""
    try:
        os.killpg(pid, signum)
    except ProcessLookupError, PermissionError:  # macOS raises the latter if only zombies are left.
        return False
    return True


def adopt_orphans() -> None:
    """Make this process the Linux "subreaper" that inherits its orphaned descendants.

    A descendant that daemonizes itself then stays in this process's tree, where it can be found and killed.
    """
    if _IS_LINUX:
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def read_after_exec[Content: Sized](pid: int, read: Callable[[], Content]) -> Content:
    """Call `read`, which reads a process's command line or environment, and retry if `exec` interfered.

    Linux shows both as empty while it loads a program, which continues after `subprocess.Popen` has returned.
    The wait is limited to two seconds. Errors of `read` are passed on.
    """
    deadline = time.monotonic() + _EXEC_TIMEOUT_S
    previous = None
    while not (content := read()) and time.monotonic() < deadline:
        address = _code_address(pid)
        if address == 0:
            time.sleep(_EXEC_POLL_S)
        elif address in (None, previous):  # No program was loaded during the read, so it is really empty.
            break
        previous = address
    return content


def _code_address(pid: int) -> int | None:
    """Return `startcode` of proc_pid_stat(5), which is 0 during `exec`, or None without a running program."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return None
    virtual_size, start_code = int(fields[20]), int(fields[23])
    return start_code if virtual_size else None


def read_mark(pid: int, variable: str) -> str | None:
    """Read a variable from a process's environment, or return None if it is unset or unreadable."""
    try:
        block = read_after_exec(pid, Path(f"/proc/{pid}/environ").read_bytes)
    except OSError:
        return None
    prefix = f"{variable}=".encode()
    for entry in block.split(b"\x00"):
        if entry.startswith(prefix):
            return entry[len(prefix) :].decode(errors="replace").strip() or None
    return None


def marked_processes(variable: str) -> Iterator[tuple[int, str]]:
    """Yield `(PID, value)` for each of this user's processes whose environment contains `variable`."""
    for directory in Path("/proc").glob("[0-9]*"):
        mark = read_mark(int(directory.name), variable)
        if mark is not None:
            yield int(directory.name), mark


def kill_marked(variable: str, mark: str) -> None:
    """Kill all other processes whose environment variable `variable` has the value `mark`.

    The search is repeated a few times, to catch processes that were forked meanwhile.
    """
    for _ in range(_MAX_KILL_PASSES):
        pids = [pid for pid, value in marked_processes(variable) if value == mark and pid != os.getpid()]
        if not pids:
            return
        for pid in pids:
            kill_process(pid)
