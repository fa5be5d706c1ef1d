"""The definitions and runs of one test."""

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any, Protocol
from uuid import UUID, uuid4

from runlane_sdk._engine.definitions.model import Definition
from runlane_sdk._engine.failed_loops import has_broken_off, list_unused_values, refuse_give_up
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.key_waits import IfRunning, describe_key_taken
from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.run_keys import INPUT_DIFFERS, describe_other_input, digest_input
from runlane_sdk._engine.step_graph import LooseEnds
from runlane_sdk.errors import ApiError
from runlane_sdk.testing._chains import InlineChain, SentValue
from runlane_sdk.testing._runs import InlineRun, Program, RunLinks
from runlane_sdk.testing._states import load_state
from runlane_sdk.workflows import DECLARED


class World(Protocol):
    """The clock and the inventory, which a test controls."""

    is_time_frozen: bool

    @property
    def now(self) -> datetime: ...

    def list_inventory(self, name: str) -> list[dict[str, Any]]: ...


class KeyTaken(ApiError):
    def __init__(self, holder: InlineRun, key: str | None) -> None:
        super().__init__(describe_key_taken(holder.id, key), status=409, code="run.key_taken")
        self.holder = holder


def holds_key(run: InlineRun) -> bool:
    """Return whether signals for a run's key queue behind it."""
    if not (run.key and run.closed_at) or run.is_given_up or run.links.parent or run.successor:
        return False
    return run.status == "failed" and has_broken_off(load_state(run, run.closed_at))


class RunStore:
    def __init__(self, world: World) -> None:
        self.world = world
        self.definitions: dict[str, Definition] = {}
        self.runs: dict[str, InlineRun] = {}
        """Oldest first, as in `open_runs`."""
        self.open_runs: list[InlineRun] = []
        self.messages: dict[tuple[str, str, str], tuple[SentValue, InlineRun]] = {}
        """By the key of its run, its step and its own key, each message and the run that it was sent to."""

    def get_run(self, run_id: UUID | str) -> InlineRun:
        if str(run_id) not in self.runs:
            raise ApiError(f"This test has not started run {run_id}.", status=404, code="run.not_found")
        return self.runs[str(run_id)]

    def get_definition(self, name: str) -> Definition:
        if name in self.definitions:
            return self.definitions[name]
        if name not in DECLARED:
            detail = f"Unknown workflow {name!r}. Import it, or use runlane_queue.save_definition()."
            raise ApiError(detail, status=422, code="definition.unknown")
        return DECLARED[name].parse()

    def find_holder(self, key: str | None) -> InlineRun | None:
        """Return the open run that has a key, or else the one that is to get it next."""
        return next(iter(self.list_claims(key)), None) if key else None

    def list_claims(self, key: str) -> list[InlineRun]:
        """Return the open run that has a key, and then those that wait for it."""
        return sorted((run for run in self.open_runs if run.key == key), key=lambda run: bool(run.key_wait))

    def is_in_line(self, run: InlineRun) -> bool:
        """Return whether a run waits for its key behind one that goes on, or has ended without the key."""

        def makes_way(ahead: InlineRun) -> bool:
            steps = ahead.steps.values()
            return run.key_wait == "replace" and any(
                s.status == "cancelled" or s.is_cancelling for s in steps
            )

        claims = (each for each in self.list_claims(run.key or "") if each is run or not makes_way(each))
        return bool(run.key_wait) and next(claims, None) is not run

    def take_key(self, run: InlineRun) -> None:
        """Give a waiting run its key, if that is free."""
        if self.find_holder(run.key) is not run or (run.key_wait == "replace" and self._is_owing(run.key)):
            return
        if failed := self.find_failed_loop(run.key):
            self.give_up(failed)
        if any(each.key == run.key and not each.key_wait and each.id > run.id for each in self.runs.values()):
            self.runs[str(run.id)] = self.runs.pop(str(run.id))  # It is the key's latest run.
        run.key_wait = None
        run.concurrency_key = self._build_concurrency_key(run.program)

    def _is_owing(self, key: str | None) -> bool:
        for run in self.runs.values():
            line = run if run.loose_ends.owed_undos else None
            while line:
                if any(each.key == key for each in (line, *line.earlier_runs)):
                    return True
                line = line.links.parent
        return False

    def _build_concurrency_key(self, program: Program) -> str | None:
        current = self.definitions.get(program.definition.name, program.definition)
        return (current if current.concurrency else program.definition).build_concurrency_key(program.input)

    def find_failed_loop(self, key: str | None) -> InlineRun | None:
        runs = (run for run in reversed(self.runs.values()) if key and run.key == key and not run.key_wait)
        return latest if (latest := next(runs, None)) and holds_key(latest) else None

    def give_up(self, run: InlineRun) -> None:
        if run.is_given_up and run.status == "failed":
            return
        if not (run.links.chain and holds_key(run)):
            raise refuse_give_up(run.id)
        run.is_given_up = True
        unused = (run.steps[each].message for each in list_unused_values(load_state(run, self.world.now)))
        run.links.chain.unread[:0] = filter(None, unused)

    def require_free_key(self, key: str | None) -> None:
        if (holder := self.find_holder(key)) and not holder.key_wait:
            raise KeyTaken(holder, key)

    def list_rivals(self, run: InlineRun) -> list[InlineRun]:
        """Return the open runs that the same `concurrency` limits, including this one, oldest first."""
        return [each for each in self.open_runs if each.concurrency_key == run.concurrency_key]

    def add_run(
        self,
        program: Program,
        key: str | None,
        links: RunLinks,
        validation: InputValidation,
        key_wait: IfRunning | None = None,
    ) -> InlineRun:
        if not key_wait:
            self.require_free_key(key)
            if (failed := self.find_failed_loop(key)) and failed.links.chain is not links.chain:
                self.give_up(failed)
        # The rules compare IDs to tell which of two runs is older.
        run_id = UUID(int=(len(self.runs) + 1) << 96 | uuid4().int >> 32)
        turn = None if key_wait else self._build_concurrency_key(program)
        run = InlineRun(run_id, program, key, links, validation, self.world.now, turn, key_wait)
        self.runs[str(run.id)] = run
        self.open_runs.append(run)
        return run

    def start_run(
        self,
        program: Program,
        key: str | None,
        links: RunLinks,
        validation: InputValidation,
        key_wait: IfRunning | None = None,
    ) -> InlineRun:
        """Like `add_run`, for a run that continues no other. If it repeats, it begins a chain."""
        if not key_wait and (holder := self.find_holder(key)):
            raise KeyTaken(holder, key)
        run = self.add_run(program, key, links, validation, key_wait)
        if program.definition.repeat:
            run.links = replace(links, chain=InlineChain(run.id))
        return run

    def forget(self, run: InlineRun) -> None:
        """Take back a start, as a server would roll back its transaction."""
        del self.runs[str(run.id)]
        self.open_runs.remove(run)

    def close_run(self, run: InlineRun, status: str, loose_ends: LooseEnds) -> None:
        run.status = status
        run.closed_at = self.world.now
        run.loose_ends = loose_ends
        self.open_runs.remove(run)

    def find_by_key(self, name: str, key: str) -> InlineRun | None:
        """Return the latest run of a workflow with this key."""
        return next((run for run in reversed(self.runs.values()) if (run.name, run.key) == (name, key)), None)

    def find_reused(self, definition: Definition, values: Mapping[str, Any], key: str) -> InlineRun | None:
        """Like `find_by_key`, but raise `run.input_differs` if that run has another input."""
        if not (latest := self.find_by_key(definition.name, key)):
            return None
        document = definition.as_json()
        if digest_input(document, latest.links.first_input) != digest_input(document, values):
            raise build_conflict(describe_other_input(latest.id, key), INPUT_DIFFERS)
        return latest
