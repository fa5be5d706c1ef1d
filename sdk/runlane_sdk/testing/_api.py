"""The engine of a test without a server. It answers the requests of `Client`, and lets runs go on.

Like the server, it only loads values, asks the pure rules in `runlane_sdk._engine`, and applies their plans.
"""

from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any
from urllib.parse import parse_qsl
from uuid import UUID

from runlane_sdk._engine.definitions.inputs import check_input_size
from runlane_sdk._engine.definitions.model import check_key
from runlane_sdk._engine.refusals import build_invalid
from runlane_sdk._engine.reruns import RerunRequest
from runlane_sdk._engine.run_state import StopRequest
from runlane_sdk._engine.step_graph import WorkflowTool
from runlane_sdk._values.codec import to_json
from runlane_sdk._values.json_limits import MAX_RUN_REQUEST_BYTES, check_complexity, check_value_size
from runlane_sdk.errors import ApiError, InvalidInput
from runlane_sdk.testing._advance import advance_run
from runlane_sdk.testing._child_signals import send_to_child
from runlane_sdk.testing._children import list_open_children
from runlane_sdk.testing._reruns import find_unsettled_child, rerun_run, settle_step
from runlane_sdk.testing._runs import TIMEOUT, InlineRun, InlineStep, Job, JobStatus, Stop
from runlane_sdk.testing._starts import WaitingStarts, send_or_start, start_run
from runlane_sdk.testing._stops import cancel_job, cancel_step, require_in_time, stop_run
from runlane_sdk.testing._store import RunStore, holds_key
from runlane_sdk.testing._waits import decide_approval, send_value, time_out_step
from runlane_sdk.workflows import DECLARED


def _check_request(body: Mapping[str, Any]) -> None:
    """Apply the limits of the API's request bodies."""
    to_json(body, "request", MAX_RUN_REQUEST_BYTES)
    try:
        check_complexity(dict(body), ("input", "value", "result"))
        check_input_size((body["start"] if "signal" in body else body).get("input", {}))
        check_value_size(body.get("signal", body).get("value"), "value")
        if (key := body.get("key")) is not None:
            check_key(key)
    except ValueError as error:
        raise ApiError(str(error), status=422, code="request.invalid") from None


def _check_settlement(body: Mapping[str, Any]) -> None:
    if not body.get("reason", "").strip():
        raise build_invalid("Give a reason.", "request.invalid", "reason")
    took_effect = body.get("took_effect")
    if (body.get("result") is not None and not took_effect) or (body.get("job") and took_effect is None):
        detail = "`result` and `job` describe a pivot that took effect. Set `took_effect`."
        raise build_invalid(detail, "request.invalid", "took_effect")


def _describe_run(run: InlineRun) -> dict[str, Any]:
    """Return the fields of `GET /v1/runs/{run_id}` that a test can use."""
    links = run.links
    steps = [
        {
            "step_id": step.id,
            "status": step.status.value,
            "condition": step.definition.condition.value,
            "for_each": step.definition.for_each,
            "result": step.value,
        }
        for step in run.steps.values()
    ]
    return {
        "id": run.id,
        "name": run.name,
        "status": run.status,
        "key": run.key,
        "input": run.program.input,
        "scheduled_at": links.scheduled_at,
        "cancellation": run.cancellation,
        "rerun_of": run.earlier_runs[-1].id if run.earlier_runs else None,
        "successor_id": run.successor and run.successor.id,
        "parent_id": links.parent and links.parent.id,
        "chain_id": links.chain and links.chain.id,
        "iteration": links.iteration,
        "previous_id": links.previous_id,
        "next_id": run.next and run.next.id,
        "unread_values": run.queue.count_unread(),
        "holds_key": holds_key(run),
        **asdict(run.loose_ends),
        "created_at": run.created_at,
        "closed_at": run.closed_at,
        "steps": steps,
        "summary": None if run.is_open else {"causes": [{"text": text} for text in run.causes]},
    }


def _describe_job(job: Job) -> dict[str, Any]:
    return {**dict(job.as_result()), "id": job.id, "child_id": job.child and job.child.id}


class InlineApi:
    """The engine. `run_task` executes the next tasks of a run, and returns whether there were any."""

    def __init__(self, runs: RunStore, run_task: Callable[[InlineRun], bool]) -> None:
        self._runs = runs
        self._run_task = run_task
        self.waiting = WaitingStarts(runs)
        self._awaited: set[tuple[UUID, str | None]] = set()
        """The children that would also have started on a server, each by its parent and its key."""

    def note_wait(self, run: InlineRun, step_id: str | None) -> None:
        """Count the children as started that a server has started when a run or a step gets this far."""
        steps = list(run.steps.values())
        if step_id is not None and run.is_open:
            above = run.program.definition.upstream(step_id)
            # A first step starts with its run, but its child only afterwards.
            steps = [s for s in steps if s.id in above or (s.id == step_id and (above or not s.is_open))]
        for step in steps:
            for child in (job.child.last for job in step.jobs if job.child):
                self._awaited.add((run.id, child.key))
                if not step.is_open:
                    self.note_wait(child, None)

    def is_awaited(self, run: InlineRun) -> bool:
        """A child that a rerun has resumed counts if its first run does."""
        parents = filter(None, (each.links.parent for each in (run, *run.earlier_runs)))
        return any((parent.id, run.key) in self._awaited for parent in parents)

    def explain_wait(self, run: InlineRun) -> str:
        family = (each for each in self._runs.open_runs if each.root is run.root)
        steps = (step for each in family for step in each.steps.values() if step.uses(WorkflowTool.WAIT))
        if timers := [step.id for step in steps if step.deadline and step.is_open]:
            return (
                f" The timer {', '.join(timers)} ends only when the test calls runlane_queue.advance_time() "
                "or time_out(), because it is in a loop, has `unless`, or the clock is frozen."
            )
        return ""

    def advance(self) -> None:
        """Execute all runs, oldest first, until each has ended or waits for the test."""
        while True:
            before = self._measure_progress()
            self.waiting.start_due()
            for run in list(self._runs.open_runs):
                advance_run(self._runs, run)
                while self._run_task(run):
                    advance_run(self._runs, run)
            # Advancing a run can start or stop its children, and its end matters to its parent.
            if self._measure_progress() == before:
                return

    def _measure_progress(self) -> object:
        return len(self._runs.runs), [
            (run.id, run.status, run.cancellation, [(s.status, s.is_cancelling) for s in run.steps.values()])
            for run in self._runs.open_runs
        ]

    def time_out(self, run: InlineRun, step: InlineStep | None) -> None:
        """Let a run, a step or the children of a step reach their deadline now."""
        now = self._runs.world.now
        if step is None:
            run.deadline = None
            require_in_time(run, stop_run(self._runs, run, TIMEOUT))
        elif step.uses(WorkflowTool.CHILD):
            for job in step.list_jobs(JobStatus.PENDING):
                job.expires_at = now if job.awaited else None
            for child in list_open_children(step):
                child.links = replace(child.links, expires_at=now)
                self.expire(child, None)
        elif step.definition.task:
            detail = f"Step {step.id!r} runs a task. To simulate its timeout, use fail() with after_effect."
            raise InvalidInput(detail, code="step.not_wait")
        else:
            time_out_step(step, now)

    def find_deadline(self) -> tuple[datetime, InlineRun, InlineStep | None] | None:
        """Return the next time at which a run expires or, if it is not None, its step."""
        deadlines: list[tuple[datetime, InlineRun, InlineStep | None]] = []
        for run in self._runs.open_runs:
            if run.deadline:
                deadlines.append((run.deadline, run, None))
            deadlines += [(s.deadline, run, s) for s in run.steps.values() if s.deadline and s.is_open]
            for step in run.steps.values():
                waiting = (job for job in step.list_jobs(JobStatus.PENDING) if job.awaited)
                deadlines += [(job.expires_at, run, step) for job in waiting if job.expires_at]
        return min(deadlines, key=lambda each: each[0], default=None)

    def expire(self, run: InlineRun, step: InlineStep | None) -> None:
        """Let a deadline pass. A run that it is too late to stop goes on."""
        if step and step.uses(WorkflowTool.CHILD):  # A job that waits for its key notices that by itself.
            for job in step.list_jobs(JobStatus.PENDING):
                job.awaited = None
        elif step:
            time_out_step(step, self._runs.world.now)
        else:
            run.deadline = None
            stop_run(self._runs, run, TIMEOUT)

    def answer(self, method: str, path: str, body: Mapping[str, Any], query: Mapping[str, Any]) -> Any:
        """Return the response's JSON, or None for a request that needs a server."""
        _check_request(body)
        if method == "GET":
            return self.read(path, query)
        if method == "POST" and (response := self.change(path, body)):
            self.advance()
            return response
        return None

    def read(self, path: str, query: Mapping[str, Any]) -> dict[str, Any] | None:
        match path.split("/")[2:]:
            case ["runs"] if query.keys() <= {"key", "limit", "without_waiting"}:
                runs = reversed(self._runs.runs.values())
                found = [run for run in runs if query.get("key") in (None, run.key) and run is run.latest]
                if query.get("without_waiting"):
                    found = [run for run in found if not self._runs.is_in_line(run)]
                return {"items": list(map(self._describe_run, found[: query.get("limit")])), "next": None}
            case ["schedules"]:
                names = [name for name, each in DECLARED.items() if each.spec.cron]
                return {"items": [{"id": name, "name": name} for name in names], "next": None}
            case "runs", run_id:
                return self._describe_run(self._runs.get_run(run_id))
            case "runs", run_id, "latest":
                return self._describe_run(self._runs.get_run(run_id).latest)
            case "runs", _, "conversions":  # A test has only one release.
                return {"values": []}
            case "runs", run_id, "input":
                run = self._runs.get_run(run_id)
                validation = run.validation
                snapshot = None if validation.values else validation.snapshot
                return {
                    "input": run.validated_input,
                    "is_validated": bool(validation.by),
                    "snapshot": snapshot,
                }
            case "runs", run_id, "steps", step_id, "results":
                jobs = self._runs.get_run(run_id).get_step(step_id).jobs
                self._awaited.update((UUID(run_id), job.child.key) for job in jobs if job.child)
                return {"items": list(map(_describe_job, jobs)), "next": None}
        return None

    def _describe_run(self, run: InlineRun) -> dict[str, Any]:
        return _describe_run(run) | {"unsettled_child_id": find_unsettled_child(self._runs, run)}

    def change(self, path: str, body: Mapping[str, Any]) -> dict[str, Any] | None:
        """Answer a POST request. As on a server, the runs do not go on until they are advanced."""
        path, _, text = path.partition("?")
        query: dict[str, Any] = dict(parse_qsl(text))
        match path.split("/")[2:]:
            case ["runs"] if query.keys() <= {"reuse", "if_running"}:
                reuse = query["reuse"] == "true" if "reuse" in query else None
                return {
                    "run_id": start_run(self._runs, body, reuse=reuse, if_running=query.get("if_running")).id
                }
            case "runs", "signal-with-start":
                return send_or_start(self._runs, body["start"], body["signal"])
            case "schedules", name, "backfill":
                return self.waiting.add_backfill(name, body["start"], body["end"])
            case "runs", run_id, "cancel":
                run = self._runs.get_run(run_id).latest
                plan = stop_run(self._runs, run, Stop(StopRequest.CANCEL, body.get("reason")))
                require_in_time(run, plan)
                named = {"finishing": list(plan.finishing), "clean_up": list(plan.clean_up)}
                return {"run_id": run.id, "outcome": plan.outcome.value, **named}
            case "runs", run_id, "give-up":
                self._runs.give_up(run := self._runs.get_run(run_id).latest)
                return {"run_id": run.id}
            case "runs", run_id, "rerun":
                run = self._runs.get_run(run_id)
                request = RerunRequest(
                    from_step=body.get("from_step"),
                    failed=body.get("failed")
                    or body.get("current_release", False),  # A test has one release.
                    pivots=body.get("pivots", ()),
                    is_confirmed=body.get("confirmed", False),
                )
                return {"run_id": rerun_run(self._runs, run, request, run.links).id}
            case "runs", run_id, "steps", step_id, verb:
                return self._change_step(self._runs.get_run(run_id), step_id, verb, body)
            case "jobs", job_id, "cancel":
                cancel_job(self._runs, self._get_job(job_id))
                return {"job_id": job_id}
        return None

    def _change_step(
        self, run: InlineRun, step_id: str, verb: str, body: Mapping[str, Any]
    ) -> dict[str, Any] | None:
        run = run.latest if verb == "send" else run
        response = {"run_id": run.id, "step_id": step_id}
        if verb == "send" and body.get("child"):
            return response | {"changed": send_to_child(self._runs, run, step_id, body)}
        step = run.get_step(step_id)
        match verb:
            case "send":
                is_new = send_value(self._runs, run, step, body)
                return response | {"changed": is_new}
            case "approve" | "refuse":
                decide_approval(step, body.get("reason"), is_approved=verb == "approve")
                self.note_wait(run, step_id)
                return response
            case "cancel":
                cancel_step(self._runs, run, step)
                return response
            case "settle":
                _check_settlement(body)
                job_id = UUID(str(body["job"])) if body.get("job") else None
                took_effect = body.get("took_effect")
                settle_step(
                    self._runs, run, step, took_effect=took_effect, result=body.get("result"), job_id=job_id
                )
                return response | asdict(run.loose_ends)
        return None

    def _get_job(self, job_id: str) -> Job:
        steps = (step for run in self._runs.runs.values() for step in run.steps.values())
        for job in (job for step in steps for job in step.jobs if str(job.id) == job_id):
            return job
        raise ApiError(f"This test has no job {job_id}.", status=404, code="job.not_found")
