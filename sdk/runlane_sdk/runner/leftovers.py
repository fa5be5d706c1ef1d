"""What may remain in a handler process after an attempt has ended."""

import asyncio
import resource
import sys
import threading
from typing import Any, Final

SETTLE_S: Final = 0.25  # Time for threads and tasks that are already finishing.
_BACKGROUND_LIBRARIES: Final = ("opentelemetry.", "psycopg_pool.", "sentry_sdk.")
"""Their threads and tasks start on first use, serve the whole process and do none of an item's work."""


def serves_process(runner: threading.Thread | asyncio.Task[Any]) -> bool:
    """Return whether a thread or task belongs to a library that needs it for as long as the process runs."""
    if isinstance(runner, threading.Thread):
        module = getattr(vars(runner).get("_target"), "__module__", "")
    else:
        frame = getattr(runner.get_coro(), "cr_frame", None)
        module = frame.f_globals.get("__name__") if frame else ""
    return str(module).startswith(_BACKGROUND_LIBRARIES)


def read_peak_memory() -> int:
    """Return the most memory that this process has used so far, in bytes."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
