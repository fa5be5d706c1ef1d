"""Stopping a local installation from outside, even if the process that started it has died."""

import asyncio
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final

from runlane.core.processes import kill_process, python_argv
from runlane.local.embedded.errors import StackBusy, StackError
from runlane.local.embedded.process_monitor import stop_leftover
from runlane.local.embedded.processes import POLL_S
from runlane.local.embedded.state import (
    STOP_GRACE_S,
    ProcessRecord,
    StackState,
    hold_lock,
    lock_holder,
    prepare_folder,
)
from runlane.local.embedded.urls import environment_file

DOWN_TIMEOUT_S: Final = 90.0
"""The time limit of `down`, not counting the time that workers may take to finish their work."""
EXIT_TIMEOUT_S: Final = 5.0


async def down(state_dir: Path) -> list[str]:
    """Stop a local installation, keeping its data, and return the names of the stopped processes.

    Raises:
        StackError: The supervisor did not exit in time.
    """
    if not (state_dir / "state.json").exists():
        return []
    folder = prepare_folder(state_dir)
    running = {name: each for name, each in StackState.load(folder).processes.items() if each.is_alive()}
    timeout_s = DOWN_TIMEOUT_S + sum(max(0, each.stop_grace_s - STOP_GRACE_S) for each in running.values())
    try:
        async with asyncio.timeout(timeout_s):
            await _take_over(folder)
    except TimeoutError as error:
        raise StackError(
            f"The process that supervises Runlane in {folder} did not exit within {timeout_s:g} s. "
            "Stop it manually, then run `runlane down` again."
        ) from error
    return list(running)


async def _take_over(folder: Path) -> None:
    signaled: ProcessRecord | None = None
    while True:
        try:
            with hold_lock(folder):
                await stop_all(folder)
                break
        except StackBusy:
            holder = lock_holder(folder)
            if holder is not None and holder != signaled:
                kill_process(holder.pid, signal.SIGTERM)
                kill_process(holder.pid, signal.SIGCONT)  # For example, after Ctrl-Z.
                signaled = holder
            await asyncio.sleep(POLL_S)
    # The supervisor releases the lock shortly before it stops its fork server and exits.
    with suppress(TimeoutError):
        async with asyncio.timeout(EXIT_TIMEOUT_S):
            while signaled and signaled.is_alive():  # noqa: ASYNC110  # It is not a child of this process.
                await asyncio.sleep(POLL_S)


async def stop_all(folder: Path) -> None:
    """Stop the processes that a dead supervisor has left. The caller must hold the folder's lock."""
    state = StackState.load(folder)
    for name in reversed(state.processes):
        await stop_leftover(state, name)
    environment_file(folder).unlink(missing_ok=True)


async def start_watchdog(folder: Path) -> asyncio.subprocess.Process:
    """Start a watchdog process that stops the local installation if the current process is killed.

    Writing a line to the watchdog's stdin makes it exit without stopping anything.
    """
    argv = python_argv("runlane.local.embedded.watchdog", str(folder))
    return await asyncio.create_subprocess_exec(*argv, stdin=asyncio.subprocess.PIPE, start_new_session=True)
