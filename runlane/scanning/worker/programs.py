"""The interface for running external programs, and its implementation with local processes."""

import asyncio
import contextlib
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import Final, Protocol

from runlane.core.errors import Unavailable
from runlane.core.files import write_private
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools.adapters.adapter import Adapter, Command
from runlane.scanning.worker.children import (
    CHECK_INTERVAL_S,
    ChildProcess,
    ChildSpec,
    ExitInfo,
    Launcher,
    call_periodically,
)
from runlane.scanning.worker.commands import InstalledCommand
from runlane.scanning.worker.confinement import ResourceLimits
from runlane.scanning.worker.lines import NO_OUTPUT_ERROR, OUTPUT_LIMIT_ERROR

NOT_FOUND_CODE: Final = 127
"""The launcher's exit code for a program that cannot be executed."""

MAX_OUTPUT_FILE_BYTES: Final = 32 * 1024 * 1024


class ExitReason(Enum):
    EXITED = auto()
    TIMED_OUT = auto()  # Exceeded its timeout or stopped producing output.
    FAILED = auto()  # Died from a signal or exceeded a resource limit.
    NOT_STARTED = auto()  # Could not be started on this host.
    LOST = auto()  # The launcher died, through no fault of the program.
    KILLED = auto()  # Cancelled by the worker.


@dataclass(frozen=True, slots=True)
class ExecutionResult:
    reason: ExitReason
    error: str = ""
    code: int = 0
    stderr: str = ""
    output: bytes | None = None
    """Contents of the command's output file, if the program exited on its own and wrote it."""


class ToolExecution(Protocol):
    """One run of a command in a process or container."""

    @property
    def is_alive(self) -> bool:
        """Whether the program has produced output within its idle timeout."""

    def kill(self) -> None:
        """Kill the program and discard its result. Idempotent, and allowed before the start."""

    async def run(self, command: Command, folder: Path, on_line: Callable[[bytes], None]) -> ExecutionResult:
        """Run the command, calling `on_line` for each line of stdout."""


class ToolRunner(Protocol):
    """The interface for running a batch's scan commands, either as local processes or in containers."""

    def work_folder(self) -> AbstractAsyncContextManager[Path]:
        """Provide a private folder for one run of a scan program. Yields the path as the program sees it."""

    def create_execution(self, job: ClaimedJob, timeout_s: float) -> ToolExecution:
        """Prepare to run a scan program for a job, without starting it."""


@dataclass(frozen=True, slots=True)
class ProgramHost:
    """Resources for running external programs on this host."""

    launcher: Launcher
    folder: Path
    """Parent of the programs' private folders."""
    paths: Mapping[str, str] = field(default_factory=dict)
    """Executable paths by program name."""
    versions: Mapping[str, str] = field(default_factory=dict)
    """Versions of the available external tools."""
    commands: Mapping[str, InstalledCommand] = field(default_factory=dict)
    """The installed connectors by slug."""
    intrusive_templates: Mapping[str, list[str]] = field(default_factory=dict)
    """By program name. It changes when the templates are updated."""


@asynccontextmanager
async def private_folder(root: Path) -> AsyncIterator[Path]:
    """Create a temporary folder under `root` and delete it afterwards."""
    folder = await asyncio.to_thread(_make_folder, root)
    try:
        yield folder
    finally:
        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)


def _write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    for name, content in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        write_private(folder / name, content)


def _make_folder(root: Path) -> Path:
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    return Path(tempfile.mkdtemp(dir=root.absolute()))  # The program has another working directory.


@dataclass(frozen=True, slots=True)
class ProgramRunner:
    """A `ToolRunner` that runs each job as a local process."""

    host: ProgramHost
    adapter: Adapter
    mark: str
    output_bytes: int

    def work_folder(self) -> AbstractAsyncContextManager[Path]:
        return private_folder(self.host.folder)

    def create_execution(self, job: ClaimedJob, timeout_s: float) -> ProcessExecution:
        return ProcessExecution(
            self.host, self.adapter, f"{self.mark}/{job.job_id}", timeout_s, self.output_bytes
        )


class ProcessExecution:
    """One run of a scan program as a local process."""

    def __init__(
        self, host: ProgramHost, adapter: Adapter, mark: str, timeout_s: float, output_bytes: int
    ) -> None:
        self._host = host
        self._adapter = adapter
        self._timeout_s = timeout_s
        self._output_bytes = output_bytes
        self._mark = mark
        self._loop = asyncio.get_running_loop()
        self._child: ChildProcess | None = None
        self._received_bytes = 0
        self._last_output_at = self._loop.time()
        self._is_silent = False
        self._is_killed = False

    @property
    def is_alive(self) -> bool:
        return self._loop.time() - self._last_output_at < self._adapter.silence_s + 2 * CHECK_INTERVAL_S

    def kill(self) -> None:
        self._is_killed = True
        if self._child is not None:
            self._child.kill()

    async def run(self, command: Command, folder: Path, on_line: Callable[[bytes], None]) -> ExecutionResult:
        spec = self._child_spec(command, folder)
        await asyncio.to_thread(_write_files, folder, command.files)
        if self._is_killed:
            return ExecutionResult(ExitReason.KILLED)
        try:
            child = await self._host.launcher.launch_with_retries(spec)
        except Unavailable as error:
            return ExecutionResult(ExitReason.NOT_STARTED, f"The host cannot start the tool: {error.detail}")
        async with child:
            info = await self._read(child, command, on_line)
        result = self._classify_exit(child, info)
        if result.reason is not ExitReason.EXITED or command.output is None:
            return result
        output = await asyncio.to_thread(_read_file, folder / command.output)
        if output is not None and len(output) > MAX_OUTPUT_FILE_BYTES:
            return ExecutionResult(ExitReason.FAILED, OUTPUT_LIMIT_ERROR, stderr=result.stderr)
        return replace(result, output=output)

    def _child_spec(self, command: Command, folder: Path) -> ChildSpec:
        name, *arguments = command.argv
        home = Path.home() if self._adapter.needs_home else folder
        return ChildSpec(
            attempt=self._mark,
            timeout_s=self._timeout_s,
            argv=[self._host.paths.get(name, name), *arguments],
            env={"HOME": str(home), "TMPDIR": str(folder), **command.env},
            cwd=str(folder),
            output_cap_bytes=self._output_bytes,
            limits=ResourceLimits(self._adapter.address_space_bytes, self._adapter.data_bytes),
        )

    async def _read(
        self, child: ChildProcess, command: Command, on_line: Callable[[bytes], None]
    ) -> ExitInfo:
        self._child = child
        self._last_output_at = self._loop.time()
        if self._is_killed:
            child.kill()
        child.write(command.stdin)
        child.close_stdin()
        with call_periodically(self._check):
            async for line in child.lines():
                on_line(line)
            return await child.wait()

    def _check(self, was_paused: bool) -> None:
        """Kill the scan program if it has produced no output for too long."""
        now = self._loop.time()
        if self._child is None:
            return
        if was_paused or self._child.received_bytes != self._received_bytes:
            self._received_bytes = self._child.received_bytes
            self._last_output_at = now
        elif now - self._last_output_at > self._adapter.silence_s:
            self._is_silent = True
            self._child.kill()

    def _classify_exit(self, child: ChildProcess, info: ExitInfo) -> ExecutionResult:
        stderr = child.stderr_tail.decode(errors="replace").strip()
        if self._is_killed:
            return ExecutionResult(ExitReason.KILLED)
        if info.lost or info.code is None:
            return ExecutionResult(ExitReason.LOST)
        if child.truncated:
            return ExecutionResult(ExitReason.FAILED, OUTPUT_LIMIT_ERROR, stderr=stderr)
        if self._is_silent:
            return ExecutionResult(ExitReason.TIMED_OUT, NO_OUTPUT_ERROR, stderr=stderr)
        if info.wall_exceeded:
            return ExecutionResult(
                ExitReason.TIMED_OUT, f"The job timed out after {self._timeout_s:g} s.", stderr=stderr
            )
        if info.code == NOT_FOUND_CODE:
            return ExecutionResult(ExitReason.NOT_STARTED, "The host cannot start the tool.", stderr=stderr)
        if info.code < 0:
            return ExecutionResult(
                ExitReason.FAILED, f"The tool was killed by signal {-info.code}.", stderr=stderr
            )
        return ExecutionResult(ExitReason.EXITED, code=info.code, stderr=stderr)


def _read_file(path: Path) -> bytes | None:
    """Read a result file to just beyond its limit. Return None if it is unreadable or not a regular file."""
    with contextlib.suppress(OSError):
        if path.is_file() and not path.is_symlink():
            with path.open("rb") as file:
                return file.read(MAX_OUTPUT_FILE_BYTES + 1)
    return None
