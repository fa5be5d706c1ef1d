"""The main loop of the built-in scanners (probes), which exchange JSON Lines with the scan worker.

They read jobs and cancellations, and write scan records and outcomes. A cancellation stops its job
immediately, and the `done` line is always a job's last. An error affects only its own job. Periodic `tick`
lines show that the event loop is responsive.
"""

import asyncio
import json
import os
import stat
import sys
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import replace
from itertools import count
from typing import Final

import orjson

from runlane.core.json_values import JsonValue
from runlane.probes.job import BadInput, EgressDenied, ProbeJob, ProbeOutcome, ProbeResult, RunJob, parse_job
from runlane.probes.resolver import DnsLookupError, DnsTimeout
from runlane.tools import Tool
from runlane.tools.outcomes import JobReason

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
        asyncio.run(_Stream(tool, run_job, sink, on_mark).run(source, cleanup))
    except* (BrokenPipeError, ConnectionResetError):
        code = 1
    return code


class _Stream:
    def __init__(self, tool: Tool, run_job: RunJob, sink: int, on_mark: Callable[[str], None]) -> None:
        self._tool = tool
        self._on_mark = on_mark
        self._run_job = run_job
        self._slots = asyncio.Semaphore(tool.parallelism)
        self._jobs: dict[str, asyncio.Task[None]] = {}
        self._output = _Output(sink, tool.max_line_bytes)

    async def run(self, source: int, cleanup: Callable[[], Awaitable[None]] | None) -> None:
        async with asyncio.TaskGroup() as group:
            ticker = group.create_task(self._tick())
            async for line in _read_lines(source):
                self._accept(line, group)
            while self._jobs:
                await asyncio.wait(self._jobs.values())
            await self._output.drain()
            ticker.cancel()
        if cleanup is not None:
            await cleanup()

    def _accept(self, line: bytes, group: asyncio.TaskGroup) -> None:
        try:
            message: JsonValue = _decode(line)
        except (ValueError, RecursionError):
            message = None
        fields = message if isinstance(message, dict) else {}
        cancelled, job_id = fields.get("cancel"), fields.get("job")
        if isinstance(cancelled, str):
            if cancelled in self._jobs:
                self._jobs[cancelled].cancel()
        elif isinstance(job_id, str) and job_id not in self._jobs:
            task = group.create_task(self._work(job_id, fields))
            self._jobs[job_id] = task
            task.add_done_callback(lambda finished: self._on_job_done(job_id, finished))
        elif isinstance(mark := fields.get("mark"), str):
            self._on_mark(mark)
        else:
            sys.stderr.write(f"Ignored an invalid or duplicate input line: {line[:200]!r}\n")

    def _on_job_done(self, job_id: str, finished: asyncio.Task[None]) -> None:
        del self._jobs[job_id]
        if finished.cancelled():  # Reported here because a task cancelled before it starts runs no code.
            self._output.put({"job": job_id, "done": {"outcome": "cancelled"}})

    async def _work(self, job_id: str, fields: Mapping[str, JsonValue]) -> None:
        async with self._slots:
            try:
                job = parse_job(job_id, fields, self._tool.timeout_s)
            except BadInput as error:
                done = ProbeResult(ProbeOutcome.FATAL, str(error), complete=False)
            else:
                done = await self._attempt(job)
            await self._output.write({"job": job_id, "done": done.as_json()})

    async def _attempt(self, job: ProbeJob) -> ProbeResult:
        dropped = 0

        async def emit(record: Mapping[str, object]) -> None:
            nonlocal dropped
            if not await self._output.write({"job": job.id, "record": record}):
                dropped += 1

        limit = asyncio.timeout(job.options.timeout_s)
        try:
            async with limit:
                done = await self._run_job(job, emit)
        except Exception as error:
            # One job's error must not affect the rest of the batch.
            if self._output.is_broken:
                raise
            if limit.expired():
                text = f"The job timed out after {job.options.timeout_s:g} s."
                return ProbeResult(ProbeOutcome.FAILED, text, complete=False)
            return _classify_error(error)
        return replace(done, complete=False) if dropped else done

    async def _tick(self) -> None:
        for number in count(1):
            await asyncio.sleep(TICK_S)
            await self._output.write({"tick": number})


def _decode(line: bytes) -> JsonValue:
    value: JsonValue
    try:
        value = orjson.loads(line)
    except orjson.JSONDecodeError:
        value = json.loads(line)  # It accepts lone surrogates and NaN, so that their job can be rejected.
    return value


def _encode(message: Mapping[str, object]) -> bytes:
    try:
        return orjson.dumps(message)
    except orjson.JSONEncodeError:  # Lone surrogates or huge integers.
        return json.dumps(message, separators=(",", ":")).encode()


def _classify_error(error: Exception) -> ProbeResult:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, EgressDenied):
        return ProbeResult(ProbeOutcome.SKIPPED, str(error), complete=False)
    if isinstance(error, BadInput):
        return ProbeResult(ProbeOutcome.FATAL, str(error), complete=False)
    if isinstance(error, DnsLookupError) and not isinstance(error, DnsTimeout):
        return ProbeResult(error=str(error), complete=False, reason=JobReason.UNRESOLVED)
    traceback.print_exception(error, file=sys.stderr)
    return ProbeResult(ProbeOutcome.FAILED, f"{type(error).__name__}: {error}", complete=False)


class _Output:
    """A non-blocking line writer that batches the lines of each event loop iteration."""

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
        """Whether the process that reads this output has closed it, in which case every write raises."""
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


async def _read_lines(fd: int) -> AsyncIterator[bytes]:
    rest = b""
    async for chunk in _read_chunks(fd):
        *lines, rest = (rest + chunk).split(b"\n")
        for line in lines:
            yield line
    if rest:
        yield rest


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
