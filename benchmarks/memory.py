"""Peak memory of the platform's processes, from /proc."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from runlane.local.embedded.supervisor import Stack

_PEAK: Final = re.compile(r"^VmHWM:\s+(\d+) kB$", re.MULTILINE)
_RESET: Final = "5"
"""Resets the peak resident set size. Source: proc(5), clear_refs."""


def reset_peak(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text(_RESET)


def peak(pid: int) -> float:
    """Return a process's peak resident MiB since the last reset, excluding children. 0 if it has exited."""
    match = _PEAK.search(Path(f"/proc/{pid}/status").read_text())
    return int(match[1]) / 1024 if match else 0.0


def reset_peaks(stack: Stack) -> None:
    for pid in _pids(stack).values():
        reset_peak(pid)


def peaks(stack: Stack) -> dict[str, float]:
    """Return the `peak` of each process by name."""
    return {name: peak(pid) for name, pid in _pids(stack).items()}


def _pids(stack: Stack) -> Mapping[str, int]:
    return {status.name: status.pid for status in stack.status() if status.pid is not None}
