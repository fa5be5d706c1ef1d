"""The JSON Lines protocol between a batch and a probe process."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from runlane.scanning.catalog import PROBE_NAMES, TOOLS

pytestmark = pytest.mark.slow

FAULTY_PROBE = """
import asyncio, sys
from runlane.scanning.probes.job import ProbeResult, EgressDenied
from runlane.scanning.probes.stream import serve_stream
from runlane.scanning.catalog import TOOLS

async def run_job(job, emit):
    match job.target.host:
        case "crash":
            await emit({"n": 1})
            raise ZeroDivisionError("oops")
        case "refuse":
            async with asyncio.TaskGroup() as group:
                group.create_task(refuse())
        case "huge":
            await emit({"n": "x" * 2_000_000})
            await emit({"n": 2})
        case "stubborn":
            try:
                await asyncio.sleep(600)
            except asyncio.CancelledError:
                await emit({"n": "last words"})
                raise
    return ProbeResult(reachable=True)

async def refuse():
    raise EgressDenied("not there")

sys.exit(serve_stream(TOOLS["noop"], run_job))
"""


class Stream:
    """A line-based client for a probe process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process

    def send(self, *messages: Mapping[str, object] | bytes) -> None:
        assert self.process.stdin is not None
        for message in messages:
            line = message if isinstance(message, bytes) else json.dumps(message).encode()
            self.process.stdin.write(line + b"\n")

    async def receive(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        message = json.loads(await self.process.stdout.readline())
        assert isinstance(message, dict)
        return message

    async def finish(self) -> tuple[list[dict[str, Any]], str]:
        output, errors = await self.process.communicate(b"")
        messages = [json.loads(line) for line in output.splitlines()]
        return [message for message in messages if "tick" not in message], errors.decode()


@asynccontextmanager
async def started(*arguments: str) -> AsyncIterator[Stream]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
    )
    try:
        yield Stream(process)
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


def noop() -> Any:
    return started("-m", "runlane.scanning.probes", "noop")


def faulty() -> Any:
    return started("-c", FAULTY_PROBE)


def job(job_id: str, host: str = "x", **options: Any) -> dict[str, object]:
    return {"job": job_id, "target": {"host": host}, "options": options}


@pytest.mark.parametrize("tool", PROBE_NAMES)
async def test_probe_runs_as_a_module_until_input_ends(tool: str) -> None:
    async with started("-W", "error", "-m", "runlane.scanning.probes", tool) as stream:
        stream.send({"job": "a", "target": {}, "options": {}})
        messages, errors = await stream.finish()

    assert [message["done"]["outcome"] for message in messages] == ["fatal"]
    assert errors == ""
    assert stream.process.returncode == 0


async def test_every_job_ends_exactly_once() -> None:
    async with noop() as stream:
        stream.send(*(job(str(number)) for number in range(50)))
        messages, _ = await stream.finish()

    assert sorted(int(message["job"]) for message in messages) == list(range(50))
    assert all(message["done"]["outcome"] == "completed" for message in messages)


async def test_cancelled_job_reports_only_its_cancellation() -> None:
    async with noop() as stream:
        stream.send(job("a", sleep_ms=600_000), job("b", sleep_ms=600_000), {"cancel": "a"}, {"cancel": "b"})
        messages, _ = await stream.finish()

    dropped = {"outcome": "cancelled"}
    assert messages == [{"job": "a", "done": dropped}, {"job": "b", "done": dropped}]
    assert stream.process.returncode == 0


async def test_cancelling_a_queued_job_does_not_affect_others() -> None:
    parallelism = TOOLS["noop"].parallelism
    async with noop() as stream:
        stream.send(*(job(str(number), sleep_ms=300) for number in range(parallelism + 2)))
        stream.send({"cancel": str(parallelism)}, {"cancel": "unknown"})
        messages, _ = await stream.finish()

    outcomes = {message["job"]: message["done"]["outcome"] for message in messages}
    assert outcomes.pop(str(parallelism)) == "cancelled"
    assert outcomes == {str(number): "completed" for number in (*range(parallelism), parallelism + 1)}


async def test_error_in_one_job_does_not_affect_others() -> None:
    async with faulty() as stream:
        stream.send(job("a", "crash"), job("b"), job("c", "refuse"))
        messages, errors = await stream.finish()

    outcomes = {message["job"]: message["done"] for message in messages if "done" in message}
    assert {"job": "a", "record": {"n": 1}} in messages
    assert (outcomes["a"]["outcome"], outcomes["a"]["error"]) == ("failed", "ZeroDivisionError: oops")
    assert not outcomes["a"]["complete"]
    assert outcomes["b"]["outcome"] == "completed"
    assert (outcomes["c"]["outcome"], outcomes["c"]["error"]) == ("skipped", "not there")
    assert "ZeroDivisionError: oops" in errors


async def test_oversized_record_is_dropped_and_marks_the_result_incomplete() -> None:
    async with faulty() as stream:
        stream.send(job("a", "huge"))
        messages, _ = await stream.finish()

    assert messages[0] == {"job": "a", "record": {"n": 2}}
    assert messages[1]["done"]["outcome"] == "completed"
    assert messages[1]["done"]["complete"] is False


async def test_timeout_of_one_job_does_not_affect_others() -> None:
    async with noop() as stream:
        stream.send(job("slow", sleep_ms=600_000, timeout_s=0.1), job("fast"))
        messages, _ = await stream.finish()

    outcomes = {message["job"]: message["done"] for message in messages}
    assert (outcomes["slow"]["outcome"], outcomes["slow"]["error"]) == (
        "failed",
        "The job timed out after 0.1 s.",
    )
    assert outcomes["fast"]["outcome"] == "completed"


async def test_each_job_has_its_own_timeout() -> None:
    timeouts = {"late": 1.5, "early": 0.1, "middle": 0.8}
    async with noop() as stream:
        stream.send(*(job(name, sleep_ms=600_000, timeout_s=limit) for name, limit in timeouts.items()))
        messages, _ = await stream.finish()

    assert [(message["job"], message["done"]["error"]) for message in messages] == [
        (name, f"The job timed out after {timeouts[name]} s.") for name in ("early", "middle", "late")
    ]


async def test_timeout_of_a_finished_job_does_not_affect_the_next() -> None:
    async with noop() as stream:
        stream.send(job("first", timeout_s=0.05), job("second", sleep_ms=200))
        messages, _ = await stream.finish()

    assert [message["done"]["outcome"] for message in messages] == ["completed", "completed"]


async def test_queued_jobs_run_after_all_running_jobs_time_out() -> None:
    parallelism = TOOLS["noop"].parallelism
    async with noop() as stream:
        stream.send(*(job(str(number), sleep_ms=600_000, timeout_s=0.3) for number in range(parallelism)))
        stream.send(job("queued", sleep_ms=10))
        messages, _ = await stream.finish()

    outcomes = {message["job"]: message["done"]["outcome"] for message in messages}
    assert outcomes.pop("queued") == "completed"
    assert list(outcomes.values()) == ["failed"] * parallelism
    assert messages[0]["job"] != "queued"


async def test_running_job_can_be_cancelled() -> None:
    async with noop() as stream:
        stream.send(job("a", records=1, linger_ms=600_000))
        while "record" not in await stream.receive():
            pass
        stream.send({"cancel": "a"}, job("b", sleep_ms=10))
        messages, _ = await stream.finish()

    outcomes = [(message["job"], message["done"]["outcome"]) for message in messages]
    assert outcomes == [("a", "cancelled"), ("b", "completed")]


async def test_invalid_jobs_are_fatal() -> None:
    invalid: list[dict[str, object]] = [
        {},
        {"target": "x"},
        {"target": {"host": ""}},
        {"target": {"host": "x", "port": 0}},
        {"target": {"host": "x", "port": True}},
        {"target": {"host": "x"}, "options": []},
        {"target": {"host": "x"}, "options": {"timeout_s": -1}},
        {"target": {"host": "x"}, "options": {"timeout_s": "x"}},
        {"target": {"host": "x"}, "options": {"allow": "127.0.0.0/8"}},
        {"target": {"host": "x"}, "options": {"allow": ["127.0.0.0/99"]}},
        {"target": {"host": "x"}, "options": {"resolver": "localhost:53"}},
        {"target": {"host": "x"}, "options": {"resolver": "127.0.0.1"}},
    ]
    async with noop() as stream:
        stream.send(*({"job": str(number), **fields} for number, fields in enumerate(invalid)))
        messages, _ = await stream.finish()

    outcomes = sorted((int(message["job"]), message["done"]["outcome"]) for message in messages)
    assert outcomes == [(number, "fatal") for number in range(len(invalid))]


async def test_invalid_lines_are_ignored() -> None:
    async with noop() as stream:
        stream.send(b"rubbish", b"[" * 100_000, b"", b"null", {"job": 7}, b"\xff\xfe", job("a"))
        messages, errors = await stream.finish()

    assert [message["job"] for message in messages] == ["a"]
    assert "Ignored an invalid or duplicate input line: b'rubbish'" in errors


async def test_ticks_are_sent_while_a_job_runs() -> None:
    async with noop() as stream:
        stream.send(job("a", sleep_ms=600_000))

        assert await stream.receive() == {"tick": 1}
        assert await stream.receive() == {"tick": 2}


async def test_job_finishes_without_waiting_for_more_input() -> None:
    async with noop() as stream:
        for number in ("1", "2"):
            stream.send(job(number))

            assert (await stream.receive())["job"] == number


async def test_probe_exits_when_its_output_is_closed() -> None:
    read_end, write_end = os.pipe()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "runlane.scanning.probes", "noop"),
        stdin=asyncio.subprocess.PIPE,
        stdout=write_end,
        stderr=asyncio.subprocess.PIPE,
    )
    os.close(write_end)
    os.close(read_end)
    await process.communicate(json.dumps(job("a", records=10)).encode() + b"\n")

    assert process.returncode == 1


async def test_slow_reader_loses_no_records() -> None:
    async with noop() as stream:
        stream.send(job("a", records=20_000), job("b", records=20_000))
        await stream.receive()
        messages, _ = await stream.finish()

    assert len(messages) + 1 == 40_002


def test_jobs_may_come_from_a_file(tmp_path: Path) -> None:
    jobs = tmp_path / "jobs.jsonl"
    jobs.write_text(json.dumps(job("a")) + "\n" + json.dumps(job("b")))

    async def scenario() -> bytes:
        with jobs.open() as file:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "runlane.scanning.probes", "noop"),
                stdin=file,
                stdout=asyncio.subprocess.PIPE,
            )
            output, _ = await process.communicate()
            return output

    lines = asyncio.run(scenario()).splitlines()
    assert [json.loads(line)["job"] for line in lines] == ["a", "b"]
