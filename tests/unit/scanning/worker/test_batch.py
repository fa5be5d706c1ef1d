"""Probe batches with real child processes: outcomes, limits, crashes and cancellation."""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from uuid import uuid4

import pytest
import structlog.testing

from runlane.core.outcomes import Outcome
from runlane.scanning.catalog import TOOLS
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.tools import Tool
from runlane.scanning.worker import children
from runlane.scanning.worker.batch import BatchSpec, ProbeBatch
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.config import ScanLimits
from runlane.scanning.worker.confinement import marked_processes, read_mark
from tests.support.waiting import WAIT_S, until


@pytest.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    async with Launcher() as launcher:
        yield launcher


def tool(**changes: object) -> Tool:
    return replace(TOOLS["noop"], **changes)  # type: ignore[arg-type] # fields of a tool


def jobs(count: int) -> tuple[ClaimedJob, ...]:
    return tuple(ClaimedJob(f"j{number}", 1, {"host": "h", "kind": "host"}) for number in range(count))


def spec(
    count: int, options: Mapping[str, object] | None = None, *, kind: Tool | None = None, **limits: int
) -> BatchSpec:
    return BatchSpec(kind or tool(), jobs(count), options or {}, f"test/{uuid4()}", ScanLimits(**limits))


def outcomes(results: list[AttemptResult]) -> dict[str, Outcome]:
    return {result.job_id: result.outcome for result in results}


def batch_pids(batch: BatchSpec) -> list[int]:
    return [pid for pid, mark in marked_processes() if mark == batch.mark]


async def run(launcher: Launcher, batch_spec: BatchSpec) -> list[AttemptResult]:
    batch = ProbeBatch(launcher, batch_spec, lambda: None)
    async with asyncio.timeout(WAIT_S):
        await batch.run()
    return batch.take_finished()


async def test_batch_completes_every_job_with_its_records(launcher: Launcher) -> None:
    results = await run(launcher, spec(25, {"records": 3}))

    assert outcomes(results) == {f"j{number}": Outcome.COMPLETED for number in range(25)}
    assert all(result.records == (b'{"number":0}', b'{"number":1}', b'{"number":2}') for result in results)
    assert all(result.complete and result.reachable for result in results)


async def run_in(launcher: Launcher, run_id: str, batch_spec: BatchSpec) -> set[int]:
    """Run a batch of a run, and return the processes that had its mark while they wrote output."""
    pids: set[int] = set()
    watched = replace(batch_spec, run_id=run_id, on_output=lambda *_: pids.update(batch_pids(batch_spec)))
    assert len(await run(launcher, watched)) == len(batch_spec.jobs)
    return pids


class TestProcessReuse:
    @pytest.fixture(autouse=True)
    async def keep_idle_processes(
        self, launcher: Launcher, monkeypatch: pytest.MonkeyPatch
    ) -> AsyncIterator[None]:
        monkeypatch.setattr(children, "IDLE_TIMEOUT_S", 600.0)
        monkeypatch.setattr("runlane.scanning.worker.batch._REUSE_WINDOW_S", 600.0)
        yield
        for child in list(launcher._idle):
            launcher._remove_idle(child).close()

    async def test_next_batch_of_the_run_takes_over_the_process(self, launcher: Launcher) -> None:
        (first,) = await run_in(launcher, "a", spec(2))

        assert await run_in(launcher, "a", spec(2)) == {first}

    async def test_burst_of_short_batches_shares_a_process(
        self, launcher: Launcher, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(children, "START_INTERVAL_S", 600.0)

        first, *others = await asyncio.gather(*(run_in(launcher, "burst", spec(2)) for _ in range(4)))

        assert len(first) == 1
        assert others == [first] * 3

    async def test_burst_of_long_batches_runs_concurrently(self, launcher: Launcher) -> None:
        specs = [replace(spec(1, {"hang_first": 1}), run_id="long") for _ in range(4)]
        batches = [ProbeBatch(launcher, each, lambda: None) for each in specs]

        async with asyncio.TaskGroup() as group:
            for batch in batches:
                group.create_task(batch.run())
            await until(lambda: all(batch_pids(each) for each in specs))
            for batch in batches:
                batch.stop()

    @pytest.mark.parametrize(("run_id", "name"), [("b", "noop"), ("a", "webprobe")])
    async def test_other_run_or_tool_gets_a_new_process(
        self, launcher: Launcher, run_id: str, name: str
    ) -> None:
        (first,) = await run_in(launcher, "a", spec(1))

        assert await run_in(launcher, run_id, spec(1, {"timeout_s": "bad"}, kind=tool(name=name))) - {first}

    @pytest.mark.parametrize("options", [{"fail_first": 1}, {"sleep_ms": 600_000, "timeout_s": 0.1}])
    async def test_process_ends_after_a_failure(self, launcher: Launcher, options: dict[str, object]) -> None:
        (pid,) = await run_in(launcher, "a", spec(1, options))

        assert read_mark(pid) is None

    async def test_process_near_its_deadline_is_not_reused(self, launcher: Launcher) -> None:
        (first,) = await run_in(launcher, "a", spec(1, {"timeout_s": 60}))

        assert await run_in(launcher, "a", spec(1, {"timeout_s": 3_600})) - {first}

    async def test_output_limit_applies_to_each_batch(self, launcher: Launcher) -> None:
        for _ in range(4):
            limited = replace(spec(1, {"records": 1_000}, batch_output_bytes=60_000), run_id="a")
            assert outcomes(await run(launcher, limited)) == {"j0": Outcome.COMPLETED}

    async def test_idle_process_is_killed(self, launcher: Launcher, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(children, "IDLE_TIMEOUT_S", 0.01)
        (pid,) = await run_in(launcher, "a", spec(1))

        await until(lambda: read_mark(pid) is None)

    async def test_oldest_idle_process_makes_room(
        self, launcher: Launcher, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(children, "MAX_IDLE_CHILDREN", 1)
        (oldest,) = await run_in(launcher, "a", spec(1))
        await run_in(launcher, "b", spec(1))

        await until(lambda: read_mark(oldest) is None)


async def test_result_records_command_line(launcher: Launcher) -> None:
    (result,) = await run(launcher, spec(1, {"sleep_ms": 1}))

    line = '{"job":"j0","target":{"host":"h","kind":"host"},"options":{"attempt":1,"sleep_ms":1}}'
    assert result.argv == ("runlane.scanning.probes", "noop", line)


async def test_no_process_is_left_when_the_batch_ends(launcher: Launcher) -> None:
    batch_spec = spec(3)

    await run(launcher, batch_spec)

    assert batch_pids(batch_spec) == []


async def test_retryable_and_fatal_failures_have_different_outcomes(launcher: Launcher) -> None:
    failed = await run(launcher, spec(1, {"fail_first": 1}))
    fatal = await run(launcher, spec(1, {"fatal": "no such thing"}))

    assert [(result.outcome, result.error) for result in failed] == [
        (Outcome.TOOL_FAILED, "Simulated failure.")
    ]
    assert [(result.outcome, result.error) for result in fatal] == [(Outcome.FATAL, "no such thing")]


async def test_tool_receives_attempt_number(launcher: Launcher) -> None:
    batch_spec = replace(
        spec(1, {"fail_first": 1}), jobs=(ClaimedJob("j0", 2, {"host": "h", "kind": "host"}),)
    )

    assert outcomes(await run(launcher, batch_spec)) == {"j0": Outcome.COMPLETED}


async def test_crashing_tool_fails_each_job_with_its_stderr(launcher: Launcher) -> None:
    results = await run(launcher, spec(3, {"exit": 3, "stderr_bytes": 30}, kind=tool(parallelism=1)))

    assert outcomes(results) == {f"j{number}": Outcome.TOOL_FAILED for number in range(3)}
    assert results[0].error == "The tool exited unexpectedly with code 3: " + "x" * 30


async def test_killed_child_loses_only_running_jobs(launcher: Launcher) -> None:
    batch_spec = spec(4, {"hang_first": 1}, kind=tool(parallelism=2))
    retried = [replace(job, attempt=2) for job in batch_spec.jobs[2:]]
    batch_spec = replace(batch_spec, jobs=(*batch_spec.jobs[:2], *retried))
    batch = ProbeBatch(launcher, batch_spec, lambda: None)
    running = asyncio.create_task(batch.run())
    await until(lambda: bool(batch_pids(batch_spec)))

    os.kill(batch_pids(batch_spec)[0], signal.SIGKILL)
    await running

    assert outcomes(batch.take_finished()) == {
        "j0": Outcome.LOST,
        "j1": Outcome.LOST,
        "j2": Outcome.COMPLETED,
        "j3": Outcome.COMPLETED,
    }


async def test_frozen_child_is_killed_after_half_the_heartbeat(launcher: Launcher) -> None:
    results = await run(launcher, spec(1, {"freeze_ms": 600_000}, kind=tool(heartbeat_s=4.0)))

    assert outcomes(results) == {"j0": Outcome.TIMED_OUT}
    assert results[0].error == "The tool stopped producing output."


@pytest.mark.slow
async def test_stalled_worker_does_not_time_out_its_child(launcher: Launcher) -> None:
    batch_spec = spec(1, {"sleep_ms": 7_000}, kind=tool(heartbeat_s=8.0))
    batch = ProbeBatch(launcher, batch_spec, lambda: None)
    running = asyncio.create_task(batch.run())
    await until(lambda: bool(batch_pids(batch_spec)))

    time.sleep(4.5)  # noqa: ASYNC251  # Deliberately stall the event loop.

    async with asyncio.timeout(WAIT_S):
        await running
    assert outcomes(batch.take_finished()) == {"j0": Outcome.COMPLETED}


@pytest.mark.slow
async def test_slow_job_does_not_hit_idle_timeout(launcher: Launcher) -> None:
    results = await run(launcher, spec(1, {"sleep_ms": 6_000}, kind=tool(heartbeat_s=8.0)))

    assert outcomes(results) == {"j0": Outcome.COMPLETED}


async def test_job_timeout_does_not_block_next_job(launcher: Launcher) -> None:
    results = await run(launcher, spec(2, {"sleep_ms": 60_000, "timeout_s": 0.3}, kind=tool(parallelism=1)))

    assert outcomes(results) == {"j0": Outcome.TOOL_FAILED, "j1": Outcome.TOOL_FAILED}
    assert results[0].error == "The job timed out after 0.3 s."


async def test_cancelled_job_is_dropped_and_its_siblings_complete(launcher: Launcher) -> None:
    batch = ProbeBatch(launcher, spec(3, {"sleep_ms": 500, "records": 1}), lambda: None)
    running = asyncio.create_task(batch.run())
    await asyncio.sleep(0)

    assert batch.cancel("j1", 1)
    await running

    assert outcomes(batch.take_finished()) == {"j0": Outcome.COMPLETED, "j2": Outcome.COMPLETED}
    assert batch.open_jobs() == []


async def test_child_confirms_cancellation(launcher: Launcher) -> None:
    started: set[str] = set()
    batch_spec = replace(
        spec(2, {"records": 1, "linger_ms": 600_000}), on_output=lambda job, _: started.add(job)
    )
    batch = ProbeBatch(launcher, batch_spec, lambda: None)
    running = asyncio.create_task(batch.run())
    await until(lambda: started == {"j0", "j1"})

    with structlog.testing.capture_logs() as lines:
        assert batch.cancel("j1", 1)
        await until(lambda: "job_dropped" in {line["event"] for line in lines})

    assert batch.cancel("j0", 1)
    await running
    assert [line["job_id"] for line in lines if line["event"] == "job_dropped"] == ["j1"]


async def test_job_cancelled_before_the_child_starts_is_logged_as_dropped(launcher: Launcher) -> None:
    batch = ProbeBatch(launcher, spec(2), lambda: None)

    with structlog.testing.capture_logs() as lines:
        assert batch.cancel("j1", 1)
        await batch.run()

    assert [line["job_id"] for line in lines if line["event"] == "job_dropped"] == ["j1"]
    assert outcomes(batch.take_finished()) == {"j0": Outcome.COMPLETED}


async def test_cancel_of_another_attempt_changes_nothing(launcher: Launcher) -> None:
    batch = ProbeBatch(launcher, spec(1, {"sleep_ms": 100}), lambda: None)
    running = asyncio.create_task(batch.run())

    assert not batch.cancel("j0", 2)
    await running

    assert outcomes(batch.take_finished()) == {"j0": Outcome.COMPLETED}


async def test_cancelling_last_job_kills_child(launcher: Launcher) -> None:
    batch_spec = spec(2, {"sleep_ms": 600_000})
    batch = ProbeBatch(launcher, batch_spec, lambda: None)
    running = asyncio.create_task(batch.run())
    await until(lambda: bool(batch_pids(batch_spec)))

    batch.cancel("j0", 1)
    batch.cancel("j1", 1)

    async with asyncio.timeout(WAIT_S):
        await running
    assert batch_pids(batch_spec) == []
    assert batch.take_finished() == []


async def test_stop_keeps_finished_jobs_and_abandons_the_rest(launcher: Launcher) -> None:
    finished = asyncio.Event()
    parallelism = TOOLS["noop"].parallelism
    batch = ProbeBatch(launcher, spec(parallelism + 5, {"sleep_ms": 1_000}), finished.set)
    running = asyncio.create_task(batch.run())
    async with asyncio.timeout(WAIT_S):
        await finished.wait()

    batch.stop()
    async with asyncio.timeout(WAIT_S):
        await running

    ended, abandoned = batch.take_finished(), batch.open_jobs()
    assert 1 <= len(ended) <= parallelism
    assert len(ended) + len(abandoned) == parallelism + 5


async def test_output_limit_applies_per_job(launcher: Launcher) -> None:
    results = await run(launcher, spec(2, {"records": 500}, kind=tool(parallelism=1), job_output_bytes=2_000))

    assert outcomes(results) == {"j0": Outcome.COMPLETED, "j1": Outcome.COMPLETED}
    assert all(not result.complete and 1_900 < sum(map(len, result.records)) <= 2_000 for result in results)


async def test_jobs_survive_launcher_crash(launcher: Launcher) -> None:
    batch_spec = spec(2, {"sleep_ms": 400})
    batch = ProbeBatch(launcher, batch_spec, lambda: None)
    running = asyncio.create_task(batch.run())
    await until(lambda: bool(batch_pids(batch_spec)))

    assert launcher.pid is not None
    os.kill(launcher.pid, signal.SIGKILL)
    async with asyncio.timeout(WAIT_S):
        await running

    assert outcomes(batch.take_finished()) == {"j0": Outcome.COMPLETED, "j1": Outcome.COMPLETED}


async def test_jobs_are_rejected_if_tool_cannot_start(launcher: Launcher) -> None:
    results = await run(launcher, spec(2, kind=tool(name="unheard-of")))

    assert outcomes(results) == {"j0": Outcome.REJECTED, "j1": Outcome.REJECTED}
