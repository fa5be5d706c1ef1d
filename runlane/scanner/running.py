from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Protocol

from runlane.protocol import ClaimedJob
from runlane.tools.adapters.adapter import Command


class How(Enum):
    EXITED = auto()
    TIMED_OUT = auto()  # Exceeded its timeout or stopped producing output.
    FAILED = auto()  # Died from a signal or exceeded a resource limit.
    ABSENT = auto()  # Could not be started on this host.
    LOST = auto()  # The launcher died, through no fault of the program.
    KILLED = auto()  # Cancelled by the worker.


@dataclass(frozen=True, slots=True)
class RunEnd:
    how: How
    error: str = ""
    code: int = 0
    stderr: str = ""
    output: bytes | None = None
    """Contents of the command's output file, if the program exited on its own and wrote it."""


class Running(Protocol):
    """One run of a command in a process or container."""

    @property
    def is_alive(self) -> bool:
        """Whether the program has produced output within its idle timeout."""

    def kill(self) -> None:
        """Kill the program and discard its result. Idempotent, and allowed before the start."""

    async def follow(self, command: Command, folder: Path, on_line: Callable[[bytes], None]) -> RunEnd:
        """Run the command, calling `on_line` for each line of stdout."""


class Runner(Protocol):
    """Factory of the executions of one batch."""

    def workplace(self) -> AbstractAsyncContextManager[Path]:
        """Provide a private folder for one execution, with its path as the program sees it."""

    def child(self, job: ClaimedJob, timeout_s: float) -> Running:
        """Create an execution for a job without starting it."""
