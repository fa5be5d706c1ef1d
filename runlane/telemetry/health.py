"""The checks behind this process's readiness probe.

A component can register a function that the probe calls. A background loop can instead report each successful
iteration. If the loop's reports stop, the probe reports that the process is not ready.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Final

CHECK_TIMEOUT_S: Final = 5.0
LOOP_TIMEOUT_S: Final = 60.0
"""The progress timeout of a loop that runs every few seconds."""
POLLING_TIMEOUT_S: Final = 150.0
"""The progress timeout of a Temporal worker. A poll on an empty queue takes about a minute."""

Check = Callable[[], Awaitable[Sequence[str]]]
"""Returns problem codes, such as `api_pool.read_only`."""

_checks: Final[list[tuple[str, Check]]] = []
_progressed_at: Final[dict[str, float]] = {}


@contextmanager
def register_check(name: str, check: Check) -> Iterator[None]:
    """Include `check` in this process's readiness probes until the `with` block ends.

    If it raises an error or times out, the probe reports the problem `<name>.unavailable`.
    """
    _checks.append((name, check))
    try:
        yield
    finally:
        _checks.remove((name, check))


def expect_progress(name: str, timeout_s: float = LOOP_TIMEOUT_S) -> AbstractContextManager[None]:
    """Make the readiness probe monitor the background loop `name` until the `with` block ends.

    The loop must call `report_progress(name)` at least every `timeout_s` seconds. Otherwise the probe fails
    with the problem `<name>.stalled`.
    """

    async def check() -> list[str]:
        return [f"{name}.stalled"] if time.monotonic() - _progressed_at[name] > timeout_s else []

    report_progress(name)
    return register_check(name, check)


def report_progress(name: str) -> None:
    """Record a successful iteration of a loop, including one that found no work."""
    _progressed_at[name] = time.monotonic()


async def find_problems() -> list[str]:
    """Run all readiness checks and return the codes of the problems found, sorted.

    Returns `["not_running"]` if no check is registered, because no component is running then.
    """
    if not _checks:
        return ["not_running"]
    results = await asyncio.gather(*(_run_check(name, check) for name, check in _checks))
    return sorted({problem for problems in results for problem in problems})


async def _run_check(name: str, check: Check) -> Sequence[str]:
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            return await check()
    except Exception:  # noqa: BLE001  # Each client library has its own errors, and all mean the same here.
        return [f"{name}.unavailable"]
