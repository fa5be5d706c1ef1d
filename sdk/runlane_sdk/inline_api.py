"""Answers the requests that `Client` makes about runs, in a test without a server."""

import json
from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import UUID

from pydantic import ValidationError

from runlane_sdk.errors import ApiError, InvalidInput
from runlane_sdk.inline_runs import InlineRun
from runlane_sdk.run_keys import INPUT_DIFFERS, describe_other_input, digest_input, format_run_key
from runlane_sdk.workflows import DECLARED

if TYPE_CHECKING:
    from runlane_sdk.testing import InlineQueue


def read_definition(source: Path | str | Mapping[str, Any]) -> dict[str, Any]:
    """Return a definition, or the one in a YAML file, with its steps under `jobs`."""
    if isinstance(source, Mapping):
        document = dict(source)
    else:
        import yaml

        document = yaml.safe_load(Path(source).read_text())
    if "steps" in document:
        document["jobs"] = document.pop("steps")
    return document


class InlineApi:
    """The definitions and runs of one test."""

    def __init__(self, queue: "InlineQueue") -> None:
        self.definitions: dict[str, dict[str, Any]] = {}
        self._queue = queue
        self._runs: dict[str, InlineRun] = {}

    def get_run(self, run_id: UUID | str) -> InlineRun:
        if str(run_id) not in self._runs:
            raise ApiError(f"This test has not started run {run_id}.", status=404, code="run.not_found")
        return self._runs[str(run_id)]

    def has_step(self, workflow: str | None, step_id: str) -> bool:
        """Return whether a run of this workflow, or of any, has a step."""
        return any(workflow in (None, run.name) and run.has_step(step_id) for run in self._runs.values())

    def answer(self, method: str, path: str, body: Mapping[str, Any], query: Mapping[str, Any]) -> Any:
        """Return the response's JSON, or None for a request that needs a server."""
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
                run.send(step_id, body["value"])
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
        return {"run_id": run.id}

    def _list(self, key: str | None) -> list[InlineRun]:
        return [run for run in reversed(self._runs.values()) if key in (None, run.key)]

    def _start(self, body: Mapping[str, Any], *, reuse: bool | None) -> InlineRun:
        definition = self._find_definition(body["definition"], body.get("input", {}))
        for step_id, overrides in body.get("config", {}).items():
            definition["jobs"][step_id].setdefault("config", {}).update(overrides)
        declared = definition.get("inputs") or definition.get("input_schema", {}).get("properties", {})
        values = {name: each["default"] for name, each in declared.items() if "default" in each}
        values |= body.get("input", {})
        key = body.get("key") or definition.get("key")
        if isinstance(key, dict):
            field = key["input"]
            key = format_run_key(definition["name"], definition.get("input_schema"), field, values[field])
        if reuse is None:
            reuse = definition.get("reuse")
        if key and reuse and (same := self._find_reused(definition, values, key)):
            return same
        for earlier in self._list(key) if key else ():
            if earlier.status == "running":
                raise ApiError(
                    f"The open run '{earlier.id}' has the key {key!r}.", status=409, code="run.key_taken"
                )
        run = InlineRun(self._queue, definition, values, key)
        self._runs[str(run.id)] = run
        return run

    def _find_reused(
        self, definition: Mapping[str, Any], values: Mapping[str, Any], key: str
    ) -> InlineRun | None:
        latest = next((run for run in self._list(key) if run.name == definition["name"]), None)
        if latest and digest_input(definition, latest.input) != digest_input(definition, values):
            raise ApiError(describe_other_input(latest.id, key), status=409, code=INPUT_DIFFERS)
        return latest

    def _find_definition(self, source: str | Mapping[str, Any], values: object) -> dict[str, Any]:
        if not isinstance(source, str):
            return deepcopy(read_definition(source))
        if source in self.definitions:
            return deepcopy(self.definitions[source])
        if source not in DECLARED:
            detail = (
                f"Unknown definition {source!r}. Import its workflow, or use runlane_queue.save_definition()."
            )
            raise ApiError(detail, status=422, code="definition.unknown")
        try:
            DECLARED[source].input_type.model_validate_json(json.dumps(values))
        except ValidationError as error:
            invalid = InvalidInput.from_validation(error, "The input does not fit the workflow.", "run.input")
            raise ApiError(invalid.detail, status=422, code=invalid.code, fields=invalid.fields) from None
        return deepcopy(DECLARED[source].definition)
