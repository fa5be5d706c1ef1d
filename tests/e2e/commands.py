"""Running the CLI on a state directory, and finding the processes that it leaves behind."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from runlane.core.processes import python_argv
from tests.support.paths import ROOT


@dataclass(frozen=True, slots=True)
class CommandResult:
    code: int
    out: str
    err: str


@asynccontextmanager
async def start_command(
    folder: Path, *arguments: str, env: Mapping[str, str] = os.environ, python: str | None = None
) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        *python_argv("runlane.cli", *arguments, python=python),
        cwd=ROOT,
        env={**env, "RUNLANE_STATE_DIR": str(folder)},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
            await process.communicate()


async def run_command(
    folder: Path, *arguments: str, env: Mapping[str, str] = os.environ, python: str | None = None
) -> CommandResult:
    async with start_command(folder, *arguments, env=env, python=python) as process:
        return await _wait_for_exit(process)


async def stop_command(process: asyncio.subprocess.Process, signum: signal.Signals) -> CommandResult:
    """Signal a command, and return its exit code and remaining output."""
    process.send_signal(signum)
    return await _wait_for_exit(process)


async def _wait_for_exit(process: asyncio.subprocess.Process) -> CommandResult:
    out, err = await process.communicate()
    return CommandResult(process.returncode or 0, out.decode(), err.decode())


async def wait_for_output(process: asyncio.subprocess.Process, text: str) -> None:
    assert process.stderr is not None
    output = ""
    async for line in process.stderr:
        output += line.decode()
        if text in output:
            return
    pytest.fail(f"The command exited without printing {text!r}. Its output was:\n{output}")


def find_processes(folder: Path) -> list[str]:
    """List processes whose command line or environment contains the directory."""
    processes: list[str] = []
    for process in psutil.process_iter():
        try:
            values = [*process.cmdline(), *process.environ().values()]
        except psutil.Error:
            continue
        if process.pid != os.getpid() and any(str(folder) in value for value in values):
            processes.append(f"{process.pid} {' '.join(process.cmdline())}")
    return processes
