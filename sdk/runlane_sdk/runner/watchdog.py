"""A watchdog process that forks the process in which work item handlers run.

If the queue worker exits, the watchdog's stdin closes, and it kills the handler process and its descendants.
A thread could not do this reliably, because a handler can hold the GIL indefinitely. Orphaned descendants can
be found only on Linux; elsewhere the worker kills just the process group.
"""

import ctypes
import os
import select
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from runlane_sdk.runner.signals import ignore_stop_signals

_STDIN: Final = 0
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def exit_with_parent() -> None:
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def list_children() -> dict[int, bool]:
    """Return whether each child of this process is still running, by its PID. Empty except on Linux."""
    children = {}
    own_pid = os.getpid()
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):  # The process has exited.
            state, parent, *_ = (directory / "stat").read_bytes().rpartition(b")")[2].split()
            if int(parent) == own_pid:
                children[int(directory.name)] = state != b"Z"
    return children


def _kill_on_hangup(pid: int) -> None:
    poller = select.poll()
    poller.register(_STDIN, select.POLLHUP)
    poller.poll()
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _kill_descendants() -> None:
    """Kill all descendants of this process, one generation at a time.

    The children of a killed process become children of this one, so the next round finds them.
    """
    with suppress(ChildProcessError):
        while True:
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
            for pid in list_children():
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
            os.wait()


def _watch(pid: int, status_fd: int | None) -> NoReturn:
    """Wait for the handler process, clean up, and exit with its status."""
    threading.Thread(target=_kill_on_hangup, args=(pid,), daemon=True).start()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    _kill_descendants()
    if status_fd is not None:
        with suppress(OSError):
            os.write(status_fd, b"%d\n" % code)
    elif code < 0:
        with suppress(OSError):  # SIGKILL has no handler to reset.
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


def fork_under_watchdog(status_fd: int | None = None) -> None:
    """Turn this process into a watchdog, and return in the handler process that it has forked.

    A watchdog that is not the worker's own child writes the handler process's exit code to `status_fd`.
    """
    ignore_stop_signals()
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    if pid := os.fork():
        _watch(pid, status_fd)
    if status_fd is not None:
        os.close(status_fd)
    ignore_stop_signals()
    exit_with_parent()
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)  # Makes a handler's detached processes visible after its attempt.
