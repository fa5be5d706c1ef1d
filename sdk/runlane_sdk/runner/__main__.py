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
from typing import Final

from runlane_sdk.runner.signals import ignore_stop_signals

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def _kill_on_hangup(pid: int) -> None:
    poller = select.poll()
    poller.register(sys.stdin, select.POLLHUP)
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
            for directory in Path("/proc").glob("[0-9]*"):
                with suppress(OSError, IndexError):  # The process has exited.
                    if int((directory / "stat").read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                        os.kill(int(directory.name), signal.SIGKILL)
            os.wait()


def _watch(pid: int) -> None:
    """Wait for the handler process, clean up, and exit with its status."""
    threading.Thread(target=_kill_on_hangup, args=(pid,), daemon=True).start()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    _kill_descendants()
    if code < 0:
        with suppress(OSError):  # SIGKILL has no handler to reset.
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


def main() -> None:
    ignore_stop_signals()
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    if pid := os.fork():
        _watch(pid)
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)  # Makes a handler's detached processes visible after its attempt.
    from runlane_sdk.runner.child import serve

    serve(sys.argv.pop())


if __name__ == "__main__":
    main()
