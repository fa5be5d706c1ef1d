"""The loads of runs that wait. Runlane and Temporal each implement their workflows under the same names."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from benchmarks.waiting import repeat

WAIT_S: Final = 3
"""The duration of a slow step, of the wait for a signal, and of a timer."""
LONG_WAIT_S: Final = 60
QUICK_STEPS: Final = 10
CHILDREN_AT_ONCE: Final = 100

MORE_WORKFLOWS_VARIABLE: Final = "BENCH_MORE_WORKFLOWS"
RELEASE_VARIABLE: Final = "BENCH_RELEASE"
THROTTLED_VARIABLE: Final = "BENCH_THROTTLED"
"""These add workflows and tasks to Runlane's application."""

Execute = Callable[[str, int], Awaitable[object]]
"""Runs the workflow of a name to its end. The number is its input: how many steps or children it has."""


@dataclass(frozen=True, slots=True)
class SteadyLoad:
    label: str
    workflow: str
    runs: int
    """For a parent, the children of a single run."""
    at_once: int
    steps: int = 1
    """The input of each run, and the multiple of `WAIT_S` over which the first runs start."""

    async def run(self, execute: Execute, runs: int) -> None:
        """Spread the first starts over one run's duration, and then replace each run that ends."""
        if self.workflow.endswith("parent"):
            await execute(self.workflow, runs)
            return
        # The steps of a loop are all alike, so the duration of one is enough to spread them.
        ramp_up_s = WAIT_S if self.workflow == "loop" else WAIT_S * self.steps
        await repeat(partial(execute, self.workflow, self.steps), runs, self.at_once, ramp_up_s)


LOADS: Final = {
    "steps_30": SteadyLoad(f"Three steps of {WAIT_S} s, 30 runs at once", "steps", 90, 30, steps=3),
    "steps_200": SteadyLoad(f"Three steps of {WAIT_S} s, 200 runs at once", "steps", 400, 200, steps=3),
    "signal": SteadyLoad("A signal and a timer", "signal", 90, 30, steps=2),
    "loop": SteadyLoad(f"A loop of five steps of {WAIT_S} s", "loop", 60, 30, steps=5),
    "children": SteadyLoad("Each of 200 children", "parent", 200, CHILDREN_AT_ONCE),
    "quick_children": SteadyLoad("Each of 200 children with an empty step", "quick_parent", 200, 1),
    "quick": SteadyLoad("Ten empty steps, 16 runs at once", "quick", 160, 16, steps=0),
    "parallel": SteadyLoad(f"Three parallel steps of {WAIT_S} s, 30 runs at once", "parallel", 150, 30),
    "long": SteadyLoad(f"Three steps of {LONG_WAIT_S} s, 200 runs at once", "long", 200, 200, steps=10),
}
