"""Adapters and batches that run small scripts in place of external tools."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from uuid import uuid4

import orjson

from runlane.core.outcomes import Outcome
from runlane.scanning.catalog import TOOLS
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    KeyedRecord,
    LineReader,
    OutputReader,
    PerBatch,
    PerJob,
    ProcessResult,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
)
from runlane.scanning.tools.adapters.options import ToolOptions, integer
from runlane.scanning.tools.adapters.projectdiscovery import read_object
from runlane.scanning.worker.batch import BatchSpec, ToolBatch
from runlane.scanning.worker.config import ScanLimits
from runlane.scanning.worker.confinement import marked_processes
from runlane.scanning.worker.program_batches import PerJobBatch, SharedProcessBatch
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_runners import create_program_batch
from tests.support.waiting import WAIT_S


class JsonLinesReader:
    def feed(self, line: bytes) -> Sequence[RawRecord]:
        return [dict(read_object(line).values)]

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        if result.code:
            return ToolOutcome(failure=f"exit code {result.code}")
        records = ({"file": result.output.decode()},) if result.output is not None else ()
        return ToolOutcome(complete=True, reachable=True, coverage={"all": True}, records=records)


def script_argv(script: str) -> tuple[str, ...]:
    """Run a script with Python, or with the faster-starting shell if it begins with `#!sh`."""
    return ("sh" if script.startswith("#!sh") else "tool", "-c", script)


def per_job_adapter(*scripts: str, output: str | None = None, silence_s: float = 60) -> Adapter:
    def stage(script: str) -> Callable[[ToolJob, ToolOptions, ToolContext], tuple[Command, OutputReader]]:
        def build(job: ToolJob, _options: ToolOptions, context: ToolContext) -> tuple[Command, OutputReader]:
            text = "".join(f"{record['host']}+\n" for record in context.previous_records) or f"{job.host}\n"
            return Command(script_argv(script), text.encode(), output), JsonLinesReader()

        return build

    mode = PerJob(tuple(stage(script) for script in scripts))
    return Adapter((), {"level": integer(1, 5)}, mode, silence_s=silence_s, needs_address=False)


def shared_adapter(script: str, *, silence_s: float = 60) -> Adapter:
    def command(jobs: Sequence[ToolJob], _options: ToolOptions, _context: ToolContext) -> Command:
        return Command(script_argv(script), "".join(f"{job.host}\n" for job in jobs).encode())

    def read(line: bytes) -> KeyedRecord:
        fields = read_object(line)
        return KeyedRecord(fields.text("host", 100), dict(fields.values))

    def conclude(_job: ToolJob, _options: ToolOptions, records: Sequence[RawRecord]) -> ToolOutcome:
        return ToolOutcome(complete=True, reachable=bool(records), coverage={"all": True})

    mode = PerBatch(command, lambda job: job.host, partial(LineReader, read, conclude))
    return Adapter((), {"level": integer(1, 5)}, mode, silence_s=silence_s, needs_address=False)


def make_batch(
    host: ProgramHost,
    adapter: Adapter,
    *names: str,
    options: Mapping[str, object] | None = None,
    parallelism: int = 2,
    on_finished: Callable[[], None] = lambda: None,
    **limits: int,
) -> PerJobBatch | SharedProcessBatch:
    jobs = tuple(ClaimedJob(name, 1, {"host": f"{name}.test", "kind": "host"}) for name in names)
    tool = replace(TOOLS["nmap"], parallelism=parallelism)
    spec = BatchSpec(tool, jobs, options or {}, f"test/{uuid4()}", ScanLimits(**limits))
    return create_program_batch(host, adapter, spec, on_finished)


async def run(batch: ToolBatch) -> dict[str, AttemptResult]:
    async with asyncio.timeout(WAIT_S):
        await batch.run()
    return {result.job_id: result for result in batch.take_finished()}


def outcomes(results: Mapping[str, AttemptResult]) -> dict[str, Outcome]:
    return {job_id: result.outcome for job_id, result in results.items()}


def records(result: AttemptResult) -> list[object]:
    return [orjson.loads(text) for text in result.records]


def batch_pids(batch: PerJobBatch | SharedProcessBatch) -> list[int]:
    mark = batch._spec.mark
    return [pid for pid, value in marked_processes() if value.startswith(mark)]
