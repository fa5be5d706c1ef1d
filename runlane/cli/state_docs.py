"""The state machine reference page, generated from the transition tables."""

from enum import StrEnum
from typing import TypeVar

from runlane.core.outcomes import Outcome
from runlane.core.state_machine import StateMachine
from runlane.inventory.findings.lifecycle import FINDINGS
from runlane.registry.lifecycle.states import (
    JOBS,
    MAX_FAILURES,
    MAX_FREE_ATTEMPTS,
    MAX_LOSSES,
    RUNS,
    STEPS,
    decide_transition,
)
from runlane.work.states import WORK_ITEMS

StatusT = TypeVar("StatusT", bound=StrEnum)
VerbT = TypeVar("VerbT", bound=StrEnum)

_DECIDED_ELSEWHERE = frozenset({Outcome.CANCELLED, Outcome.STALE})
"""Outcomes without a transition at finalization: the job is already cancelled, or the result is ignored."""


def render_states() -> str:
    """Render the status transitions of runs, jobs and other resources as Markdown diagrams and tables."""
    parts = [
        "<!-- Generated from the state machines by `runlane admin docs`. Do not edit. -->",
        "# States",
        "Every state change is a conditional update guarded by these tables. Terminal states are final:\na "
        "rerun creates a new row.",
        _render_machine(JOBS),
        _render_machine(STEPS),
        _render_machine(RUNS),
        _render_outcomes(),
        _render_machine(WORK_ITEMS),
        _render_machine(FINDINGS),
    ]
    return "\n\n".join(parts) + "\n"


def _render_machine(machine: StateMachine[StatusT, VerbT]) -> str:
    arrows = [f"    {source} --> {target} : {verb}" for (source, verb), target in machine.transitions.items()]
    ends = [f"    {status} --> [*]" for status in type(machine.initial) if status in machine.terminal]
    diagram = "\n".join(
        ["```mermaid", "stateDiagram-v2", f"    [*] --> {machine.initial}", *arrows, *ends, "```"]
    )
    rows = [f"| `{source}` | {verb} | `{target}` |" for (source, verb), target in machine.transitions.items()]
    table = "\n".join(["| From | Action | To |", "|-|-|-|", *rows])
    terminal = ", ".join(f"`{status}`" for status in type(machine.initial) if status in machine.terminal)
    summary = f"Initial state: `{machine.initial}`. Terminal states: {terminal or 'none'}."
    return f"## {machine.name.capitalize()}\n\n{summary}\n\n{diagram}\n\n{table}"


def _render_outcomes() -> str:
    rows = []
    for outcome in Outcome:
        if outcome in _DECIDED_ELSEWHERE:
            continue
        first = decide_transition(outcome, failures=0, free_attempts=0)
        last = decide_transition(outcome, failures=MAX_FAILURES - 1, free_attempts=MAX_FREE_ATTEMPTS - 1)
        charged = "yes" if first.charged else "no"
        rows.append(
            f"| `{outcome}` | {charged} | {first.verb} | {' '.join(filter(None, (last.verb, last.reason)))} |"
        )
    head = [
        "## Attempt outcomes",
        "",
        f"A job is allowed {MAX_FAILURES} charged attempts and {MAX_FREE_ATTEMPTS} uncharged ones.",
        f"It fails as quarantined after being lost by {MAX_LOSSES} worker incarnations outside an outage.",
        "",
        "| Outcome | Charged | First attempt | At the limit |",
        "|-|-|-|-|",
    ]
    return "\n".join([*head, *rows])
