"""A scanner that only simulates a tool's delays, output and failures, for benchmarks and tests."""

import asyncio
import os
import signal
import sys
import time
from typing import Final

from runlane.scanning.probes.job import BadInput, Emit, ProbeJob, ProbeOutcome, ProbeResult
from runlane.scanning.tools import Category, FanOut, Probe, RateControl, Tool
from runlane.scanning.tools.adapters.options import integer, strict


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Simulate a job. The options apply in this order.

    - `hang_first`: wait indefinitely while the option `attempt` is at most this number.
    - `sleep_ms`: wait.
    - `freeze_ms`: block the whole process, including its heartbeat.
    - `stderr_bytes`, `records`: write that many bytes to standard error, then emit that many records.
    - `linger_ms`: wait again.
    - `hold`: if the job is for this host, wait for SIGUSR1.
    - `exit`: exit the process with this code.
    - `fatal`: fail permanently with this message.
    - `fail_first`: fail while the option `attempt` is at most this number.
    - `data`: any value, which is ignored.
    """
    options = job.options
    attempt = options.integer("attempt", 1, 1, 2**31)
    if attempt <= options.integer("hang_first", 0, 0, 2**31):
        await asyncio.Event().wait()
    if sleep_ms := options.integer("sleep_ms", 0, 0, 86_400_000):
        await asyncio.sleep(sleep_ms / 1_000)
    if freeze_ms := options.integer("freeze_ms", 0, 0, 86_400_000):
        time.sleep(freeze_ms / 1_000)  # noqa: ASYNC251  # Blocking is intended.
    if stderr_bytes := options.integer("stderr_bytes", 0, 0, 100_000_000):
        sys.stderr.write("x" * stderr_bytes)
        sys.stderr.flush()
    for number in range(options.integer("records", 0, 0, 10_000_000)):
        await emit({"number": number})
    if linger_ms := options.integer("linger_ms", 0, 0, 86_400_000):
        await asyncio.sleep(linger_ms / 1_000)
    if options.text("hold") == job.target.host:
        await _wait_for_release()
    if code := options.integer("exit", 0, 0, 255):
        os._exit(code)
    if fatal := options.text("fatal"):
        raise BadInput(fatal)
    if attempt <= options.integer("fail_first", 0, 0, 2**31):
        return ProbeResult(ProbeOutcome.FAILED, "Simulated failure.", complete=False, reachable=True)
    return ProbeResult(reachable=True)


async def _wait_for_release() -> None:
    released = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, released.set)
    await released.wait()


_OPTIONS: Final = {
    **dict.fromkeys(("sleep_ms", "freeze_ms", "linger_ms"), integer(0, 86_400_000)),
    **dict.fromkeys(("hold", "fatal"), strict(str)),
    **dict.fromkeys(("fail_first", "hang_first"), integer(0, 2**31)),
    "stderr_bytes": integer(0, 100_000_000),
    "records": integer(0, 10_000_000),
    "exit": integer(0, 255),
    "data": strict(object),
}

TOOL: Final = Tool(
    "noop",
    Category.BENCH,
    FanOut.TARGETS,
    Probe(run_job, _OPTIONS),
    lab=None,
    timeout_s=25_200,
    parallelism=100,
    max_batch=100,
    rate_control=RateControl.PASSIVE,
)
