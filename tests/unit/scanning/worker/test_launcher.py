"""The launcher: starting, confining and cleaning up child processes."""

import asyncio
import errno
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop

from runlane.core.errors import Unavailable
from runlane.scanning.worker.children import ChildProcess, ChildSpec, ExitInfo, Launcher
from runlane.scanning.worker.confinement import ResourceLimits, marked_processes, read_mark
from tests.support.descriptors import open_descriptors
from tests.support.waiting import until

pytestmark = pytest.mark.slow

HANG_TIMEOUT_S = 60
LAUNCH_ITERATIONS = range(12)
"""The event loop iterations from the call of `launch` until its request has been sent."""

LEAVE_A_DAEMON = """
import os, time
if os.fork() == 0:
    os.setsid()
    print(os.getpid(), flush=True)
    time.sleep(600)
print("left", flush=True)
time.sleep(0 if input() else 0)
"""

WORKER = """
import asyncio
from runlane.scanning.worker.children import ChildSpec, Launcher

async def main():
    launcher = Launcher()
    children = [
        await launcher.launch(ChildSpec(attempt="orphan", timeout_s=600, probe="noop")),
        await launcher.launch(ChildSpec(attempt="orphan", timeout_s=600,
                                        argv=["sh", "-c", "sleep 600 & wait"])),
    ]
    print(launcher.pid, *(child.pid for child in children), flush=True)
    await asyncio.sleep(600)

asyncio.run(main())
"""


@pytest.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    async with Launcher() as launcher:
        yield launcher


def read_environment(pid: int) -> bytes:
    return Path(f"/proc/{pid}/environ").read_bytes()


def is_gone(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return True
    return state == "Z"


def program(*argv: str, **changes: Any) -> ChildSpec:
    return replace(ChildSpec(attempt="attempt-1", timeout_s=60, argv=argv), **changes)


def probe(**changes: Any) -> ChildSpec:
    return replace(ChildSpec(attempt="attempt-1", timeout_s=60, probe="noop"), **changes)


def job(job_id: str, **options: Any) -> bytes:
    return json.dumps({"job": job_id, "target": {"host": "x"}, "options": options}).encode() + b"\n"


async def read_output(child: ChildProcess) -> list[bytes]:
    return [line async for line in child.lines()]


async def run(
    launcher: Launcher, spec: ChildSpec, data: bytes = b""
) -> tuple[list[bytes], ExitInfo, ChildProcess]:
    async with await launcher.launch(spec) as child:
        child.write(data)
        child.close_stdin()
        lines = await read_output(child)
        return lines, await child.wait(), child


async def test_immediate_close_leaks_no_descriptors() -> None:
    before = open_descriptors()

    async with Launcher():
        pass

    assert open_descriptors() - before == set()


async def test_a_batch_of_jobs_runs_in_a_forked_probe(launcher: Launcher) -> None:
    lines, info, _ = await run(launcher, probe(), job("a") + job("b"))

    assert [json.loads(line)["job"] for line in lines] == ["a", "b"]
    assert info == ExitInfo(0)


async def test_program_streams_and_exit_code_are_forwarded(launcher: Launcher) -> None:
    lines, info, child = await run(
        launcher, program("sh", "-c", "cat; echo last >&2; exit 3"), b"one\ntwo\nthree"
    )

    assert lines == [b"one", b"two", b"three"]
    assert info == ExitInfo(3)
    assert child.stderr_tail == b"last\n"


async def test_arguments_are_not_interpreted_by_a_shell(launcher: Launcher) -> None:
    lines, _, _ = await run(launcher, program("printf", "%s\\n", "$(id)", "; ls", "a  b"))

    assert lines == [b"$(id)", b"; ls", b"a  b"]


async def test_a_missing_program_exits_127_with_the_reason(launcher: Launcher) -> None:
    _, info, child = await run(launcher, program("no-such-tool"))

    assert info == ExitInfo(127)
    assert child.stderr_tail == b"no-such-tool: No such file or directory\n"


async def test_death_by_signal_is_a_negative_code(launcher: Launcher) -> None:
    _, info, _ = await run(launcher, program("sh", "-c", "kill -SEGV $$"))

    assert info == ExitInfo(-signal.SIGSEGV)


async def test_programs_get_a_minimal_environment_with_the_marker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNLANE_TOKEN", "secret")
    async with Launcher() as fresh:
        lines, _, _ = await run(fresh, program("env", env={"HOME": "/nonexistent"}))

    names = {line.split(b"=")[0] for line in lines}
    assert names == {b"PATH", b"LANG", b"TMPDIR", b"HOME", b"RUNLANE_ATTEMPT"}
    assert b"RUNLANE_ATTEMPT=attempt-1" in lines


async def test_forked_probe_exposes_its_marker_but_no_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNLANE_TOKEN", "secret")
    async with Launcher() as fresh, await fresh.launch(probe(attempt="attempt-é")) as child:
        await until(lambda: read_mark(child.pid) == "attempt-é")

        assert b"secret" not in read_environment(child.pid)
        assert (child.pid, "attempt-é") in set(marked_processes())


async def test_only_the_three_standard_descriptors_are_open(launcher: Launcher) -> None:
    async with await launcher.launch(probe()), await launcher.launch(probe()):
        lines, _, _ = await run(launcher, program("sh", "-c", "exec ls /proc/self/fd"))

    assert lines == [b"0", b"1", b"2", b"3"]  # 3 is the directory that ls itself reads


async def test_timeout_sends_sigterm(launcher: Launcher) -> None:
    _, info, _ = await run(launcher, program("sleep", "600", timeout_s=0.1))

    assert info == ExitInfo(-signal.SIGTERM, wall_exceeded=True)


async def test_a_child_that_ignores_sigterm_is_killed_after_the_grace(launcher: Launcher) -> None:
    # The shell needs time to set its trap on a busy machine.
    _, info, _ = await run(
        launcher, program("sh", "-c", "trap '' TERM; while :; do sleep 1; done", timeout_s=4)
    )

    assert info == ExitInfo(-signal.SIGKILL, wall_exceeded=True)


async def test_resource_limits_are_applied(launcher: Launcher) -> None:
    limits = ResourceLimits(address_space_bytes=512 * 1024**2, file_size_bytes=1024**2, open_files=64)
    lines, _, _ = await run(
        launcher, program("sh", "-c", "ulimit -v; ulimit -f; ulimit -n; ulimit -c", limits=limits)
    )

    assert lines == [b"524288", b"2048", b"64", b"0"]


async def test_out_of_memory_child_does_not_affect_siblings(launcher: Launcher) -> None:
    limits = ResourceLimits(address_space_bytes=400 * 1024**2)
    async with await launcher.launch(probe()) as sibling:
        big = program(sys.executable, "-c", "x = bytearray(10**9)", limits=limits)
        _, info, child = await run(launcher, big)

        assert info.code == 1
        assert b"MemoryError" in child.stderr_tail
        assert not sibling.has_ended


async def test_too_much_output_kills_the_child(launcher: Launcher) -> None:
    lines, info, child = await run(launcher, program("yes", output_cap_bytes=1_000_000))

    assert child.truncated
    assert info.code == -signal.SIGKILL
    assert 0 < len(lines) * 2 <= 1_000_000


async def test_a_line_that_is_too_long_kills_the_child(launcher: Launcher) -> None:
    lines, info, child = await run(launcher, program("sh", "-c", "echo first; tr '\\0' x </dev/zero"))

    assert child.truncated
    assert info.code == -signal.SIGKILL
    assert lines == [b"first"]


async def test_only_stderr_tail_is_kept(launcher: Launcher) -> None:
    _, _, child = await run(launcher, program("sh", "-c", "yes | head -c 100000 >&2; echo end >&2"))

    assert len(child.stderr_tail) == 16 * 1024
    assert child.stderr_tail.endswith(b"end\n")


async def test_kill_includes_descendants(launcher: Launcher) -> None:
    async with await launcher.launch(program("sh", "-c", "sleep 600 & echo $!; wait")) as child:
        grandchild = int(await anext(child.lines()))
        child.kill()
        info = await child.wait()

    assert info.code == -signal.SIGKILL
    await until(lambda: is_gone(grandchild))


async def test_process_group_is_killed_when_child_exits(launcher: Launcher) -> None:
    lines, info, _ = await run(launcher, program("sh", "-c", "sleep 600 >/dev/null 2>&1 & echo $!"))

    assert info.code == 0
    await until(lambda: is_gone(int(lines[0])))


async def test_daemonized_descendant_is_killed_when_child_exits(launcher: Launcher) -> None:
    async with (
        await launcher.launch(probe(attempt="another")) as sibling,
        await launcher.launch(program(sys.executable, "-c", LEAVE_A_DAEMON)) as child,
    ):
        output = child.lines()
        daemon = next(int(line) for line in [await anext(output), await anext(output)] if line != b"left")
        child.write(b"go\n")
        await child.wait()

        await until(lambda: is_gone(daemon))
        assert not sibling.has_ended


async def test_output_is_readable_after_exit(launcher: Launcher) -> None:
    async with await launcher.launch(program("seq", "1", "5000")) as child:
        await child.wait()

        assert len(await read_output(child)) == 5000


async def test_leaving_the_context_kills_the_child(launcher: Launcher) -> None:
    async with await launcher.launch(program("sleep", "600")) as child:
        pass

    assert (await child.wait()).code == -signal.SIGKILL


async def test_launcher_survives_unknown_probe(launcher: Launcher) -> None:
    with pytest.raises(Unavailable, match="Unknown probe rubbish"):
        await launcher.launch(probe(probe="rubbish"))

    assert (await run(launcher, probe()))[1] == ExitInfo(0)


async def test_crashed_launcher_is_replaced_and_its_children_killed(launcher: Launcher) -> None:
    spec = program("sh", "-c", "sleep 600 & echo $!; wait")
    async with await launcher.launch(spec) as child:
        grandchild = int(await anext(child.lines()))
        before = launcher.pid
        assert before is not None
        os.kill(before, signal.SIGKILL)

        assert await child.wait() == ExitInfo(None, lost=True)
        await until(lambda: is_gone(child.pid) and is_gone(grandchild))

    assert (await run(launcher, probe()))[1] == ExitInfo(0)
    assert launcher.pid != before


async def yield_to_event_loop(iterations: int) -> None:
    for _ in range(iterations):
        await asyncio.sleep(0)


def kill_unnoticed(launcher: Launcher) -> None:
    """Kill the launcher process and wait for its end without running the event loop."""
    pid = launcher.pid
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    while not is_gone(pid):
        time.sleep(0.01)


@pytest.mark.parametrize("iterations", LAUNCH_ITERATIONS)
async def test_launch_is_retried_if_the_launcher_dies_at_any_point(iterations: int) -> None:
    before = open_descriptors()
    async with Launcher() as launcher, asyncio.timeout(HANG_TIMEOUT_S):
        assert launcher.pid is not None
        os.kill(launcher.pid, signal.SIGSTOP)  # It must not start the child before it is killed.
        launching = asyncio.create_task(launcher.launch_with_retries(program("true")))
        await yield_to_event_loop(iterations)
        kill_unnoticed(launcher)

        async with await launching as child:
            assert await child.wait() == ExitInfo(0)

    await until(lambda: open_descriptors() <= before)


async def test_launcher_crash_is_reported_despite_a_cancelled_launch(launcher: Launcher) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        child = await launcher.launch(probe())
        assert launcher.pid is not None
        os.kill(launcher.pid, signal.SIGSTOP)
        launches = [asyncio.create_task(launcher.launch(probe())) for _ in LAUNCH_ITERATIONS]
        await yield_to_event_loop(100)
        kill_unnoticed(launcher)
        for launching in launches:
            launching.cancel()
            await asyncio.sleep(0)
        await asyncio.gather(*launches, return_exceptions=True)

        assert await child.wait() == ExitInfo(None, lost=True)
        child.close()


async def test_child_processes_exit_when_the_worker_is_killed() -> None:
    worker = await asyncio.create_subprocess_exec(
        sys.executable, "-c", WORKER, stdout=asyncio.subprocess.PIPE, start_new_session=True
    )
    assert worker.stdout is not None
    pids = [int(text) for text in (await worker.stdout.readline()).split()]
    assert len(pids) == 3
    worker.kill()
    await worker.communicate()

    await until(lambda: all(map(is_gone, pids)))
    await until(lambda: "orphan" not in {mark for _, mark in marked_processes()})


async def test_descriptors_do_not_leak(launcher: Launcher) -> None:
    await run(launcher, probe(), job("a"))
    before = open_descriptors()
    for _ in range(10):
        await run(launcher, probe(), job("a"))
        with pytest.raises(Unavailable):
            await launcher.launch(probe(probe="rubbish"))

    await until(lambda: open_descriptors() <= before)


@pytest.mark.parametrize("iterations", LAUNCH_ITERATIONS)
async def test_cancelled_launch_leaves_nothing_behind(launcher: Launcher, iterations: int) -> None:
    async with await launcher.launch(probe()) as sibling:
        before = open_descriptors()
        launching = asyncio.create_task(launcher.launch(program("sleep", "600", attempt="unwanted")))
        for _ in range(iterations):
            await asyncio.sleep(0)
            time.sleep(0.05)  # noqa: ASYNC251  # Lets the reply arrive in the iteration after the request.
        launching.cancel()
        with suppress(asyncio.CancelledError):
            (await launching).close()

        await run(launcher, probe())
        await until(lambda: "unwanted" not in {mark for _, mark in marked_processes()})
        await until(lambda: open_descriptors() <= before)
        assert not sibling.has_ended


@pytest.mark.parametrize("available_pipes", range(3))
async def test_launch_without_free_descriptors_can_be_retried(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch, available_pipes: int
) -> None:
    await run(launcher, probe())
    before = open_descriptors()
    pipes = [os.pipe() for _ in range(available_pipes)]
    with monkeypatch.context() as patch:
        patch.setattr(os, "pipe", Mock(side_effect=[*pipes, OSError(errno.EMFILE, "Too many open files")]))
        with pytest.raises(Unavailable, match="Too many open files"):
            await launcher.launch(probe())

    await until(lambda: open_descriptors() <= before)
    assert (await run(launcher, probe()))[1] == ExitInfo(0)


def test_launcher_works_on_uvloop() -> None:
    async def scenario() -> tuple[list[bytes], ExitInfo, ChildProcess]:
        async with Launcher() as launcher:
            return await run(launcher, program("cat"), b"x" * 200_000 + b"\n")

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        lines, info, _ = runner.run(scenario())

    assert [len(line) for line in lines] == [200_000]
    assert info == ExitInfo(0)
