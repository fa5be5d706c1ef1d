"""Runlane's tasks and workflows for the parts `waiting`, `steady` and `neighbours`."""

import asyncio
import importlib
import os
import sys
from typing import Any, Final

from pydantic import BaseModel

from benchmarks.peers.queues import task_log
from benchmarks.peers.queues.steady_loads import (
    CHILDREN_AT_ONCE,
    LONG_WAIT_S,
    MORE_WORKFLOWS_VARIABLE,
    QUICK_STEPS,
    RELEASE_VARIABLE,
    THROTTLED_VARIABLE,
    WAIT_S,
)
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


@task(name="bench.long_step")
async def long_step() -> None:
    await asyncio.sleep(LONG_WAIT_S)


def _build_chain(name: str, function: Any, length: int) -> Workflow[Size]:
    workflow = Workflow(name, Size)
    needs: list[Any] = []
    for number in range(length):
        needs = [workflow.step(function, step_id=f"s{number}", needs=needs)]
    return workflow


short = _build_chain("short", empty_step, 3)
quick = _build_chain("quick", empty_step, QUICK_STEPS)
quick_child = _build_chain("quick_child", empty_step, 1)
steps = _build_chain("steps", slow_step, 3)
long = _build_chain("long", long_step, 3)

parallel = Workflow("parallel", Size)
for _step_id in "abc":
    parallel.step(slow_step, step_id=_step_id)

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

quick_parent = Workflow("quick_parent", Size)
_inputs = quick_parent.step(list_inputs, step_id="inputs")
quick_parent.children("children", quick_child, _inputs, concurrency=CHILDREN_AT_ONCE)

fan_out = Workflow("fan_out", Size)


@fan_out.step
async def list_elements(count: int) -> list[int]:
    return list(range(count))


@fan_out.for_each(list_elements)
async def handle_element(element: int) -> int:
    return element


if RELEASE_VARIABLE in os.environ:
    marker = _build_chain(f"release_{os.environ[RELEASE_VARIABLE]}", empty_step, 1)

if THROTTLED_VARIABLE in os.environ:

    @task(name="bench.throttled", rate="1/day", per="key")
    async def throttled(key: int) -> None:
        pass


def _build_other(name: str) -> Workflow[Size]:
    workflow = Workflow(name, Size)
    for number in range(5):

        async def do_nothing() -> None:
            pass

        workflow.step(task(name=f"bench.{name}.s{number}")(do_nothing), step_id=f"s{number}")
    return workflow


for _number in range(int(os.environ.get(MORE_WORKFLOWS_VARIABLE, "0"))):
    globals()[f"other{_number}"] = _build_other(f"other{_number}")
