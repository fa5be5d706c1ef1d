"""Execution of one job attempt in its own container.

A background task owns each container, so it is removed even if the caller is cancelled. It holds its slot
until then. A missing image rejects the job without charging an attempt; jobs never wait for a pull.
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
from runlane.protocol import ClaimedJob
from runlane.scanner.children import CHECK_INTERVAL_S, STDERR_TAIL_BYTES
from runlane.scanner.containers import MIB, ContainerSpec
from runlane.scanner.containers.host import ContainerHost
from runlane.scanner.lines import NO_OUTPUT_ERROR, OUTPUT_LIMIT_ERROR, Splitter
from runlane.scanner.programs import How, RunEnd
from runlane.tools.adapters.adapter import Command
from runlane.tools.connectors import Manifest

if TYPE_CHECKING:
    from runlane.scanner.containers.attachment import Attachment

log = structlog.get_logger(__name__)

KILL_PATIENCE_S: Final = 5.0
"""How long a kill waits for the removal, which then continues in the background."""

_WORKPLACE: Final = Path("/tmp")  # noqa: S108  # inside the container


@dataclass(frozen=True, slots=True)
class ContainerRunner:
    """A `Runner` that runs each job in a container."""

    host: ContainerHost
    manifest: Manifest
    timeout_s: float
    """The per-job timeout, counted from the container's start to exclude the wait for a slot."""
    run_id: str

    def workplace(self) -> AbstractAsyncContextManager[Path]:
        return nullcontext(_WORKPLACE)

    def child(self, job: ClaimedJob, timeout_s: float) -> "ContainerRun":
        """Create an execution that uses the runner's timeout instead of `timeout_s`."""
        own = {
            names.CONTAINER_RUN: self.run_id,
            names.CONTAINER_JOB: job.job_id,
            names.CONTAINER_ATTEMPT: str(job.attempt),
        }
        return ContainerRun(self.host, self.manifest, self.timeout_s, {**self.host.labels, **own})


class ContainerRun:
    """The `Running` implementation for containers."""

    def __init__(
        self, host: ContainerHost, manifest: Manifest, timeout_s: float, labels: Mapping[str, str]
    ) -> None:
        self._host = host
        self._manifest = manifest
        self._timeout_s = timeout_s
        self._labels = labels
        self._loop = asyncio.get_running_loop()
        self._killed = asyncio.Event()
        self._output = Splitter(manifest.limits.output_mb * MIB)
        self._stderr = bytearray()
        self._started_at: float | None = None
        self._alive_at = self._loop.time()

    @property
    def is_alive(self) -> bool:
        """Whether the container has produced output recently or has yet to start."""
        silence_s = self._loop.time() - self._alive_at
        return self._started_at is None or silence_s < self._manifest.limits.silence_s + 2 * CHECK_INTERVAL_S

    def kill(self) -> None:
        self._killed.set()

    async def follow(self, command: Command, _folder: Path, on_line: Callable[[bytes], None]) -> RunEnd:
        ended: asyncio.Future[RunEnd] = self._loop.create_future()
        life = self._host.begin(self._live(command, on_line, ended))
        killed = asyncio.create_task(self._killed.wait())
        try:
            any_end: list[asyncio.Future[Any]] = [ended, life, killed]
            await asyncio.wait(any_end, return_when=asyncio.FIRST_COMPLETED)
            if not self._killed.is_set():
                return ended.result() if ended.done() else _of_broken(life)
            await asyncio.wait([life], timeout=KILL_PATIENCE_S)
            return RunEnd(How.KILLED)
        finally:
            killed.cancel()
            self._killed.set()

    async def _live(
        self, command: Command, on_line: Callable[[bytes], None], ended: asyncio.Future[RunEnd]
    ) -> None:
        """Create, run and remove the container. Resolves `ended` before the removal."""
        try:
            image_id = await self._host.image_id(self._manifest)
            await self._host.require_network(self._manifest)
            if not await self._host.places.take(unless=self._killed):
                return _tell(ended, RunEnd(How.KILLED))
        except (Refused, Unavailable) as error:
            return _tell(ended, RunEnd(How.ABSENT, error.detail))
        # Choose the name here, so that the container can be removed even if the create response is lost.
        name = f"runlane-{uuid4().hex}"
        try:
            _tell(ended, await self._make_and_run(name, self._spec(image_id, command), command, on_line))
        except Unavailable as error:
            _tell(ended, RunEnd(How.ABSENT, error.detail))
            self._host.remove_late(name)
        finally:
            await self._host.remove(name)
            self._host.places.give_back()

    async def _make_and_run(
        self, name: str, spec: ContainerSpec, command: Command, on_line: Callable[[bytes], None]
    ) -> RunEnd:
        try:
            await self._host.engine.create(name, spec)
        except Refused as error:
            return RunEnd(How.ABSENT, f"The container could not be created: {error.detail}")
        try:
            return await self._run(name, command, on_line)
        except Refused as error:
            return RunEnd(How.FAILED, f"The container could not be started: {error.detail}")

    def _spec(self, image_id: str, command: Command) -> ContainerSpec:
        limits = self._manifest.limits
        return ContainerSpec(
            image_id=image_id,
            argv=command.argv,
            has_stdin=bool(command.stdin),
            memory_bytes=limits.memory_mb * MIB,
            cpus=limits.cpus,
            pids=limits.pids,
            tmpfs_bytes=limits.tmpfs_mb * MIB,
            network=self._host.network_of(self._manifest),
            labels=self._labels,
        )

    async def _run(self, name: str, command: Command, on_line: Callable[[bytes], None]) -> RunEnd:
        engine = self._host.engine
        attachment = await engine.attach(name, has_stdin=bool(command.stdin))
        writing: asyncio.Task[None] | None = None
        try:
            if self._killed.is_set():
                return RunEnd(How.KILLED)
            await engine.start(name)
            self._started_at = self._alive_at = self._loop.time()
            if command.stdin:
                # Write concurrently: a container that ignores stdin must not block reading.
                writing = asyncio.create_task(attachment.write(command.stdin))
            end = await self._read(attachment, on_line)
            return end if end is not None else await self._await_end(name)
        finally:
            attachment.close()
            if writing is not None:
                await writing

    async def _read(self, attachment: "Attachment", on_line: Callable[[bytes], None]) -> RunEnd | None:
        """Read output until EOF and return None, or return the reason for stopping early."""
        killed = asyncio.create_task(self._killed.wait())
        reading = asyncio.create_task(attachment.read())
        try:
            while True:
                due = self._loop.time() + CHECK_INTERVAL_S
                either: list[asyncio.Future[Any]] = [reading, killed]
                await asyncio.wait(either, timeout=CHECK_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
                if self._loop.time() - due > CHECK_INTERVAL_S:
                    self._alive_at = self._loop.time()  # The worker was stalled, so output may be waiting.
                if self._killed.is_set():
                    return RunEnd(How.KILLED)
                if reading.done():
                    pieces = reading.result()
                    if pieces is None:
                        for line in self._output.rest():
                            on_line(line)
                        return None
                    reading = asyncio.create_task(attachment.read())
                    self._take(pieces, on_line)
                if (end := self._overdue()) is not None:
                    return end
        finally:
            killed.cancel()
            attachment.close()  # Unblocks the reader thread.
            with suppress(asyncio.CancelledError):
                await reading

    def _take(self, pieces: list[tuple[bool, bytes]], on_line: Callable[[bytes], None]) -> None:
        self._alive_at = self._loop.time()
        for is_diagnostics, piece in pieces:
            if is_diagnostics:
                self._stderr += piece
                del self._stderr[:-STDERR_TAIL_BYTES]
                continue
            for line in self._output.feed(piece):
                on_line(line)

    def _overdue(self) -> RunEnd | None:
        """Return a failure if the container has exceeded a limit."""
        now, stderr = self._loop.time(), self._said
        if self._output.is_over:
            return RunEnd(How.FAILED, OUTPUT_LIMIT_ERROR, stderr=stderr)
        if self._started_at is not None and now - self._started_at > self._timeout_s:
            return RunEnd(How.TIMED_OUT, f"The job timed out after {self._timeout_s:g} s.", stderr=stderr)
        if now - self._alive_at > self._manifest.limits.silence_s:
            return RunEnd(How.TIMED_OUT, NO_OUTPUT_ERROR, stderr=stderr)
        return None

    async def _await_end(self, name: str) -> RunEnd:
        """Wait for the exit of a container that has closed its output. Its limits still apply."""
        try:
            while (end := await self._host.engine.wait(name, 2 * CHECK_INTERVAL_S)) is None:
                if self._killed.is_set():
                    return RunEnd(How.KILLED)
                if (overdue := self._overdue()) is not None:
                    return overdue
        except NotFound:
            return RunEnd(How.FAILED, "The container was removed externally.", stderr=self._said)
        if end.is_oom:
            error = f"The container ran out of memory (limit: {self._manifest.limits.memory_mb} MB)."
            return RunEnd(How.FAILED, error, stderr=self._said)
        return RunEnd(How.EXITED, code=end.code, stderr=self._said)

    @property
    def _said(self) -> str:
        return self._stderr.decode(errors="replace").strip()


def _of_broken(life: asyncio.Task[None]) -> RunEnd:
    life.result()
    raise Defect("The container task ended without a result.")


def _tell(ended: asyncio.Future[RunEnd], end: RunEnd) -> None:
    if not ended.done():
        ended.set_result(end)
