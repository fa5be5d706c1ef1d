"""Tasks that only wait, and the log in which they record their own start and end.

Every system runs these same functions. The module imports only the standard library.
"""

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Final, Self

FOLDER_VARIABLE: Final = "BENCH_TASK_LOG"
WAIT_S: Final = 10
RELEASE_POLL_S: Final = 1
_START: Final = 1
_END: Final = -1


@dataclass(frozen=True, slots=True)
class TaskLog:
    """A folder that the benchmark shares with a worker's processes."""

    folder: Path

    @classmethod
    def from_environment(cls) -> Self:
        return cls(Path(os.environ[FOLDER_VARIABLE]))

    @contextmanager
    def record_task(self) -> Iterator[None]:
        self._append(_START)
        try:
            yield
        finally:
            self._append(_END)

    def count_started(self) -> int:
        return self._read_changes().count(_START)

    def count_max_at_once(self) -> int:
        return max(accumulate(self._read_changes()), default=0)

    def release(self) -> None:
        """Let the held tasks end, including those that start later."""
        (self.folder / "released").touch()

    def is_released(self) -> bool:
        return (self.folder / "released").exists()

    def reset(self) -> None:
        (self.folder / "released").unlink(missing_ok=True)
        (self.folder / "times").write_text("")

    def _append(self, change: int) -> None:
        with (self.folder / "times").open("a") as file:  # One short append is atomic among processes.
            file.write(f"{time.monotonic_ns()} {change}\n")

    def _read_changes(self) -> list[int]:
        """Return the changes to the number of tasks in progress, in the order of their times."""
        *lines, _incomplete = (self.folder / "times").read_text().split("\n")
        entries = sorted(tuple(map(int, line.split())) for line in lines)
        return [change for _, change in entries]


async def wait() -> None:
    with TaskLog.from_environment().record_task():
        await asyncio.sleep(WAIT_S)


async def hold() -> None:
    log = TaskLog.from_environment()
    with log.record_task():
        while not log.is_released():  # noqa: ASYNC110  # Another process releases the task.
            await asyncio.sleep(RELEASE_POLL_S)


def hold_blocking() -> None:
    log = TaskLog.from_environment()
    with log.record_task():
        while not log.is_released():
            time.sleep(RELEASE_POLL_S)
