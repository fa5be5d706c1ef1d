"""The memory of processes, from /proc."""

import asyncio
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import psutil

from runlane.local.embedded.supervisor import Stack

MEBIBYTE: Final = 1024 * 1024
SAMPLE_INTERVAL_S: Final = 1.0

_NOT_FILE_BACKED: Final = re.compile(r"^Pss_(?:Anon|Shmem):\s+(\d+) kB$", re.MULTILINE)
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


def read_tree(pid: int) -> tuple[float, float]:
    """Return the PSS and RSS of a process and its descendants, in MiB.

    A page that these processes share counts once. Mapped files count in full, even if others map them too.
    """
    root = psutil.Process(pid)
    pss = rss = 0
    files: dict[str, int] = {}
    for process in (root, *root.children(recursive=True)):
        try:
            mappings = process.memory_maps(grouped=True)
            rollup = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
        except psutil.NoSuchProcess, ProcessLookupError, FileNotFoundError:
            continue
        pss += 1024 * sum(map(int, _NOT_FILE_BACKED.findall(rollup)))
        for mapping in mappings:
            rss += mapping.rss
            if mapping.path.startswith("/") and not mapping.path.startswith(("/dev/", "/SYSV")):
                files[mapping.path] = max(files.get(mapping.path, 0), mapping.rss - mapping.anonymous)
    return (pss + sum(files.values())) / MEBIBYTE, rss / MEBIBYTE


def read_pss(pid: int) -> float:
    return read_tree(pid)[0]


@asynccontextmanager
async def watch_pss(pid: int) -> AsyncIterator[list[float]]:
    """Yield a list that receives samples of `read_pss` during the block."""
    samples = [await asyncio.to_thread(read_pss, pid)]

    async def sample() -> None:
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            samples.append(await asyncio.to_thread(read_pss, pid))

    async with asyncio.TaskGroup() as group:
        sampler = group.create_task(sample())
        yield samples
        sampler.cancel()


def _pids(stack: Stack) -> Mapping[str, int]:
    return {status.name: status.pid for status in stack.status() if status.pid is not None}
