"""Random deployments and rollbacks while runs wait, loop and owe compensations.

`play` asserts after each event that an engine has done what `fit_model` says. Only the current release has a
worker, so a step that does not fit waits. The cases of a batch are workflows of one application, and share
its deployments, because those take most of the time on real servers.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from typing import Any, Protocol

from tests.support.registry.drawn_versions import (
    ROUNDS,
    UNDO,
    Type,
    Version,
    draw_first_version,
    draw_next_version,
    draw_value,
    write_source,
)
from tests.support.registry.fit_model import ModelRun, fill_defaults

BATCH_SIZE = 10
OUTCOMES = (
    "completed",
    "still waiting",
    "check: fits",
    "check: named",
    "ran with other types",
    "ran after a rollback",
    "ran after waiting",
    "waited",
    "waited after a rollback",
    "looped into another release",
    "compensated by another release",
    "compensation waited",
)
"""What the cases have to contain, or else they prove little."""

Call = tuple[int, str, dict[str, Any]]
"""The number of the release that ran a step, the step, and its function's arguments as JSON."""


class Engine(Protocol):
    """Executes runs. `sources` has the code of each workflow, by its name."""

    async def deploy(self, number: int, sources: Mapping[str, str]) -> set[tuple[str, str]]:
        """Check a new release and then deploy it. Return each run and step that the check has named."""

    async def roll_back(self, number: int) -> set[tuple[str, str]]: ...

    async def start(self, workflow: str, values: dict[str, Any]) -> str: ...

    async def approve(self, run_id: str, step: str) -> None:
        """Approve what the step waits for."""

    async def cancel(self, run_id: str) -> None: ...

    async def settle(self, run_id: str, step: str) -> bool:
        """Return True once a step has completed, or False once it waits without a failure."""

    async def finish(self, run_id: str) -> tuple[str, str | None]:
        """Return the status with which a run ends, and the next run of its loop."""

    def list_calls(self, run_id: str) -> list[Call]: ...


async def play(seeds: range, engine: Engine) -> Counter[str]:
    """Play the cases of one batch. Return how often each of `OUTCOMES` and each kind of change occurred."""
    counts: Counter[str] = Counter()
    cases = [_Case(seed, engine, counts) for seed in seeds]
    random = Random(seeds[0] // BATCH_SIZE)
    rollbacks = random.choice([(3,), (4,), (3, 5), (4, 5)])
    numbers: list[int] = []
    current = 0
    for turn in range(1, 6):
        if is_rollback := turn in rollbacks:
            current = random.choice([each for each in numbers if each != current])
            named = await engine.roll_back(current)
        else:
            current = turn
            numbers.append(current)
            named = await engine.deploy(current, {each.workflow: each.draw_source(current) for each in cases})
        for case in cases:
            case.compare_check(current, named, is_rollback=is_rollback)
        async with asyncio.TaskGroup() as group:
            for case in cases:
                group.create_task(case.move_runs(is_last=turn == 5))
    return counts


@dataclass
class _Run:
    id: str
    model: ModelRun
    calls: list[Call]
    is_due: bool = False
    """Whether its next step needs no further approval."""
    may_wait: bool = False
    """Whether the latest check has named it."""


class _Case:
    def __init__(self, seed: int, engine: Engine, counts: Counter[str]) -> None:
        self.workflow = f"case{seed}"
        self._random = Random(seed)
        self._engine = engine
        self._counts = counts
        self._code = draw_first_version(self._random)
        self._versions: dict[int, Version] = {}
        self._is_rolled_back = False
        self._open: list[_Run] = []

    def draw_source(self, number: int) -> str:
        version = draw_next_version(self._random, self._code, number) if self._versions else self._code
        self._versions[number] = version
        self._counts.update(version.changes)
        return write_source(version, self.workflow)

    def compare_check(self, number: int, named: set[tuple[str, str]], *, is_rollback: bool) -> None:
        self._code = self._versions[number]
        self._is_rolled_back = is_rollback
        for run in self._open:
            expected = {step for step in run.model.remaining if not run.model.fits(step, self._code)}
            actual = {step for run_id, step in named if run_id == run.id}
            with self._explaining(run):
                assert actual == expected, f"The check named {sorted(actual)}, and not {sorted(expected)}."
            run.may_wait = bool(actual)
            self._counts["check: named" if actual else "check: fits"] += 1

    async def move_runs(self, *, is_last: bool) -> None:
        """Start a run, and move each open run by some steps. In the end, each goes as far as it can."""
        random = self._random
        if not is_last:
            values = draw_value(random, self._code, Type("Order")) | {ROUNDS: random.randint(0, 2)}
            run_id = await self._engine.start(self.workflow, values)
            self._open.append(
                _Run(run_id, ModelRun(self._code, fill_defaults(values, self._code, Type("Order"))), [])
            )
        for run in list(self._open):
            with self._explaining(run):
                await self._move(run, 100 if is_last else random.randint(0, 3))
        self._counts["still waiting"] += len(self._open) if is_last else 0

    async def _move(self, run: _Run, moves: int) -> None:
        if run.is_due and await self._settle(run):
            self._counts["ran after waiting"] += 1
        if run in self._open and "quote" in run.model.results and self._random.random() < 0.2:
            await self._cancel(run)
        for _ in range(moves):
            if run.is_due or run not in self._open:
                break
            await self._engine.approve(run.id, str(run.model.next_step))
            await self._settle(run)

    async def _cancel(self, run: _Run) -> None:
        if not run.model.is_cancelled:
            run.model.is_cancelled = True
            await self._engine.cancel(run.id)
            await (self._settle(run) if run.model.next_step else self._finish(run))

    async def _settle(self, run: _Run) -> bool:
        """Compare what becomes of the step that is due, and return whether it has run."""
        code = self._code
        model = run.model
        step = str(model.next_step)
        fits = model.fits(step, code)
        has_run = await self._engine.settle(run.id, step)
        assert has_run or run.may_wait, f"Step {step} waits, but the check has not named its run."
        assert has_run == fits, f"Step {step} should {'run' if fits else 'wait'}."
        run.is_due = not fits
        if fits:
            run.calls.append((code.number, step, model.execute(step, code)))
        self._compare_calls(run)
        is_other = (code.models, code.members) != (model.own.models, model.own.members)
        outcomes = {
            "ran with other types": fits and is_other,
            "ran after a rollback": fits and is_other and self._is_rolled_back,
            "waited": not fits,
            "waited after a rollback": not fits and self._is_rolled_back,
            "compensated by another release": fits and is_other and step == UNDO,
            "compensation waited": not fits and step == UNDO,
        }
        self._counts.update(name for name, has_occurred in outcomes.items() if has_occurred)
        if not model.next_step:
            await self._finish(run)
        return fits

    async def _finish(self, run: _Run) -> None:
        status, next_id = await self._engine.finish(run.id)
        assert status == ("cancelled" if run.model.is_cancelled else "completed")
        self._compare_calls(run)
        values, _ = run.model.results.get("renew", (None, None))
        assert bool(next_id) == bool(values)
        if next_id and values:
            self._counts["looped into another release"] += run.model.own is not self._code
            run.id = next_id
            run.model = ModelRun(self._code, values)
            run.calls = []
            run.may_wait = False
        else:
            self._counts[status] += 1
            self._open.remove(run)

    def _compare_calls(self, run: _Run) -> None:
        actual, expected = (
            json.dumps(each, sort_keys=True) for each in (self._engine.list_calls(run.id), run.calls)
        )
        assert actual == expected, f"The calls were\n{actual}, and not\n{expected}."

    @contextmanager
    def _explaining(self, run: _Run) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            model = run.model
            results = {step: (value, writer.number) for step, (value, writer) in model.results.items()}
            error.add_note(f"{self.workflow} on release {self._code.number}: {model.input}, {results}")
            error.add_note(f"The run began with release {model.own.number}:{write_source(model.own, 'w')}")
            error.add_note(f"The current release:{write_source(self._code, 'w')}")
            raise


def require_variety(counts: Counter[str], names: Sequence[str]) -> None:
    print(*(f"{count:7} {name}" for name, count in sorted(counts.items())), sep="\n")  # noqa: T201
    assert [name for name in names if not counts[name]] == []
