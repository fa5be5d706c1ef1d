"""Requests that Schemathesis derives from the API's schemas, and the checks of their responses.

Only its coverage phase is used, which is deterministic: boundary values, wrong types and missing fields. Each
case is applied to a request that works, so that it gets past the other fields' validation.

Cases that many operations share are sent to only some of them. Set FUZZ_ALL=1 to send more.
"""

import json
import os
from collections import Counter
from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import quote, urlencode

import httpx2
import schemathesis
from pydantic import BaseModel
from pydantic.json_schema import models_json_schema
from schemathesis.core.failures import FailureGroup
from schemathesis.specs.openapi import checks

from api.mcp.tools import TOOLS
from api.worker_protocol import schemas as worker
from runlane.core import names

HOSTILE_TEXTS: Final = ("a\x00b", "\ud800", "%_\\'\"{0}\n\u202e")
HOSTILE_NUMBERS: Final = (2**31, -(2**63) - 1, 10**400, 1e308)
"""Values that schemas often allow but PostgreSQL, encoders or date arithmetic do not."""

IS_EXHAUSTIVE: Final = bool(os.environ.get("FUZZ_ALL"))
MAX_VALID_REPEATS: Final = 8 if IS_EXHAUSTIVE else 3

WORKER_BODIES: Final[Mapping[str, type[BaseModel]]] = {
    "/v1/worker/heartbeat": worker.HeartbeatBody,
    "/v1/worker/check": worker.ClockBody,
    "/v1/worker/claims": worker.ClaimBody,
    "/v1/worker/uploads": worker.UploadBody,
    "/v1/worker/tails": worker.TailBody,
    "/v1/worker/results": worker.ResultsBody,
    "/v1/worker/bulk-claims": worker.BulkClaimsBody,
    "/v1/worker/bulk-results": worker.BulkResultsBody,
    "/v1/worker/join": worker.JoinBody,
}


class JsonRpcRequest(BaseModel):
    jsonrpc: str
    id: int | str
    method: str
    params: dict[str, object]


MCP_BODIES: Final[Mapping[str, type[BaseModel]]] = {names.MCP_PATH: JsonRpcRequest} | {
    f"{names.MCP_PATH}/{name}": tool.arguments_type for name, tool in TOOLS.items()
}
"""The endpoint itself, and each tool as if it had its own path."""

_RESPONSE_CHECKS: Final = [
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_schema_conformance,
]
MAX_URL_LENGTH: Final = 65_536
"""The HTTP client refuses to send a longer URL."""

_NO_BODY: Final = object()


@dataclass(frozen=True, slots=True)
class FuzzRequest:
    """A variation of an operation's working request. `case` is its valid Schemathesis case."""

    case: Any
    path_parameters: dict[str, Any]
    query: dict[str, Any]
    body: Any

    @property
    def url(self) -> str:
        segments = {
            n: quote(str(v), safe="", errors="surrogatepass") for n, v in self.path_parameters.items()
        }
        query = urlencode(self.query, doseq=True, errors="surrogatepass")
        return f"{self.case.path.format_map(segments)}?{query}".removesuffix("?")

    @property
    def content(self) -> bytes | None:
        if self.body is _NO_BODY:
            return None
        return self.body if isinstance(self.body, bytes) else json.dumps(self.body).encode()

    def find_violation(self, response: httpx2.Response) -> str | None:
        """Describe how a response contradicts the OpenAPI document, if it does."""
        try:
            self.case.validate_response(response, checks=_RESPONSE_CHECKS)
        except FailureGroup as failures:
            return "; ".join(str(failure)[:300] for failure in failures.exceptions)
        return None


def describe_bodies(bodies: Mapping[str, type[BaseModel]]) -> dict[str, Any]:
    """Build an OpenAPI document for POST operations that the published one omits."""
    references, definitions = models_json_schema(
        [(model, "validation") for model in bodies.values()], ref_template="#/components/schemas/{model}"
    )
    paths = {
        path: {
            "post": {
                "requestBody": {
                    "required": True,
                    "content": {"application/json": {"schema": references[model, "validation"]}},
                },
                "responses": {"default": {"description": "Any"}},
            }
        }
        for path, model in bodies.items()
    }
    info = {"title": "Runlane", "version": "1"}
    return {"openapi": "3.1.0", "info": info, "paths": paths, "components": {"schemas": definitions["$defs"]}}


class RequestGenerator:
    """Generates the requests for the operations of one OpenAPI document."""

    def __init__(self, document: dict[str, Any]) -> None:
        config = schemathesis.Config.from_dict(
            {
                "seed": 1,
                "generation": {"deterministic": True, "database": "none", "with-security-parameters": False},
                "phases": {"coverage": {"unexpected-methods": []}},
            }
        )
        self._paths = document["paths"]
        self._schema = schemathesis.openapi.from_dict(deepcopy(document), config=config)
        self._seen: Counter[object] = Counter()

    def generate(
        self, method: str, path: str, ids: Mapping[str, str], body: Mapping[str, object]
    ) -> Iterator[FuzzRequest]:
        """Yield distinct variations of the request with the given path parameters and working body."""
        operation = self._schema[path][method]
        cases: list[Any] = list(
            self._schema.iter_coverage_cases(
                operation,
                generation_modes=list(schemathesis.GenerationMode),
                generation_config=self._schema.config.generation,
            )
        )
        if not cases:
            return
        valid = [case for case in cases if case.meta.generation.mode.is_positive] or cases
        # The fullest valid case, from which the others differ in one place.
        base = max(valid, key=lambda case: len(case.body) if isinstance(case.body, dict) else 0)
        query = {entry.name: base.query[entry.name] for entry in operation.query if entry.is_required}
        working = FuzzRequest(
            base,
            {name: ids[name] for name in base.path_parameters},
            query,
            dict(body) if isinstance(base.body, dict) else _get_body(base),
        )
        requests = [working, *(_apply(case, working) for case in cases if self._is_selected(case, method))]
        parameters = self._paths[path][method.lower()].get("parameters", ())
        requests += _add_hostile_values(working, [entry for entry in parameters if self._is_target(entry)])
        sendable = (request for request in requests if len(request.url) <= MAX_URL_LENGTH)
        yield from {(request.url, request.content): request for request in sendable}.values()

    def _is_selected(self, case: Any, method: str) -> bool:
        """Limit the repeats of a case, as most operations share parameters such as `limit` and `reason`."""
        data = case.meta.phase.data
        key = (data.parameter, data.location, data.description)
        self._seen[key] += 1
        is_valid = case.meta.generation.mode.is_positive
        return case.method == method and self._seen[key] <= (MAX_VALID_REPEATS if is_valid else 1)

    def _is_target(self, parameter: Mapping[str, Any]) -> bool:
        """Send hostile values only once to a shared parameter whose schema rejects them, such as an id."""
        key = (parameter["in"], parameter["name"], repr(parameter["schema"]))
        self._seen[key] += 1
        is_restricted = all(
            schema.get("format") == "uuid" or schema.get("type") in ("boolean", "null") or "maximum" in schema
            for schema in parameter["schema"].get("anyOf", [parameter["schema"]])
        )
        return IS_EXHAUSTIVE or not is_restricted or self._seen[key] == 1


def _get_body(case: Any) -> Any:
    return case.body if isinstance(case.body, dict | list | str | bytes | int | float | None) else _NO_BODY


def _apply(case: Any, working: FuzzRequest) -> FuzzRequest:
    """Apply the difference between a case and the base case to the working request."""
    base, body = working.case, _get_body(case)
    if isinstance(body, dict) and isinstance(base.body, dict):
        body = _patch(working.body, base.body, body)
    path_parameters = working.path_parameters | _patch({}, base.path_parameters, case.path_parameters)
    return FuzzRequest(base, path_parameters, _patch(working.query, base.query, case.query), body)


def _patch(target: dict[str, Any], before: dict[str, Any], after: dict[str, Any]) -> dict[str, Any]:
    changed = {
        name: value for name, value in after.items() if repr(before.get(name, _NO_BODY)) != repr(value)
    }
    return {name: value for name, value in target.items() if name in after or name not in before} | changed


def _add_hostile_values(working: FuzzRequest, parameters: list[dict[str, Any]]) -> Iterator[FuzzRequest]:
    """Put hostile values into the given path and query parameters, and into each body field."""
    for value in (HOSTILE_TEXTS[0], HOSTILE_TEXTS[2], 2**63):
        for parameter in parameters:
            change = {parameter["name"]: value}
            if parameter["in"] == "query":
                yield replace(working, query=working.query | change)
            elif parameter["in"] == "path":
                yield replace(working, path_parameters=working.path_parameters | change)
    if isinstance(working.body, dict) and isinstance(working.case.body, dict):
        for name, value in (working.case.body | working.body).items():
            for variant in _vary(value):
                yield replace(working, body=working.body | {name: variant})


def _vary(value: object) -> Iterator[object]:
    """Yield copies of a JSON value in which one element is hostile."""
    match value:
        case bool():
            return
        case int() | float():
            yield from HOSTILE_NUMBERS
        case list():
            for variant in _vary(value[0] if value else ""):
                yield [variant, *value[1:]]
        case dict():
            for text in HOSTILE_TEXTS[:2]:
                yield from (value | {text: "a"}, value | {"a": text}, value | {text: 1})
            for name, inner in value.items():
                yield from (value | {name: variant} for variant in _vary(inner))
        case _:
            yield from HOSTILE_TEXTS
