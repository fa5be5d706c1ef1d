"""The main loop of the probes, which exchange JSON Lines with the scan worker.

A scanner reads jobs and cancellations. For each job it writes the scan results, followed by a final `done`
line. A cancellation stops its job immediately, and an error affects only its own job. The scanner also writes
periodic `tick` lines to show that its event loop is responsive.
"""

import asyncio
import json
import math
import os
import stat
import sys
import traceback
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from itertools import count
from typing import Final, cast

import orjson

from runlane.core.json_values import JsonValue
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.job import (
    BadInput,
    EgressDenied,
    ProbeJob,
    ProbeOutcome,
    ProbeResult,
    RunJob,
    parse_job,
    unwrap_error,
)
from runlane.scanning.probes.resolver import DnsLookupError, DnsTimeout
from runlane.scanning.tools import Probe, Tool
from runlane.scanning.tools.outcomes import JobReason

TICK_S: Final = 1.0
"""The heartbeat interval. Readers expect a tick at least every two seconds."""

MAX_UNSENT_BYTES: Final = 65_536
"""The output buffer size above which jobs wait for the reader."""

_CHUNK: Final = 65_536


def serve_stream(
    tool: Tool,
    run_job: RunJob,
    source: int = 0,
    sink: int = 1,
    cleanup: Callable[[], Awaitable[None]] | None = None,
    *,
    on_mark: Callable[[str], None] = lambda mark: None,
) -> int:
    """Run the jobs read from file descriptor `source` and write their output to `sink`, then await `cleanup`.

    An input line `{"mark": ...}` identifies the batch whose jobs follow; its value is passed to `on_mark`.

    Returns:
        Exit code 0 when input has ended and all jobs are done, or 1 if the reader closed `sink`.
    """
    code = 0
    try:
        with asyncio.Runner(loop_factory=_choose_loop(tool)) as runner:
            runner.run(_Stream(tool, run_job, sink, on_mark).run(source, cleanup))
    except* BrokenPipeError, ConnectionResetError:
        code = 1
    return code


def _choose_loop(tool: Tool) -> Callable[[], asyncio.AbstractEventLoop] | None:
    if not (isinstance(tool.runner, Probe) and tool.runner.uses_uvloop):
        return None
    import uvloop

    return uvloop.new_event_loop


@dataclass(slots=True)
class _RunningJob:
    task: asyncio.Task[None]
    deadline: float = math.inf
    is_timed_out: bool = False


class _Stream:
    """A loop that reads scan jobs and runs up to `tool.parallelism` of them at once, in order of arrival."""

    # Tasks and the timeout timer are reused across jobs. Creating them for each job would cost more than
    # parsing its input and writing its result.

    def __init__(self, tool: Tool, run_job: RunJob, sink: int, on_mark: Callable[[str], None]) -> None:
        self._tool = tool
        self._on_mark = on_mark
        self._run_job = run_job
        self._waiting: OrderedDict[str, Mapping[str, JsonValue]] = OrderedDict()
        self._running: dict[str, _RunningJob] = {}
        self._has_input = asyncio.Event()
        self._has_input_ended = False
        self._timer: asyncio.TimerHandle | None = None
        self._output = _Output(sink, tool.max_line_bytes)

    async def run(self, source: int, cleanup: Callable[[], Awaitable[None]] | None) -> None:
        async with asyncio.TaskGroup() as group:
            ticker = group.create_task(self._tick())
            group.create_task(self._read_input(source))
            await self._run_jobs()
            await self._output.drain()
            ticker.cancel()
        if cleanup is not None:
            await cleanup()

    async def _read_input(self, source: int) -> None:
        async for lines in _read_lines(source):
            for line in lines:
                self._accept(line)
            self._has_input.set()
        self._has_input_ended = True
        self._has_input.set()

    def _accept(self, line: bytes) -> None:
        try:
            message: JsonValue = _decode(line)
        except ValueError, RecursionError:
            message = None
        fields = message if isinstance(message, dict) else {}
        cancelled, job_id = fields.get("cancel"), fields.get("job")
        if isinstance(cancelled, str):
            self._cancel(cancelled)
        elif isinstance(job_id, str) and job_id not in self._waiting and job_id not in self._running:
            self._waiting[job_id] = fields
        elif isinstance(mark := fields.get("mark"), str):
            self._on_mark(mark)
        else:
            sys.stderr.write(f"Ignored an invalid or duplicate input line: {line[:200]!r}\n")

    def _cancel(self, job_id: str) -> None:
        if job_id in self._running:
            self._running[job_id].task.cancel()
        elif self._waiting.pop(job_id, None) is not None:
            self._report_cancellation(job_id)

    def _report_cancellation(self, job_id: str) -> None:
        self._output.put({"job": job_id, "done": {"outcome": "cancelled"}})

    async def _run_jobs(self) -> None:
        """Run the incoming jobs concurrently, until the input has ended and all jobs are done."""
        slots = asyncio.Semaphore(self._tool.parallelism)
        async with asyncio.TaskGroup() as group:
            while self._waiting or not self._has_input_ended:
                if self._waiting:
                    await slots.acquire()
                    group.create_task(self._work()).add_done_callback(lambda _: slots.release())
                    await asyncio.sleep(0)  # Let the task take its first job.
                else:
                    self._has_input.clear()
                    await self._has_input.wait()

    async def _work(self) -> None:
        task = cast("asyncio.Task[None]", asyncio.current_task())
        # A task that was asked to cancel is not reused, because the request would affect its next job.
        while self._waiting and not task.cancelling():
            job_id, fields = self._waiting.popitem(last=False)
            running = self._running[job_id] = _RunningJob(task)
            try:
                done = await self._attempt(parse_job(job_id, fields, self._tool.timeout_s), running)
            except BadInput as error:
                done = ProbeResult(ProbeOutcome.FATAL, str(error), complete=False)
            except asyncio.CancelledError:
                self._report_cancellation(job_id)
                raise
            finally:
                del self._running[job_id]
            await self._output.write({"job": job_id, "done": done.as_json()})

    async def _attempt(self, job: ProbeJob, running: _RunningJob) -> ProbeResult:
        dropped = 0

        async def emit(record: Mapping[str, object]) -> None:
            nonlocal dropped
            if not await self._output.write({"job": job.id, "record": record}):
                dropped += 1

        running.deadline = running.task.get_loop().time() + job.options.timeout_s
        self._check_timeouts_by(running.deadline)
        try:
            names, address = job.target.unconfirmed, job.target.address
            if names and (note := await Egress(job.options).find_departure(names, address)):
                return ProbeResult(complete=False, reason=JobReason.UNRESOLVED, error=note)
            done = await self._run_job(job, emit)
        except asyncio.CancelledError:
            if not running.is_timed_out or running.task.cancelling() > 1:
                raise
            return _describe_timeout(job)
        except Exception as error:
            # One job's error must not affect the rest of the batch.
            if self._output.is_broken:
                raise
            return _describe_timeout(job) if running.is_timed_out else _classify_error(error)
        if dropped:
            job.omissions.add(f"Records of over {self._tool.max_line_bytes} bytes were dropped: {dropped}.")
            done = replace(done, complete=False)
        return job.omissions.annotate(done)

    def _check_timeouts_by(self, deadline: float) -> None:
        if self._timer is not None:
            if self._timer.when() <= deadline:
                return
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(deadline, self._check_timeouts)

    def _check_timeouts(self) -> None:
        self._timer = None
        now = asyncio.get_running_loop().time()
        for running in self._running.values():
            if running.deadline > now:
                self._check_timeouts_by(running.deadline)
            elif not running.is_timed_out:
                running.is_timed_out = True
                running.task.cancel()

    async def _tick(self) -> None:
        for number in count(1):
            await asyncio.sleep(TICK_S)
            await self._output.write({"tick": number})


def _decode(line: bytes) -> JsonValue:
    try:
        value = orjson.loads(line)
    except orjson.JSONDecodeError:
        value = json.loads(line)  # It accepts lone surrogates and NaN, so that their job can be rejected.
    return cast("JsonValue", value)


def _encode(message: Mapping[str, object]) -> bytes:
    try:
        return orjson.dumps(message)
    except orjson.JSONEncodeError:  # Lone surrogates or huge integers.
        return json.dumps(message, separators=(",", ":")).encode()


def _describe_timeout(job: ProbeJob) -> ProbeResult:
    text = f"The job timed out after {job.options.timeout_s:g} s."
    return ProbeResult(ProbeOutcome.FAILED, text, complete=False)


def _classify_error(error: Exception) -> ProbeResult:
    error = unwrap_error(error)
    if isinstance(error, EgressDenied):
        return ProbeResult(ProbeOutcome.SKIPPED, str(error), complete=False)
    if isinstance(error, BadInput):
        return ProbeResult(ProbeOutcome.FATAL, str(error), complete=False)
    if isinstance(error, DnsLookupError) and not isinstance(error, DnsTimeout):
        return ProbeResult(error=str(error), complete=False, reason=JobReason.UNRESOLVED)
    traceback.print_exception(error, file=sys.stderr)
    return ProbeResult(ProbeOutcome.FAILED, f"{type(error).__name__}: {error}", complete=False)


class _Output:
    """A non-blocking writer of lines. Lines queued in one event loop iteration are written together."""

    def __init__(self, fd: int, max_line_bytes: int) -> None:
        self._fd = fd
        self._max_line_bytes = max_line_bytes
        self._unsent = bytearray()
        self._is_scheduled = False
        self._sent = asyncio.Event()
        self._error: OSError | None = None
        mode = os.fstat(fd).st_mode
        if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
            # Terminals and files may be shared with other programs, so they stay blocking.
            os.set_blocking(fd, False)

    @property
    def is_broken(self) -> bool:
        """Whether the reader has closed the pipe and a write has failed. If so, every later write raises."""
        return self._error is not None

    async def write(self, message: Mapping[str, object]) -> bool:
        """Queue a message as one JSON line, and wait if the buffer is full.

        Returns False if the line is too long and was dropped.
        """
        is_queued = self.put(message)
        if len(self._unsent) > MAX_UNSENT_BYTES or self.is_broken:
            await self.drain()
        return is_queued

    def put(self, message: Mapping[str, object]) -> bool:
        """Queue an output line without waiting. Return False if it is too long and was dropped."""
        line = _encode(message) + b"\n"
        if len(line) > self._max_line_bytes:
            sys.stderr.write(
                f"Dropped an output line of {len(line)} bytes; the limit is {self._max_line_bytes}.\n"
            )
            return False
        self._unsent += line
        if not self._is_scheduled:
            self._is_scheduled = True
            self._sent.clear()
            asyncio.get_running_loop().call_soon(self._send)
        return True

    async def drain(self) -> None:
        """Wait until the buffer is empty, or raise the write error."""
        if self._is_scheduled:
            await self._sent.wait()
        if self._error is not None:
            raise self._error

    def _send(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while self._unsent:
                del self._unsent[: os.write(self._fd, self._unsent)]
        except BlockingIOError:
            loop.add_writer(self._fd, self._send)
            return
        except OSError as error:
            self._error = error
            self._unsent.clear()
        loop.remove_writer(self._fd)
        self._is_scheduled = False
        self._sent.set()


async def _read_lines(fd: int) -> AsyncIterator[list[bytes]]:
    """Read from a file descriptor, and after each read yield a list of the new complete lines."""
    rest = b""
    async for chunk in _read_chunks(fd):
        *lines, rest = (rest + chunk).split(b"\n")
        yield lines
    if rest:
        yield [rest]


async def _read_chunks(fd: int) -> AsyncIterator[bytes]:
    if stat.S_ISREG(os.fstat(fd).st_mode):
        # The event loop cannot poll a regular file, and reading one does not block.
        while chunk := os.read(fd, _CHUNK):
            yield chunk
        return
    reader = asyncio.StreamReader()
    with os.fdopen(fd, "rb", buffering=0, closefd=False) as pipe:
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), pipe
        )
        try:
            while chunk := await reader.read(_CHUNK):
                yield chunk
        finally:
            transport.close()
