"""CPU time per platform process, including exited children."""

from collections.abc import Iterable

import psutil

from runlane.local.embedded.supervisor import Stack


def spent(stack: Stack) -> dict[str, float]:
    """Return the cumulative CPU seconds of each process in the stack, by name."""
    return {status.name: _tree(status.pid) for status in stack.status() if status.pid is not None}


def spent_by(pids: Iterable[int]) -> float:
    """Return the cumulative CPU seconds of these processes and their children."""
    return sum(_tree(pid) for pid in pids)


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
