"""Display a run's progress as a live table, plain lines or JSON."""

import json
import math
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Final

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from runlane.cli.client import ApiClient, Json, get_field
from runlane.cli.errors import ExitCode
from runlane.cli.output import escape_controls, note, print_json
from runlane.cli.reports import describe_results, describe_summary, list_causes
from runlane.registry.lifecycle.states import JOBS, JobStatus, RunStatus, StepStatus
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS, WorkflowTool

POLL_S: Final = 0.4
_MAX_POLL_S: Final = 5.0
PROGRESS_INTERVAL_S: Final = 10.0
_MAX_REQUEST_CHARS: Final = 200
_EXIT_CODES: Final = {
    str(RunStatus.COMPLETED): ExitCode.OK,
    str(RunStatus.FAILED): ExitCode.RUN_FAILED,
    str(RunStatus.CANCELLED): ExitCode.RUN_CANCELLED,
}
_STATUS_SYMBOLS: Final = {
    str(StepStatus.COMPLETED): "✓",
    str(StepStatus.FAILED): "✗",
    str(StepStatus.CANCELLED): "✗",
    str(StepStatus.SKIPPED): "–",
    str(StepStatus.RUNNING): "◐",
    str(StepStatus.WAITING): "○",
}
_STYLES: Final = {
    str(StepStatus.COMPLETED): "green",
    str(StepStatus.FAILED): "red",
    str(StepStatus.CANCELLED): "red",
    str(StepStatus.RUNNING): "cyan",
}

Show = Callable[[Json], None]


def watch_run(client: ApiClient, run_id: str, *, timeout_s: float | None, is_json: bool) -> ExitCode:
    """Display a run until it finishes and return the exit code. Ctrl-C does not cancel the run."""
    state: Json = {}
    try:
        with open_view(is_json=is_json) as show:
            for state in changes(client, run_id, timeout_s):
                show(state)
    except KeyboardInterrupt:
        note(f"The run continues. Watch it again with: runlane run watch {run_id}")
        return ExitCode.INTERRUPTED
    if not is_json:
        for line in (*map(escape_controls, list_causes(state)), *describe_summary(state)):
            note(line)
        for line in describe_results(client, state):
            print(line)
    return _EXIT_CODES.get(str(state["status"]), ExitCode.TIMED_OUT)


def changes(client: ApiClient, run_id: str, timeout_s: float | None) -> Iterator[Json]:
    """Yield the run's state whenever it changes, until it finishes or the timeout expires.

    If its workflow repeats, this follows the chain to its last run.
    """
    deadline = time.monotonic() + timeout_s if timeout_s is not None else None
    before: Json | None = None
    delays = grow_poll_delays()
    state = client.get(f"/v1/runs/{run_id}")
    while True:
        while state.get("next_id"):
            state = client.get(f"/v1/runs/{state['id']}/latest")
        run_id = str(state["id"])
        if state != before:
            yield state
        before = state
        if state["status"] in _EXIT_CODES or (deadline is not None and time.monotonic() >= deadline):
            return
        state = poll_run(client, run_id, next(delays))


def poll_run(client: ApiClient, run_id: str, delay_s: float) -> Json:
    """Return a run's state after `delay_s`, or as soon as the run has ended."""
    due_at = time.monotonic() + delay_s
    state = client.get(f"/v1/runs/{run_id}", {"wait": f"{delay_s:.3f}"})
    if state["status"] not in _EXIT_CODES or state.get("next_id"):
        time.sleep(max(0, due_at - time.monotonic()))  # A busy server or a fast loop must not speed this up.
    return state


def grow_poll_delays() -> Iterator[float]:
    """Yield the seconds between polls of a run, a hundredth of the time so far. Each poll counts its jobs."""
    began = time.monotonic()
    while True:
        yield min(max(POLL_S, (time.monotonic() - began) / 100), _MAX_POLL_S)


@contextmanager
def open_view(*, is_json: bool) -> Iterator[Show]:
    """Yield a function that displays a run's current state."""
    if is_json:
        yield print_json
    elif sys.stderr.isatty():
        with Live(console=Console(stderr=True), auto_refresh=False, transient=False) as live:
            yield lambda state: live.update(render(state), refresh=True)
    else:
        yield _LinePrinter().show


class _LinePrinter:
    """Prints a step when it ends, and while it runs, its job counts at most every `PROGRESS_INTERVAL_S`."""

    def __init__(self) -> None:
        self._printed: dict[str, str] = {}
        self._progress_at = -math.inf

    def show(self, state: Json) -> None:
        is_due = time.monotonic() - self._progress_at >= PROGRESS_INTERVAL_S
        if is_due:
            self._progress_at = time.monotonic()
        skipped = []
        for step in get_field(state, "steps", list[Json]):
            completed, total = _progress(step)
            has_ended = step["status"] not in (StepStatus.WAITING, StepStatus.RUNNING)
            if _get_status(step) == StepStatus.SKIPPED:
                skipped.append(str(step["step_id"]))
            elif (total and (has_ended or is_due)) or (has_ended and step["status"] != StepStatus.COMPLETED):
                text = _get_sentence(step) or f"{step['status']} {completed}/{total}"
                self._print_if_changed(str(step["step_id"]), text)
        if skipped:
            self._print_if_changed("skipped", ", ".join(skipped))
        self._print_if_changed(f"run {state['id']}", f"{state['status']}{_blocked(state)}")

    def _print_if_changed(self, subject: str, text: str) -> None:
        if self._printed.get(subject) != text:
            self._printed[subject] = text
            note(f"{subject}: {text}")


def render(state: Json) -> Group:
    """Render a run with a progress bar for each step."""
    status = str(state["status"])
    head = Text(f"{escape_controls(state['name'])}  {state['id']}  ")
    head.append(f"{_STATUS_SYMBOLS.get(status, '◐')} {status}", style=_STYLES.get(status, ""))
    head.append(f"  {_age_s(state):.0f} s{_blocked(state)}")
    table = Table(box=None, show_header=False, pad_edge=False)
    for step in get_field(state, "steps", list[Json]):
        completed, total = _progress(step)
        jobs = get_field(step, "jobs", dict[str, int])
        failed = jobs.get(JobStatus.FAILED, 0)
        step_status = _get_status(step)
        style = _STYLES.get(step_status, "dim")
        counts = Text.assemble(
            f"{completed}/{total}  ",
            (f"{failed} failed  ", "red" if failed else "dim"),
            (f"{jobs.get(JobStatus.IN_PROGRESS, 0)} running", "dim"),
        )
        table.add_row(
            Text(f"  {escape_controls(step['step_id'])}"),
            Text(_STATUS_SYMBOLS.get(step_status, "?"), style=style),
            ProgressBar(total=max(total, 1), completed=completed, width=24),
            Text(_get_sentence(step)) or counts,
        )
    return Group(head, table)


def _get_status(step: Json) -> str:
    """A step that has skipped all its jobs is completed, but has done nothing."""
    return str(StepStatus.SKIPPED if step.get("display_status") == StepStatus.SKIPPED else step["status"])


def _get_sentence(step: Json) -> str:
    """Return what a step is doing, or "" for a scan step, whose counts say more."""
    return escape_controls(step["status_text"]) if step.get("tool_id") in WORKFLOW_TOOLS else ""


def _progress(step: Json) -> tuple[int, int]:
    jobs = get_field(step, "jobs", dict[str, int])
    return sum(jobs.get(status, 0) for status in JOBS.terminal), sum(jobs.values())


def _blocked(state: Json) -> str:
    for step in get_field(state, "steps", list[Json]):
        if (step.get("tool_id"), step["status"]) == (WorkflowTool.APPROVAL, StepStatus.RUNNING):
            request = (
                f"started by {state['started_by']} with {json.dumps(state['input'], ensure_ascii=False)}"
            )
            shown = escape_controls(textwrap.shorten(request, _MAX_REQUEST_CHARS, placeholder=" …"))
            return f"  {shown}, awaits approval: runlane run step approve {state['id']} {step['step_id']}"
    return f"  blocked by: {escape_controls(state['blocked_reason'])}" if state["blocked_reason"] else ""


def _age_s(state: Json) -> float:
    started_at = datetime.fromisoformat(str(state["created_at"]))
    ended = datetime.fromisoformat(str(state["closed_at"])) if state["closed_at"] else datetime.now(UTC)
    return (ended - started_at).total_seconds()
