"""Per-job and shared-process batches, with small scripts standing in for external tools."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio

from runlane.core.outcomes import Outcome
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    PerJob,
)
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.programs import ProgramHost
from tests.support.scanner.program_batches import (
    batch_pids,
    make_batch,
    outcomes,
    per_job_adapter,
    records,
    run,
    shared_adapter,
)
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

SLEEP = "import time; time.sleep(600)"
FOUND_THEN_SLEEP = """#!sh
while read -r name; do printf '{"host":"%s","n":1}\\n' "$name"; done
exec sleep 600
"""
WRITES_PROGRESS = "#!sh\nfor n in 1 2 3 4 5 6 7 8 9 10 11 12 13; do sleep 0.5; printf . >&2; done"
ECHO = """
import json, sys
for line in sys.stdin:
    print(json.dumps({"host": line.strip(), "n": 1}))
"""

FAILS_WITH_BAD = """
import sys
names = sys.stdin.read().split()
if "bad.test" in names:
    sys.exit(9)
for name in names:
    print('{"host": "%s"}' % name)
"""
WAITS = """
import os, sys, time
names = sys.stdin.read().split()
open("GATE-seen", "w").close()
while not os.path.exists("GATE"):
    time.sleep(0.02)
for name in names:
    print('{"host": "%s"}' % name)
"""


@pytest_asyncio.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    async with Launcher() as launcher:
        yield launcher


@pytest.fixture
def host(launcher: Launcher, tmp_path: Path) -> ProgramHost:
    return ProgramHost(launcher, tmp_path / "work", {"tool": sys.executable}, {})


@pytest.mark.parametrize("adapter", [per_job_adapter(ECHO), shared_adapter(ECHO)], ids=["per_job", "shared"])
async def test_every_job_has_its_own_records(host: ProgramHost, adapter: Adapter) -> None:
    results = await run(make_batch(host, adapter, "a", "b", "c"))

    assert outcomes(results) == dict.fromkeys("abc", Outcome.COMPLETED)
    assert {name: records(result) for name, result in results.items()} == {
        name: [{"host": f"{name}.test", "n": 1}] for name in "abc"
    }
    assert all(m.complete and m.reachable and m.coverage == {"all": True} for m in results.values())
    assert all(result.argv[:2] == ("tool", "-c") for result in results.values())
    assert list(host.folder.iterdir()) == []


async def test_only_shared_batch_reuses_one_process(host: ProgramHost) -> None:
    script = (
        'import os, sys\nfor l in sys.stdin: print(\'{"host": "%s", "n": %d}\' % (l.strip(), os.getpid()))'
    )

    shared = await run(make_batch(host, shared_adapter(script), "a", "b"))
    apart = await run(make_batch(host, per_job_adapter(script), "a", "b"))

    assert len({str(records(result)[0]["n"]) for result in shared.values()}) == 1  # type: ignore[index]
    assert len({str(records(result)[0]["n"]) for result in apart.values()}) == 2  # type: ignore[index]


@pytest.mark.parametrize(
    "adapter", [per_job_adapter("pass"), shared_adapter("pass")], ids=["per_job", "shared"]
)
async def test_clean_exit_without_output_completes_job(host: ProgramHost, adapter: Adapter) -> None:
    results = await run(make_batch(host, adapter, "a"))

    assert outcomes(results) == {"a": Outcome.COMPLETED}
    assert results["a"].records == ()


@pytest.mark.parametrize("make", [per_job_adapter, shared_adapter], ids=["per_job", "shared"])
async def test_missing_program_rejects_jobs(host: ProgramHost, make: Callable[[str], Adapter]) -> None:
    results = await run(make_batch(replace(host, paths={"tool": "/nowhere/tool"}), make(ECHO), "a", "b"))

    assert outcomes(results) == {"a": Outcome.REJECTED, "b": Outcome.REJECTED}
    assert "No such file" in (results["a"].error or "")


@pytest.mark.parametrize("make", [per_job_adapter, shared_adapter], ids=["per_job", "shared"])
async def test_unreadable_line_is_skipped_and_marks_result_incomplete(
    host: ProgramHost, make: Callable[[str], Adapter]
) -> None:
    script = 'import sys; h = sys.stdin.readline().strip(); print(\'{"host":"%s"}\\n{"host":\\n[]\' % h)'

    result = (await run(make_batch(host, make(script), "a")))["a"]

    assert (result.outcome, result.complete, records(result)) == (
        Outcome.COMPLETED,
        False,
        [{"host": "a.test"}],
    )
    assert result.error == (
        "2 part(s) of the output could not be read: A line of the scan tool's output is not valid JSON."
    )


@pytest.mark.parametrize("make", [per_job_adapter, shared_adapter], ids=["per_job", "shared"])
async def test_timed_out_job_keeps_its_records(host: ProgramHost, make: Callable[[str], Adapter]) -> None:
    results = await run(
        make_batch(host, make(FOUND_THEN_SLEEP), "a", "b", options={"timeout_s": 6}, parallelism=2)
    )

    assert outcomes(results) == {"a": Outcome.TIMED_OUT, "b": Outcome.TIMED_OUT}
    assert {name: records(result) for name, result in results.items()} == {
        name: [{"host": f"{name}.test", "n": 1}] for name in "ab"
    }
    assert (results["a"].error or "").startswith("The job timed out after")


async def test_silent_program_is_killed(host: ProgramHost) -> None:
    for adapter in (per_job_adapter(SLEEP, silence_s=1), shared_adapter(SLEEP, silence_s=1)):
        results = await run(make_batch(host, adapter, "a"))

        assert outcomes(results) == {"a": Outcome.TIMED_OUT}
        assert results["a"].error == "The tool stopped producing output."


async def test_stderr_output_resets_idle_timeout(host: ProgramHost) -> None:
    batch = make_batch(host, per_job_adapter(WRITES_PROGRESS, silence_s=5), "a")

    assert outcomes(await run(batch)) == {"a": Outcome.COMPLETED}


@pytest.mark.parametrize("make", [per_job_adapter, shared_adapter], ids=["per_job", "shared"])
async def test_program_exceeding_output_limit_is_killed(
    host: ProgramHost, make: Callable[[str], Adapter]
) -> None:
    script = "while True: print('{\"host\": \"%s\"}' % ('x' * 60))"

    results = await run(make_batch(host, make(script), "a", batch_output_bytes=50_000))

    assert outcomes(results) == {"a": Outcome.TOOL_FAILED}
    assert results["a"].error == "The tool exceeded its output limit."


async def test_truncated_records_are_reported(host: ProgramHost) -> None:
    script = 'import sys\nh = sys.stdin.readline().strip()\nfor n in range(99): print(\'{"host": "%s"}\' % h)'

    result = (await run(make_batch(host, shared_adapter(script), "a", job_output_bytes=100)))["a"]

    assert (result.outcome, result.complete) == (Outcome.COMPLETED, False)
    assert sum(map(len, result.records)) <= 100
    assert (result.error or "").startswith("The output was truncated after")


async def test_nonzero_exit_fails_job_with_stderr(host: ProgramHost) -> None:
    script = "import sys; sys.stderr.write('no route'); sys.exit(3)"

    results = await run(make_batch(host, per_job_adapter(script), "a"))

    assert (results["a"].outcome, results["a"].error) == (Outcome.TOOL_FAILED, "exit code 3: no route")


async def test_one_bad_job_does_not_fail_shared_batch(host: ProgramHost) -> None:
    script = FAILS_WITH_BAD

    results = await run(make_batch(host, shared_adapter(script), "a", "b", "bad", "c", "d"))

    assert outcomes(results) == {
        **dict.fromkeys("abcd", Outcome.COMPLETED),
        "bad": Outcome.TOOL_FAILED,
    }
    assert all(len(results[name].records) == 1 for name in "abcd")


async def test_stage_receives_records_of_previous_stage(host: ProgramHost) -> None:
    results = await run(make_batch(host, per_job_adapter(ECHO, ECHO), "a"))

    assert records(results["a"]) == [{"host": "a.test+", "n": 1}]


async def test_result_file_is_read_from_the_private_folder_only(host: ProgramHost) -> None:
    write = "open('out', 'w').write('image')"
    link = "import os; os.symlink('/etc/hostname', 'out')"

    written = await run(make_batch(host, per_job_adapter(write, output="out"), "a"))
    linked = await run(make_batch(host, per_job_adapter(link, output="out"), "a"))

    assert records(written["a"]) == [{"file": "image"}]
    assert linked["a"].records == ()


@pytest.mark.parametrize("make", [per_job_adapter, shared_adapter], ids=["per_job", "shared"])
@pytest.mark.parametrize("options", [{"unheard-of": 1}, {"level": 9}, {"level": "-oX"}])
async def test_option_outside_the_schema_is_fatal_and_starts_nothing(
    host: ProgramHost, make: Callable[[str], Adapter], options: Mapping[str, object]
) -> None:
    results = await run(make_batch(host, make(ECHO), "a", options=options))

    assert outcomes(results) == {"a": Outcome.FATAL}
    assert (results["a"].error or "").startswith(f"Invalid option '{next(iter(options))}': ")
    assert not host.folder.exists()


async def test_cancel_kills_only_that_job(host: ProgramHost) -> None:
    batch = make_batch(host, per_job_adapter(FOUND_THEN_SLEEP), "a", "b", parallelism=2)
    running = asyncio.create_task(batch.run())
    await until(lambda: len(batch_pids(batch)) == 2)

    assert batch.cancel("a", 1)
    assert not batch.cancel("a", 1)
    assert not batch.cancel("b", 2)
    await until(lambda: len(batch_pids(batch)) == 1)
    batch.stop()

    async with asyncio.timeout(WAIT_S):
        await running
    assert batch.take_finished() == []
    assert [job.job_id for job in batch.open_jobs()] == ["b"]


@pytest.mark.parametrize("make", [per_job_adapter, shared_adapter], ids=["per_job", "shared"])
@pytest.mark.parametrize("is_stop", [False, True], ids=["cancel", "stop"])
async def test_cancel_during_startup_leaves_no_process(
    host: ProgramHost, make: Callable[[str], Adapter], is_stop: bool
) -> None:
    for iterations in range(12):
        batch = make_batch(host, make(SLEEP), "a")
        running = asyncio.create_task(batch.run())
        for _ in range(iterations):
            await asyncio.sleep(0)

        if is_stop:
            batch.stop()
        else:
            batch.cancel("a", 1)

        async with asyncio.timeout(WAIT_S):
            await running
        assert batch_pids(batch) == []


async def test_stop_keeps_finished_jobs_and_abandons_the_rest(host: ProgramHost) -> None:
    finished = asyncio.Event()
    script = "#!sh\nread -r name; case $name in a.*) exit 0;; esac; exec sleep 600"
    batch = make_batch(host, per_job_adapter(script), "a", "b", on_finished=finished.set)
    running = asyncio.create_task(batch.run())
    async with asyncio.timeout(WAIT_S):
        await finished.wait()

    batch.stop()

    async with asyncio.timeout(WAIT_S):
        await running
    assert [result.job_id for result in batch.take_finished()] == ["a"]
    assert [job.job_id for job in batch.open_jobs()] == ["b"]


async def test_shared_process_discards_only_cancelled_jobs_output(host: ProgramHost) -> None:
    go = host.folder.parent / "go"
    script = WAITS.replace("GATE", str(go))
    batch = make_batch(host, shared_adapter(script), "a", "b")
    running = asyncio.create_task(run(batch))
    await until((go.parent / "go-seen").exists)

    assert batch.cancel("a", 1)
    go.touch()

    results = await running
    assert set(results) == {"b"}
    assert records(results["b"]) == [{"host": "b.test"}]


async def test_cancelling_last_job_kills_shared_process(host: ProgramHost) -> None:
    batch = make_batch(host, shared_adapter(SLEEP), "a", "b")
    running = asyncio.create_task(batch.run())
    await until(lambda: bool(batch_pids(batch)))

    batch.cancel("a", 1)
    assert batch.is_alive
    batch.cancel("b", 1)

    async with asyncio.timeout(WAIT_S):
        await running
    assert batch_pids(batch) == []
    assert batch.take_finished() == []


@pytest.mark.parametrize("adapter", [per_job_adapter(ECHO), shared_adapter(ECHO)], ids=["per_job", "shared"])
async def test_jobs_survive_launcher_crash(host: ProgramHost, adapter: Adapter) -> None:
    gate = host.folder.parent / "gate"
    wait = WAITS.replace("GATE", str(gate))
    batch = make_batch(
        host, per_job_adapter(wait) if isinstance(adapter.execution, PerJob) else shared_adapter(wait), "a"
    )
    running = asyncio.create_task(run(batch))
    await until((gate.parent / "gate-seen").exists)

    assert host.launcher.pid is not None
    os.kill(host.launcher.pid, 9)
    gate.touch()

    assert outcomes(await running) == {"a": Outcome.COMPLETED}


async def test_program_gets_private_folder_and_minimal_environment(
    host: ProgramHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RUNLANE_TOKEN", "secret")
    script = "import json, os; print(json.dumps({'cwd': os.getcwd(), **os.environ}))"

    environment = records((await run(make_batch(host, per_job_adapter(script), "a")))["a"])[0]

    assert isinstance(environment, dict)
    assert environment["cwd"] == environment["HOME"] == environment["TMPDIR"]
    assert Path(environment["cwd"]).parent == host.folder
    assert set(environment) <= {"cwd", "HOME", "TMPDIR", "PATH", "LANG", "RUNLANE_ATTEMPT", "LC_CTYPE"}
