"""CPU time per platform process, including exited children."""

from collections.abc import Iterable
from contextlib import suppress

import psutil

from runlane.local.embedded.supervisor import Stack


def spent(stack: Stack) -> dict[str, float]:
    """Return the cumulative CPU seconds of each process in the stack, by name."""
    return {status.name: _tree(status.pid) for status in stack.status() if status.pid is not None}


def spent_by(pids: Iterable[int]) -> float:
    """Return the cumulative CPU seconds of these processes and their children."""
    return sum(_tree(pid) for pid in pids)


class Family:
    """A process and its descendants, which count even after an exit that no parent waits for.

    That is how a queue worker's forked processes end when it replaces them.
    """

    def __init__(self, pid: int) -> None:
        self._root = psutil.Process(pid)
        self._seconds: dict[psutil.Process, float] = {}

    def read(self) -> float:
        """Look for new members, and return the cumulative CPU seconds."""
        for process in (self._root, *self._root.children(recursive=True)):
            self._seconds.setdefault(process, 0.0)
        self.sample()
        return sum(self._seconds.values())

    def sample(self) -> None:
        """Call this often during a load. What a member spends after its last sample is lost."""
        for process in self._seconds:
            with suppress(psutil.NoSuchProcess):
                self._seconds[process] = sum(process.cpu_times()[:2])


def _tree(pid: int) -> float:
    try:
        root = psutil.Process(pid)
        family = [root, *root.children(recursive=True)]
    except psutil.NoSuchProcess:
        return 0.0
    return sum(_own(process) for process in family)


def _own(process: psutil.Process) -> float:
    """Return the CPU time of a process and its reaped children."""
    try:
        times = process.cpu_times()
    except psutil.NoSuchProcess:
        return 0.0
    return float(times.user + times.system + times.children_user + times.children_system)
