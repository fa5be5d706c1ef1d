"""The pipes to a child process are closed exactly once, on either event loop."""

import asyncio
import os
from collections.abc import Callable
from io import FileIO

import pytest
import uvloop

from runlane.scanning.worker import children
from runlane.scanning.worker.children import ChildSpec, ExitInfo, Launcher
from tests.support.descriptors import open_descriptors
from tests.support.waiting import WAIT_S


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_pipes_are_closed_exactly_once(
    new_loop: Callable[[], asyncio.AbstractEventLoop], monkeypatch: pytest.MonkeyPatch
) -> None:
    errors: list[OSError] = []

    class RecordingFile(FileIO):
        def close(self) -> None:
            try:
                super().close()
            except OSError as error:  # uvloop would hide it.
                errors.append(error)

    async def find_leaks() -> set[tuple[int, str]]:
        before = open_descriptors()
        pipes, child_ends = await children._ChildPipes.open()
        pipes.close()
        for descriptor in child_ends:
            os.close(descriptor)
        await pipes.stderr.closed.wait()
        await pipes.stdin.wait_closed()
        return open_descriptors() - before

    monkeypatch.setattr(children, "FileIO", RecordingFile)
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(find_leaks())  # libuv opens descriptors of its own on first use.
        assert runner.run(find_leaks()) == set()

    assert errors == []


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_input_for_a_child_that_has_exited_is_ignored(
    new_loop: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    async def write_after_exit() -> ExitInfo:
        spec = ChildSpec(attempt="test/exited", timeout_s=WAIT_S, argv=["true"])
        async with Launcher() as launcher, await launcher.launch(spec) as child:
            await child.wait()
            child.write(b"too late\n")
            child.close_stdin()
            return await child.wait()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(write_after_exit()) == ExitInfo(0)
