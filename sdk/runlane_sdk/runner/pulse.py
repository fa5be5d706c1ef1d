"""The pulse of a shared process, which stops while a thread keeps Python's global interpreter lock."""

import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from runlane_sdk._transport.protocol import ActivityBoard


class Pulse:
    """Shows the worker that Python code can run, and for which attempt each thread works."""

    def __init__(self, board: ActivityBoard) -> None:
        self._board = board
        self._beat_at = time.monotonic()
        self._resumed_at = 0.0

    def start(self) -> None:
        self._board.write(ActivityBoard.PID, os.getpid())
        threading.Thread(target=self._beat, name="runlane-pulse", daemon=True).start()

    def has_stopped_since(self, moment: float) -> bool:
        return self._is_late() or self._resumed_at > moment

    @contextmanager
    def assign_thread(self, seat: int) -> Iterator[None]:
        """Show that the current thread works for the attempt in `seat`."""
        self._write_owner(seat)
        try:
            yield
        finally:
            self._write_owner(ActivityBoard.NO_SEAT)

    def _write_owner(self, seat: int) -> None:
        if sys.platform == "linux":  # Elsewhere the IDs are too large, and the worker cannot see threads.
            self._board.write(ActivityBoard.thread_owner(threading.get_native_id()), seat + 1)

    def _is_late(self) -> bool:
        return time.monotonic() - self._beat_at > 2 * ActivityBoard.PULSE_INTERVAL_S

    def _beat(self) -> NoReturn:
        while True:
            if self._is_late():
                self._resumed_at = time.monotonic()
            self._beat_at = time.monotonic()
            self._board.write(ActivityBoard.PULSE, self._beat_at)
            time.sleep(ActivityBoard.PULSE_INTERVAL_S)
