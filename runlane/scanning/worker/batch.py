"""Execution of a batch of jobs: the base class, and its implementation for the probes."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Final

import structlog

from runlane.core.errors import Unavailable
from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.tools import Tool
from runlane.scanning.worker.children import ChildProcess, ChildSpec, ExitInfo, Launcher, call_periodically
from runlane.scanning.worker.config import ScanLimits
from runlane.scanning.worker.confinement import ResourceLimits
from runlane.scanning.worker.lines import (
    NO_OUTPUT_ERROR,
    OUTPUT_LIMIT_ERROR,
    DoneLine,
    InvalidLine,
    ProbeArgv,
    RecordLine,
    append_stderr,
    encode_cancel,
    encode_jobs,
    encode_mark,
    parse_line,
)
from runlane.scanning.worker.tracker import BatchTracker, ProbeTracker

log = structlog.get_logger(__name__)

IDLE_TIMEOUT_FRACTION: Final = 0.5
"""Fraction of the heartbeat timeout after which a silent child is killed, before Temporal gives up on it."""

_LIVENESS_WINDOW_S: Final = 5.0
"""A probe that wrote output this recently counts as responsive. Exceeds its keepalive interval."""

MAX_LAUNCHER_LOSSES: Final = 2
"""Launcher crashes after which the affected jobs are abandoned."""

_BACKSTOP_MARGIN_S: Final = 60.0
"""The extra time, beyond what its jobs may take, after which the launcher kills a probe process."""

_REUSE_WINDOW_S: Final = 30.0
"""How much of `_BACKSTOP_MARGIN_S` a reused probe process may have spent on earlier batches."""


@dataclass(frozen=True, slots=True)
class BatchSpec:
    """The tool, jobs and limits of a batch."""

    tool: Tool
    jobs: tuple[ClaimedJob, ...]
    options: Mapping[str, object] = field(repr=False)
    mark: str
    """Identifies the processes of this batch."""
    limits: ScanLimits = field(default_factory=ScanLimits)
    on_output: Callable[[str, bytes], None] = lambda job_id, line: None
    """Called with the job ID for each line of output."""
    redacted_options: Mapping[str, object] | None = None
    """The options with secret references unresolved, safe to record. Defaults to `options`."""
    run_id: str | None = None
    """If set, the batch may take over a probe process from an earlier batch of this run."""

    @property
    def timeout_s(self) -> float:
        """The timeout of each job, in seconds.

        This is the tool's default timeout, or the `timeout_s` option if that is lower.
        """
        limit = self.options.get("timeout_s")
        if isinstance(limit, int | float) and not isinstance(limit, bool) and limit > 0:
            return min(float(limit), self.tool.timeout_s)
        return self.tool.timeout_s


class ToolBatch(ABC):
    """The base class for running a batch of jobs with one scan tool.

    It calls `on_finished` whenever a job may have finished. Use `take_finished` to collect the results.
    """

    def __init__(self, spec: BatchSpec, tracker: BatchTracker, on_finished: Callable[[], None]) -> None:
        self._spec = spec
        self._tracker = tracker
        self._on_finished = on_finished
        self._loop = asyncio.get_running_loop()
        self._is_stopped = False

    def open_jobs(self) -> list[ClaimedJob]:
        """Return the batch's unfinished jobs. After the batch has stopped, these are the interrupted jobs."""
        return self._tracker.open_jobs()

    def take_finished(self) -> list[AttemptResult]:
        return self._tracker.take_finished()

    def cancel(self, job_id: str, attempt: int) -> bool:
        """Stop a job attempt and discard its records. Return False if it is unknown or has finished."""
        if not self._tracker.has_open_attempt(job_id, attempt):
            return False
        self._cancel_job(job_id)
        return True

    def stop(self) -> None:
        """Kill the tools and abandon unfinished jobs. Idempotent."""
        self._is_stopped = True
        self._kill()

    @property
    @abstractmethod
    def is_alive(self) -> bool:
        """Whether the batch's running tools have produced output recently."""

    @abstractmethod
    async def run(self) -> None:
        """Run until every job has finished or been cancelled, or the batch is stopped."""

    @abstractmethod
    def _cancel_job(self, job_id: str) -> None: ...

    @abstractmethod
    def _kill(self) -> None: ...


class ProbeBatch(ToolBatch):
    """A batch of jobs that all run in one probe process.

    If the process crashes, the jobs that it was running end, and a new process runs the remaining jobs.

    Starting a process often takes longer than running a batch. A process is therefore reused for later
    batches of the same tool and scan run. Different runs never share a process, so their targets and secrets
    stay separate.
    """

    _tracker: ProbeTracker
    _waits_for_exit = False
    """Whether the probe may clean up after its last job. The idle timeout still applies."""

    def __init__(self, launcher: Launcher, spec: BatchSpec, on_finished: Callable[[], None]) -> None:
        tracker = ProbeTracker(spec.jobs, spec.limits.job_output_bytes, spec.timeout_s, spec.tool.parallelism)
        super().__init__(spec, tracker, on_finished)
        self._launcher = launcher
        self._argv = ProbeArgv(
            spec.tool.name, spec.options if spec.redacted_options is None else spec.redacted_options
        )
        self._child: ChildProcess | None = None
        self._last_output_at = self._loop.time()
        self._is_silent = False
        self._launcher_losses = 0
        self._reuse_key = (spec.run_id, spec.tool.name)
        self._is_reusable = spec.run_id is not None and not self._waits_for_exit
        self._pending_cancels: dict[str, float] = {}
        """Cancellation times of the jobs whose cancellation the child has not confirmed yet."""

    @property
    def is_alive(self) -> bool:
        return self._loop.time() - self._last_output_at < _LIVENESS_WINDOW_S

    async def run(self) -> None:
        while not (self._tracker.is_done or self._is_stopped or self._launcher_losses >= MAX_LAUNCHER_LOSSES):
            try:
                child = await self._start_child()
            except Unavailable as error:
                self._tracker.fail_all(Outcome.REJECTED, f"The host cannot start the tool: {error.detail}")
                self._on_finished()
                return
            async with AsyncExitStack() as cleanup:
                await cleanup.enter_async_context(child)
                info = await self._read_output(child)
                if info is None and self._is_reusable and not self._is_stopped:
                    cleanup.pop_all()
                    self._launcher.keep_idle(self._reuse_key, child)
            if info is not None:
                self._handle_crash(child, info)

    async def _start_child(self) -> ChildProcess:
        spec = self._child_spec()
        timeout_s = spec.timeout_s - _REUSE_WINDOW_S
        child = await self._launcher.wait_for_idle(self._reuse_key, timeout_s) if self._is_reusable else None
        if child is None:
            return await self._launcher.launch_with_retries(spec)
        child.write(encode_mark(spec.attempt))
        return child

    def _cancel_job(self, job_id: str) -> None:
        now = self._loop.time()
        if self._child is None:  # The next process never receives the job, so it will not confirm anything.
            log.info("job_dropped", job_id=job_id, after_ms=0)
        else:
            self._pending_cancels[job_id] = now
        self._tracker.on_cancel(job_id, now)
        self._send_cancel(job_id)

    def _child_spec(self) -> ChildSpec:
        tool = self._spec.tool
        rounds = -(-len(self._tracker.open_jobs()) // tool.parallelism)
        return ChildSpec(
            attempt=self._spec.mark,
            timeout_s=rounds * (self._spec.timeout_s + 10.0) + _BACKSTOP_MARGIN_S,
            probe=tool.name,
            output_cap_bytes=self._spec.limits.batch_output_bytes,
            limits=ResourceLimits(address_space_bytes=self._spec.limits.memory_bytes),
        )

    async def _read_output(self, child: ChildProcess) -> ExitInfo | None:
        """Send the batch's jobs to a scanner process, and handle its output.

        Returns the exit status if the process exits. Returns None, leaving the process running, if all jobs
        finish first or the batch was already stopped.
        """
        self._child = child
        self._last_output_at = self._loop.time()
        self._tracker.start_child(self._last_output_at, self._argv.build)
        if self._is_stopped:
            return None
        child.write(encode_jobs(self._tracker.open_jobs(), self._spec.options))
        try:
            with call_periodically(self._check_timeouts):
                async for line in child.lines():
                    self._handle_line(line)
                    if self._tracker.is_done and self._waits_for_exit:
                        child.close_stdin()
                    elif self._tracker.is_done:
                        return None  # The caller kills or keeps the child.
                return await child.wait()
        finally:
            self._child = None

    def _handle_line(self, line: bytes) -> None:
        now = self._loop.time()
        self._last_output_at = now
        match parse_line(line):
            case RecordLine() as record:
                self._spec.on_output(record.job_id, record.record)
                if not self._tracker.on_record(record, now):
                    self._send_cancel(record.job_id)
                    self._on_finished()
            case DoneLine() as done:
                self._spec.on_output(done.job_id, done.summary)
                if (cancelled_at := self._pending_cancels.pop(done.job_id, None)) is not None:
                    log.info("job_dropped", job_id=done.job_id, after_ms=round(1000 * (now - cancelled_at)))
                self._is_reusable &= done.outcome is Outcome.COMPLETED
                self._tracker.on_done(done, now)
                self._on_finished()
            case InvalidLine():
                self._is_reusable = False
                self._tracker.on_invalid_line()

    def _check_timeouts(self, was_paused: bool) -> None:
        if was_paused:
            self._last_output_at = self._loop.time()
            return
        if self._loop.time() - self._last_output_at > self._spec.tool.heartbeat_s * IDLE_TIMEOUT_FRACTION:
            self._is_silent = True
            self._kill()
        overdue = self._tracker.expire(self._loop.time())
        for job_id in overdue:
            self._send_cancel(job_id)
        if overdue:
            self._on_finished()

    def _send_cancel(self, job_id: str) -> None:
        """Ask the scanner process to cancel a job, or kill the process if it has no other job left."""
        self._is_reusable = False
        if self._tracker.is_done:
            self._kill()
        elif self._child is not None:
            self._child.write(encode_cancel(job_id))

    def _kill(self) -> None:
        self._is_reusable = False
        if self._child is not None:
            self._child.kill()

    def _handle_crash(self, child: ChildProcess, info: ExitInfo) -> None:
        if self._is_stopped or self._tracker.is_done:
            return
        if info.lost:
            self._launcher_losses += 1
            return
        outcome, cause = self._classify_crash(child, info)
        log.warning("child_died", tool=self._spec.tool.name, mark=self._spec.mark, cause=cause)
        stderr = child.stderr_tail.decode(errors="replace").strip()
        self._tracker.fail_running(outcome, append_stderr(cause, stderr))
        self._is_silent = False
        self._on_finished()

    def _classify_crash(self, child: ChildProcess, info: ExitInfo) -> tuple[Outcome, str]:
        if child.truncated:
            return Outcome.TOOL_FAILED, OUTPUT_LIMIT_ERROR
        if self._is_silent:
            return Outcome.TIMED_OUT, NO_OUTPUT_ERROR
        if info.wall_exceeded:
            return Outcome.TIMED_OUT, "The tool exceeded the batch timeout."
        if info.code is not None and info.code < 0:
            return Outcome.TOOL_FAILED, f"The tool was killed by signal {-info.code}."
        return Outcome.TOOL_FAILED, f"The tool exited unexpectedly with code {info.code}."
