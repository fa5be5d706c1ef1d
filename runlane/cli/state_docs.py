"""The state machine reference page, generated from the transition tables."""

from enum import StrEnum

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

_DECIDED_ELSEWHERE = frozenset({Outcome.CANCELLED, Outcome.STALE})
"""Outcomes without a transition at finalization: the job is already cancelled, or the result is ignored."""


def render_states() -> str:
    """Render the status transitions of runs, jobs and other resources as Markdown diagrams and tables."""
    parts = [
        "<!-- Generated from the state machines by `runlane admin docs`. Do not edit. -->",
        "# States",
        "This page lists the states of Runlane's main records, and the actions that change those states. "
        "A *run* is one execution of a workflow or scan, and consists of *steps*. A *job* is one "
        "execution of a step, for example for one host. A *work item* is one enqueued call of a task, or "
        "a piece of Runlane's own background work. A *finding* is a weakness of a host or service.",
        "Runlane applies an action only if the record is still in a state that the table lists under "
        "*From* for that action. A record never leaves a terminal state. For example, rerunning a failed "
        "run creates a new run, and the old run stays `failed`.",
        "Three actions have names that need explaining. *Release* puts an interrupted job or work item "
        "back in the queue without using up a retry. *Refuse* skips a job that has already started, "
        "because its host may not be scanned or its task raised `Skip`. *Decline* skips a step that has "
        "already started, for example because all of its tasks raised `Skip`.",
        _render_machine(JOBS),
        _render_machine(STEPS),
        _render_machine(RUNS),
        _render_outcomes(),
        _render_machine(WORK_ITEMS),
        _render_machine(FINDINGS),
    ]
    return "\n\n".join(parts) + "\n"


def _render_machine[StatusT: StrEnum, VerbT: StrEnum](machine: StateMachine[StatusT, VerbT]) -> str:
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
        "An *attempt* is one try at running a job. An attempt is *charged* if it uses up one of the job's",
        f"retries, as when the tool fails or times out. A job fails after {MAX_FAILURES} charged attempts,",
        "or sooner if its step is optional. An interrupted attempt (`lost`, `released` or `rejected`) is not",
        f"charged, but a job also fails after {MAX_FREE_ATTEMPTS} interrupted attempts.",
        "",
        f"If {MAX_LOSSES} worker processes die while running the same job, Runlane assumes that the job",
        "crashes its workers, and fails the job with the reason `quarantined`. A worker's death does not",
        "count if PostgreSQL or Temporal was down at the time, or if many workers were lost at once.",
        "",
        "For each outcome, *First attempt* shows the action that Runlane applies to the job if this was the",
        "job's first attempt. *At the limit* shows the action if this was the last attempt allowed, followed",
        "by the reason that Runlane records. For example, `budget` means that all retries are used up.",
        "",
        "| Outcome | Charged | First attempt | At the limit |",
        "|-|-|-|-|",
    ]
    return "\n".join([*head, *rows])
