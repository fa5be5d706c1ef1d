"""Processes that have left their parent, their group or their session, and how they are found again.

A mark in the environment is inherited by whatever a process starts. Only Linux shows that of others
and has orphans adopted: elsewhere nothing is found here, and a process group has to do.
"""

import ctypes
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_IS_LINUX: Final = sys.platform == "linux"
_PR_SET_CHILD_SUBREAPER: Final = 36
_ROUNDS: Final = 50


def python_argv(module: str, *arguments: str, unbuffered: bool = False) -> tuple[str, ...]:
    """Build the command line that runs a module in a child of this interpreter.

    `-P` keeps the working directory off `sys.path`, where an application's own `api/` or `json.py` would
    shadow the installed module.
    """
    return (sys.executable, "-P", *(["-u"] if unbuffered else []), "-m", module, *arguments)


def adopt_orphans() -> None:
    """Makes processes whose parent died children of this one, so that none can hide by forking twice."""
    if _IS_LINUX:
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def mark_of(pid: int, variable: str) -> str | None:
    """What a variable of a process says; None if it has none, is gone, or belongs to someone else."""
    try:
        block = Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return None
    prefix = f"{variable}=".encode()
    for entry in block.split(b"\x00"):
        if entry.startswith(prefix):
            return entry[len(prefix) :].decode(errors="replace").strip() or None
    return None


def marked_processes(variable: str) -> Iterator[tuple[int, str]]:
    """Every process of this user that has the variable: pid and mark. Empty where there is no /proc."""
    for directory in Path("/proc").glob("[0-9]*"):
        mark = mark_of(int(directory.name), variable)
        if mark is not None:
            yield int(directory.name), mark


def kill_marked(variable: str, mark: str) -> None:
    """Kills every other process with the mark, and what these start meanwhile; gives up after a while."""
    for _ in range(_ROUNDS):
        found = [pid for pid, its in marked_processes(variable) if its == mark and pid != os.getpid()]
        if not found:
            return
        for pid in found:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)


def kill_descendants() -> None:
    """Kills what this process has started or adopted, and what these have started, with a mark or without."""
    children: dict[int, list[int]] = {}
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):  # it has ended meanwhile
            parent = int((directory / "stat").read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(directory.name))
    found = children.pop(os.getpid(), [])
    while found:
        pid = found.pop()
        found += children.pop(pid, [])
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)
