"""Runlane's tasks and workflows for the parts `waiting` and `steady`, imported by handler processes."""

import asyncio
import importlib
import os
import sys
from typing import Final

from pydantic import BaseModel

from benchmarks.peers.queues import task_log
from benchmarks.peers.queues.steady_loads import CHILDREN_AT_ONCE, WAIT_S
from runlane_sdk import Workflow, task

LIBRARIES: Final = ("numpy", "pandas", "sklearn.ensemble")
LIBRARIES_VARIABLE: Final = "BENCH_LIBRARIES"
"""The folder from which to import `LIBRARIES`. Without this variable, the application imports none."""

if folder := os.environ.get(LIBRARIES_VARIABLE):
    sys.path.append(folder)
    for library in LIBRARIES:
        importlib.import_module(library)


class Size(BaseModel):
    count: int = 0


@task(name="bench.wait")
async def wait() -> None:
    await task_log.wait()


@task(name="bench.hold_forked")
def hold_forked() -> None:
    task_log.hold_blocking()


@task(name="bench.hold_isolated", isolated=True)
def hold_isolated() -> None:
    task_log.hold_blocking()


@task(name="bench.empty_step")
async def empty_step() -> None:
    pass


@task(name="bench.slow_step")
async def slow_step() -> None:
    await asyncio.sleep(WAIT_S)


held = Workflow("held_step", Size)


@held.step
async def hold() -> None:
    await task_log.hold()


short = Workflow("short", Size)
_first = short.step(empty_step, step_id="first")
_second = short.step(empty_step, step_id="second", needs=[_first])
short.step(empty_step, step_id="third", needs=[_second])

steps = Workflow("steps", Size)
_first = steps.step(slow_step, step_id="first")
_second = steps.step(slow_step, step_id="second", needs=[_first])
steps.step(slow_step, step_id="third", needs=[_second])

signal = Workflow("signal", Size)
_ask = signal.step(empty_step, step_id="ask")
_reply = signal.receive("reply", int, timeout="1h", needs=[_ask])
_timer = signal.wait("timer", f"{WAIT_S}s", needs=[_reply])
signal.step(empty_step, step_id="finish", needs=[_timer])

loop = Workflow("loop", Size)


@loop.repeat
async def count_down(count: int) -> Size | None:
    await asyncio.sleep(WAIT_S)
    return Size(count=count - 1) if count > 1 else None


child = Workflow("child", Size)
child.step(slow_step, step_id="only")

parent = Workflow("parent", Size)


@parent.step
async def list_inputs(count: int) -> list[Size]:
    return [Size()] * count


parent.children("children", child, list_inputs, concurrency=CHILDREN_AT_ONCE)
