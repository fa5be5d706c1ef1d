"""Answers the requests that `Client` makes about runs, in a test without a server."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import UUID

from runlane_sdk._engine import linked_runs
from runlane_sdk._engine.definitions.children import check_children, list_called
from runlane_sdk._engine.definitions.environment import Environment
from runlane_sdk._engine.definitions.inputs import check_input_size
from runlane_sdk._engine.definitions.model import Definition, check_key, check_options_size
from runlane_sdk._engine.definitions.parser import parse_definition
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.linked_runs import PassedInput
from runlane_sdk._engine.run_keys import INPUT_DIFFERS, describe_other_input, digest_input
from runlane_sdk._values.codec import to_json
from runlane_sdk._values.json_limits import MAX_REQUEST_BYTES, check_complexity
from runlane_sdk._values.round_trip import store
from runlane_sdk.errors import ApiError, InvalidInput, PermanentError
from runlane_sdk.testing._runs import InlineRun, RunHost
from runlane_sdk.workflows import DECLARED


def read_definition(source: Path | str | Mapping[str, Any]) -> Definition:
    """Validate a definition, or the one in a YAML file. Raises `InvalidInput` (`definition.invalid`)."""
    if isinstance(source, Mapping):
        document: object = dict(source)
    else:
        from runlane_sdk._values.strict_yaml import load_yaml

        document = load_yaml(Path(source).read_text())
    return parse_definition(json.loads(json.dumps(document)), Environment())


def _override_options(definition: Definition, config: Mapping[str, Mapping[str, object]]) -> Definition:
    """Apply a request's `config`. Its `*` concerns only scan tools, which do not run in a test."""
    document = definition.as_json()
    for step_id in config.keys() - {"*"}:
        if step_id not in document["jobs"]:
            detail = f"`config` has the unknown step {step_id!r}. Use one of: {', '.join(document['jobs'])}."
            raise InvalidInput(detail, code="definition.invalid", fields={f"config.{step_id}": detail})
        document["jobs"][step_id].setdefault("config", {}).update(config[step_id])
    return read_definition(document) if config else definition


def _check_request(body: Mapping[str, Any]) -> None:
    """Apply the limits of the API's request bodies."""
    to_json(body, "request", MAX_REQUEST_BYTES)
    try:
        check_complexity(dict(body))
        check_input_size(body.get("input", {}))
        if (key := body.get("key")) is not None:
            check_key(key)
    except ValueError as error:
        raise ApiError(str(error), status=422, code="request.invalid") from None


class InlineApi:
    """The definitions and runs of one test."""

    def __init__(self, queue: RunHost) -> None:
        self.definitions: dict[str, Definition] = {}
        self._queue = queue
        self.runs: dict[str, InlineRun] = {}
        self.open_runs: list[InlineRun] = []

    def advance(self) -> None:
        """Execute all runs until each has ended or waits for the test."""
        has_changed = True
        while has_changed:
            has_changed = False
            for run in list(self.open_runs):
                if run.is_advancing or run.has_ended:  # One of its tasks can make a request.
                    continue
                has_changed |= run.advance()
                if run.status != "running":
                    self.open_runs.remove(run)
                    run.has_ended = has_changed = True
                    self._continue_chain(run)

    def _continue_chain(self, run: InlineRun) -> None:
        chain = run.chain
        repeat = run.definition.repeat
        if not (chain and repeat and run.status == "completed" and (given := run.read_next_input())):
            return
        is_timeout = bool(run.expires_at and run.expires_at <= self._queue.now)
        stop_reason = linked_runs.CHAIN_TIMED_OUT if is_timeout else chain.cancel_reason
        if stop_reason is None and not run.has_waited and chain.burst_length >= repeat.burst:
            detail = f"A server would pause {run.name!r} here. {linked_runs.describe_runaway(repeat.burst)}"
            raise PermanentError(detail, code="run.runaway")
        chain.burst_length = linked_runs.count_burst(chain.burst_length, has_waited=run.has_waited)
        successor = self._add_run(run.definition, run.definition.prepare_start(given.values)[0], run.key)
        successor.validation = given.validation
        successor.parent = run.parent
        successor.set_expiry(run.expires_at)
        successor.chain = chain
        successor.iteration = run.iteration + 1
        chain.runs.append(successor)
        if stop_reason is not None:
            successor.cancel_unstarted(stop_reason, is_timeout=is_timeout)

    def _add_run(self, definition: Definition, values: Mapping[str, object], key: str | None) -> InlineRun:
        for earlier in self.open_runs if key else ():
            if earlier.key == key:
                detail = f"The open run '{earlier.id}' has the key {key!r}."
                raise ApiError(detail, status=409, code="run.key_taken")
        run = InlineRun(self._queue, definition, store(values), key, self._start_child)
        self.runs[str(run.id)] = run
        self.open_runs.append(run)
        return run

    def _start_child(self, name: str, given: PassedInput) -> InlineRun:
        definition = self._find_definition(name)
        values, key = definition.prepare_start(given.values)
        if key and definition.reuse and (same := self._find_reused(definition.as_json(), values, key)):
            detail = f"Run '{same.id}' already has the key {key!r}, and is reused."
            raise ApiError(detail, status=409, code="run.already_started")
        child = self._add_run(definition, values, key)
        child.validation = given.validation
        return child

    def _check_children(self, definition: Definition) -> None:
        known: dict[str, Definition] = {}
        wanted = list_called(definition)
        while wanted:
            name = wanted.pop()
            known[name] = self._find_definition(name)
            wanted |= list_called(known[name]) - known.keys()
        check_children(definition, known)

    def get_run(self, run_id: UUID | str) -> InlineRun:
        if str(run_id) not in self.runs:
            raise ApiError(f"This test has not started run {run_id}.", status=404, code="run.not_found")
        return self.runs[str(run_id)]

    def has_step(self, workflow: str | None, step_id: str) -> bool:
        """Return whether a run of this workflow, or of any, has a step."""
        return any(workflow in (None, run.name) and run.has_step(step_id) for run in self.runs.values())

    def answer(self, method: str, path: str, body: Mapping[str, Any], query: Mapping[str, Any]) -> Any:
        """Return the response's JSON, or None for a request that needs a server."""
        _check_request(body)
        answer = {}
        match method, *path.split("/")[2:]:
            case "POST", "runs":
                run = self._start(body, reuse=None)
            case "POST", "runs?reuse=true" | "runs?reuse=false" as route:
                run = self._start(body, reuse=route.endswith("true"))
            case "POST", "runs", run_id, "cancel":
                run = self.get_run(run_id).latest
                answer["outcome"] = run.cancel(body.get("reason")).value
            case "POST", "runs", run_id, "steps", step_id, "send":
                run = self.get_run(run_id).latest
                run.send(step_id, body["value"], body.get("snapshot"), body.get("key"))
            case "POST", "runs", run_id, "steps", step_id, "approve" | "refuse" as verb:
                run = self.get_run(run_id)
                run.decide(step_id, body.get("reason"), is_approved=verb == "approve")
            case "GET", "runs" if query.keys() <= {"key", "limit"}:
                runs = self._list(query.get("key"))[: query.get("limit")]
                return {"items": [each.as_json() for each in runs], "next": None}
            case "GET", "runs", run_id:
                return self.get_run(run_id).as_json()
            case "GET", "runs", run_id, "latest":
                return self.get_run(run_id).latest.as_json()
            case "GET", "runs", run_id, "steps", step_id, "results":
                return {"items": self.get_run(run_id).list_jobs(step_id), "next": None}
            case _:
                return None
        self.advance()
        return {"run_id": run.id, **answer}

    def _list(self, key: str | None) -> list[InlineRun]:
        return [run for run in reversed(self.runs.values()) if key in (None, run.key) and run is run.latest]

    def _start(self, body: Mapping[str, Any], *, reuse: bool | None) -> InlineRun:
        try:
            definition = _override_options(self._find_definition(body["definition"]), body.get("config", {}))
            check_options_size(definition.steps)
            self._check_children(definition)
            values, key = definition.prepare_start(body.get("input", {}), body.get("key"))
        except InvalidInput as error:
            raise ApiError(error.detail, status=422, code=error.code, fields=error.fields) from None
        if "timeout_s" in body:
            definition = replace(definition, timeout=f"{body['timeout_s']}s")
        if reuse is None:
            reuse = definition.reuse
        if key and reuse and (same := self._find_reused(definition.as_json(), values, key)):
            return same
        run = self._add_run(definition, values, key)
        run.validation = InputValidation(
            by="caller" if body.get("is_input_validated") else None, snapshot=body.get("input_snapshot")
        )
        return run

    def _find_reused(
        self, definition: Mapping[str, Any], values: Mapping[str, Any], key: str
    ) -> InlineRun | None:
        latest = next((run for run in self._list(key) if run.name == definition["name"]), None)
        if not latest:
            return None
        first = latest.chain.runs[0] if latest.chain else latest
        if digest_input(definition, first.input) != digest_input(definition, values):
            raise ApiError(describe_other_input(latest.id, key), status=409, code=INPUT_DIFFERS)
        return latest

    def _find_definition(self, source: str | Mapping[str, Any]) -> Definition:
        if not isinstance(source, str):
            return read_definition(source)
        if source in self.definitions:
            return self.definitions[source]
        if source not in DECLARED:
            detail = (
                f"Unknown definition {source!r}. Import its workflow, or use runlane_queue.save_definition()."
            )
            raise ApiError(detail, status=422, code="definition.unknown")
        return DECLARED[source].parse()
