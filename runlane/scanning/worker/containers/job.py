"""Execution of one job attempt in its own container.

A background task removes each container, even if the caller is cancelled. Until it is removed, a container
counts against the worker's limit of concurrent containers.

Images are never pulled. If one is missing, the worker rejects the job; this does not count as one of the
job's retries.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

import structlog

from runlane.core import names
from runlane.core.errors import Defect, NotFound, Refused, Unavailable
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools.adapters.adapter import Command
from runlane.scanning.tools.connectors import ImageManifest
from runlane.scanning.worker.children import CHECK_INTERVAL_S, STDERR_TAIL_BYTES
from runlane.scanning.worker.containers import MIB, ContainerSpec
from runlane.scanning.worker.containers.host import ContainerHost
from runlane.scanning.worker.lines import NO_OUTPUT_ERROR, OUTPUT_LIMIT_ERROR, LineSplitter
from runlane.scanning.worker.programs import ExecutionResult, ExitReason

if TYPE_CHECKING:
    from runlane.scanning.worker.containers.attachment import ContainerStreams

log = structlog.get_logger(__name__)

KILL_TIMEOUT_S: Final = 5.0
"""How long a kill waits for the removal, which then continues in the background."""

_WORK_DIR: Final = Path("/tmp")  # noqa: S108  # inside the container


@dataclass(frozen=True, slots=True)
class ContainerRunner:
    """A `ToolRunner` that runs each job in a container."""

    host: ContainerHost
    manifest: ImageManifest
    timeout_s: float
    """The per-job timeout, counted from the container's start to exclude the wait for a slot."""
    run_id: str

    def work_folder(self) -> AbstractAsyncContextManager[Path]:
        return nullcontext(_WORK_DIR)

    def create_execution(self, job: ClaimedJob, timeout_s: float) -> ContainerExecution:
        """Prepare to run a job in a container, without starting it."""
        job_labels = {
            names.CONTAINER_RUN: self.run_id,
            names.CONTAINER_JOB: job.job_id,
            names.CONTAINER_ATTEMPT: str(job.attempt),
        }
        # `self.timeout_s` takes the place of the `timeout_s` argument.
        return ContainerExecution(
            self.host, self.manifest, self.timeout_s, {**self.host.labels, **job_labels}
        )


class ContainerExecution:
    """One run of a scan tool in a container, from the container's creation to its removal."""

    def __init__(
        self, host: ContainerHost, manifest: ImageManifest, timeout_s: float, labels: Mapping[str, str]
    ) -> None:
        self._host = host
        self._manifest = manifest
        self._timeout_s = timeout_s
        self._labels = labels
        self._loop = asyncio.get_running_loop()
        self._killed = asyncio.Event()
        self._output = LineSplitter(manifest.limits.output_mb * MIB)
        self._stderr = bytearray()
        self._started_at: float | None = None
        self._last_output_at = self._loop.time()

    @property
    def is_alive(self) -> bool:
        """Whether the container has produced output recently or has yet to start."""
        silence_s = self._loop.time() - self._last_output_at
        return self._started_at is None or silence_s < self._manifest.limits.silence_s + 2 * CHECK_INTERVAL_S

    def kill(self) -> None:
        self._killed.set()

    async def run(self, command: Command, _folder: Path, on_line: Callable[[bytes], None]) -> ExecutionResult:
        ended: asyncio.Future[ExecutionResult] = self._loop.create_future()
        lifecycle = self._host.spawn(self._run_lifecycle(command, on_line, ended))
        killed = asyncio.create_task(self._killed.wait())
        try:
            waiters: list[asyncio.Future[Any]] = [ended, lifecycle, killed]
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
            if not self._killed.is_set():
                return ended.result() if ended.done() else _raise_task_error(lifecycle)
            await asyncio.wait([lifecycle], timeout=KILL_TIMEOUT_S)
            return ExecutionResult(ExitReason.KILLED)
        finally:
            killed.cancel()
            self._killed.set()

    async def _run_lifecycle(
        self, command: Command, on_line: Callable[[bytes], None], ended: asyncio.Future[ExecutionResult]
    ) -> None:
        """Create, run and remove the container.

        The result is delivered through the future `ended`, so the caller need not wait for the removal.
        """
        try:
            image_id = await self._host.resolve_image(self._manifest)
            await self._host.require_network(self._manifest)
            if not await self._host.slots.acquire(unless=self._killed):
                return _set_result(ended, ExecutionResult(ExitReason.KILLED))
        except (Refused, Unavailable) as error:
            return _set_result(ended, ExecutionResult(ExitReason.NOT_STARTED, error.detail))
        # Choose the name here, so that the container can be removed even if the create response is lost.
        name = f"runlane-{uuid4().hex}"
        try:
            _set_result(
                ended, await self._create_and_run(name, self._build_spec(image_id, command), command, on_line)
            )
        except Unavailable as error:
            _set_result(ended, ExecutionResult(ExitReason.NOT_STARTED, error.detail))
            self._host.remove_later(name)
        finally:
            await self._host.remove(name)
            self._host.slots.release()

    async def _create_and_run(
        self, name: str, spec: ContainerSpec, command: Command, on_line: Callable[[bytes], None]
    ) -> ExecutionResult:
        try:
            await self._host.engine.create(name, spec)
        except Refused as error:
            return ExecutionResult(
                ExitReason.NOT_STARTED, f"The container could not be created: {error.detail}"
            )
        try:
            return await self._run(name, command, on_line)
        except Refused as error:
            return ExecutionResult(ExitReason.FAILED, f"The container could not be started: {error.detail}")

    def _build_spec(self, image_id: str, command: Command) -> ContainerSpec:
        limits = self._manifest.limits
        return ContainerSpec(
            image_id=image_id,
            argv=command.argv,
            has_stdin=bool(command.stdin),
            memory_bytes=limits.memory_mb * MIB,
            cpus=limits.cpus,
            pids=limits.pids,
            tmpfs_bytes=limits.tmpfs_mb * MIB,
            network=self._host.select_network(self._manifest),
            labels=self._labels,
        )

    async def _run(self, name: str, command: Command, on_line: Callable[[bytes], None]) -> ExecutionResult:
        engine = self._host.engine
        attachment = await engine.attach(name, has_stdin=bool(command.stdin))
        writing: asyncio.Task[None] | None = None
        try:
            if self._killed.is_set():
                return ExecutionResult(ExitReason.KILLED)
            await engine.start(name)
            self._started_at = self._last_output_at = self._loop.time()
            if command.stdin:
                # Write concurrently: a container that ignores stdin must not block reading.
                writing = asyncio.create_task(attachment.write(command.stdin))
            result = await self._read(attachment, on_line)
            return result if result is not None else await self._wait_for_exit(name)
        finally:
            attachment.close()
            if writing is not None:
                await writing

    async def _read(
        self, attachment: ContainerStreams, on_line: Callable[[bytes], None]
    ) -> ExecutionResult | None:
        """Pass the container's output lines to `on_line`.

        Returns None at EOF, or the reason why reading stopped early.
        """
        killed = asyncio.create_task(self._killed.wait())
        reading = asyncio.create_task(attachment.read())
        try:
            while True:
                due = self._loop.time() + CHECK_INTERVAL_S
                waiters: list[asyncio.Future[Any]] = [reading, killed]
                await asyncio.wait(waiters, timeout=CHECK_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
                if self._loop.time() - due > CHECK_INTERVAL_S:
                    self._last_output_at = (
                        self._loop.time()
                    )  # The worker was stalled, so output may be waiting.
                if self._killed.is_set():
                    return ExecutionResult(ExitReason.KILLED)
                if reading.done():
                    chunks = reading.result()
                    if chunks is None:
                        for line in self._output.flush():
                            on_line(line)
                        return None
                    reading = asyncio.create_task(attachment.read())
                    self._handle_output(chunks, on_line)
                if (result := self._check_limits()) is not None:
                    return result
        finally:
            killed.cancel()
            attachment.close()  # Unblocks the reader thread.
            with suppress(asyncio.CancelledError):
                await reading

    def _handle_output(self, chunks: list[tuple[bool, bytes]], on_line: Callable[[bytes], None]) -> None:
        self._last_output_at = self._loop.time()
        for is_stderr, chunk in chunks:
            if is_stderr:
                self._stderr += chunk
                del self._stderr[:-STDERR_TAIL_BYTES]
                continue
            for line in self._output.feed(chunk):
                on_line(line)

    def _check_limits(self) -> ExecutionResult | None:
        """Return a failure if the container has exceeded one of its limits, and otherwise None."""
        now, stderr = self._loop.time(), self._stderr_text
        if self._output.limit_exceeded:
            return ExecutionResult(ExitReason.FAILED, OUTPUT_LIMIT_ERROR, stderr=stderr)
        if self._started_at is not None and now - self._started_at > self._timeout_s:
            return ExecutionResult(
                ExitReason.TIMED_OUT, f"The job timed out after {self._timeout_s:g} s.", stderr=stderr
            )
        if now - self._last_output_at > self._manifest.limits.silence_s:
            return ExecutionResult(ExitReason.TIMED_OUT, NO_OUTPUT_ERROR, stderr=stderr)
        return None

    async def _wait_for_exit(self, name: str) -> ExecutionResult:
        """Wait for a container to exit after it has closed its output, still enforcing its limits."""
        try:
            while (result := await self._host.engine.wait(name, 2 * CHECK_INTERVAL_S)) is None:
                if self._killed.is_set():
                    return ExecutionResult(ExitReason.KILLED)
                if (overdue := self._check_limits()) is not None:
                    return overdue
        except NotFound:
            return ExecutionResult(
                ExitReason.FAILED, "The container was removed externally.", stderr=self._stderr_text
            )
        if result.is_oom:
            error = f"The container ran out of memory (limit: {self._manifest.limits.memory_mb} MB)."
            return ExecutionResult(ExitReason.FAILED, error, stderr=self._stderr_text)
        return ExecutionResult(ExitReason.EXITED, code=result.code, stderr=self._stderr_text)

    @property
    def _stderr_text(self) -> str:
        return self._stderr.decode(errors="replace").strip()


def _raise_task_error(lifecycle: asyncio.Task[None]) -> ExecutionResult:
    lifecycle.result()
    raise Defect("Internal error: the task that runs the container ended without a result.")


def _set_result(ended: asyncio.Future[ExecutionResult], result: ExecutionResult) -> None:
    if not ended.done():
        ended.set_result(result)
