"""Answers the requests that `Client` makes about runs, in a test without a server."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import UUID

from runlane_sdk.codec import to_json
from runlane_sdk.definitions.environment import Environment
from runlane_sdk.definitions.inputs import check_input_size
from runlane_sdk.definitions.model import Definition, check_key, check_options_size
from runlane_sdk.definitions.parser import parse_definition
from runlane_sdk.errors import ApiError, InvalidInput
from runlane_sdk.inline_runs import InlineRun, RunHost
from runlane_sdk.input_types import InputValidation
from runlane_sdk.json_limits import MAX_REQUEST_BYTES, check_complexity
from runlane_sdk.round_trip import store
from runlane_sdk.run_keys import INPUT_DIFFERS, describe_other_input, digest_input
from runlane_sdk.workflows import DECLARED


def read_definition(source: Path | str | Mapping[str, Any]) -> Definition:
    """Validate a definition, or the one in a YAML file. Raises `InvalidInput` (`definition.invalid`)."""
    if isinstance(source, Mapping):
        document: object = dict(source)
    else:
        from runlane_sdk.strict_yaml import load_yaml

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
        match method, *path.split("/")[2:]:
            case "POST", "runs":
                run = self._start(body, reuse=None)
            case "POST", "runs?reuse=true" | "runs?reuse=false" as route:
                run = self._start(body, reuse=route.endswith("true"))
            case "POST", "runs", run_id, "cancel":
                run = self.get_run(run_id)
                run.cancel(body.get("reason"))
            case "POST", "runs", run_id, "steps", step_id, "send":
                run = self.get_run(run_id)
                run.send(step_id, body["value"], body.get("snapshot"))
            case "POST", "runs", run_id, "steps", step_id, "approve" | "refuse" as verb:
                run = self.get_run(run_id)
                run.decide(step_id, body.get("reason"), is_approved=verb == "approve")
            case "GET", "runs" if query.keys() <= {"key", "limit"}:
                runs = self._list(query.get("key"))[: query.get("limit")]
                return {"items": [each.as_json() for each in runs], "next": None}
            case "GET", "runs", run_id:
                return self.get_run(run_id).as_json()
            case "GET", "runs", run_id, "steps", step_id, "results":
                return {
                    "items": [dict(job) for job in self.get_run(run_id).list_results(step_id)],
                    "next": None,
                }
            case _:
                return None
        run.advance()
        return {"run_id": run.id, "outcome": "cancelled"} if path.endswith("/cancel") else {"run_id": run.id}

    def _list(self, key: str | None) -> list[InlineRun]:
        return [run for run in reversed(self.runs.values()) if key in (None, run.key)]

    def _start(self, body: Mapping[str, Any], *, reuse: bool | None) -> InlineRun:
        try:
            definition = _override_options(self._find_definition(body["definition"]), body.get("config", {}))
            check_options_size(definition.steps)
            values, key = definition.prepare_start(body.get("input", {}), body.get("key"))
        except InvalidInput as error:
            raise ApiError(error.detail, status=422, code=error.code, fields=error.fields) from None
        if "timeout_s" in body:
            definition = replace(definition, timeout=f"{body['timeout_s']}s")
        if reuse is None:
            reuse = definition.reuse
        if key and reuse and (same := self._find_reused(definition.as_json(), values, key)):
            return same
        for earlier in self._list(key) if key else ():
            if earlier.status == "running":
                raise ApiError(
                    f"The open run '{earlier.id}' has the key {key!r}.", status=409, code="run.key_taken"
                )
        run = InlineRun(self._queue, definition, store(values), key)
        run.validation = InputValidation(
            by="caller" if body.get("is_input_validated") else None, snapshot=body.get("input_snapshot")
        )
        self.runs[str(run.id)] = run
        return run

    def _find_reused(
        self, definition: Mapping[str, Any], values: Mapping[str, Any], key: str
    ) -> InlineRun | None:
        latest = next((run for run in self._list(key) if run.name == definition["name"]), None)
        if latest and digest_input(definition, latest.input) != digest_input(definition, values):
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
        return parse_definition(DECLARED[source].definition, Environment(trusts_schemas=True))
