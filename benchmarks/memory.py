"""Peak memory of the platform's processes, from /proc."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from runlane.embedded.supervisor import Stack

MEBIBYTE: Final = 1024 * 1024

_PEAK: Final = re.compile(r"^VmHWM:\s+(\d+) kB$", re.MULTILINE)
_RESET: Final = "5"
"""Resets the peak resident set size. Source: proc(5), clear_refs."""


def reset_peaks(stack: Stack) -> None:
    for pid in _pids(stack).values():
        Path(f"/proc/{pid}/clear_refs").write_text(_RESET)


def peaks(stack: Stack) -> dict[str, float]:
    """Return each process's peak resident MiB since the last reset, excluding children."""
    matches = {
        name: _PEAK.search(Path(f"/proc/{pid}/status").read_text()) for name, pid in _pids(stack).items()
    }
    return {name: int(match.group(1)) / 1024 for name, match in matches.items() if match is not None}


def _pids(stack: Stack) -> Mapping[str, int]:
    return {status.name: status.pid for status in stack.status() if status.pid is not None}
