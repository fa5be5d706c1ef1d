"""Every error as `application/problem+json` with a stable `code`, whoever raised it.

Source: RFC 9457. `code` is for programs, `detail` for people, `fields` maps a path to what is wrong there.
Whatever is not one of our own errors is answered without a word about our insides. A client of MCP reads
JSON-RPC only, so there the same problem is the data of an error of that form.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from itertools import islice
from typing import Any, Final, TypeAlias

import structlog
from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse, Response
from starlette.exceptions import HTTPException
from starlette.middleware.exceptions import ExceptionMiddleware

from api.middleware import request_id_of
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, Refused, RunlaneError, Unavailable
from runlane.db.errors import DRIVER_ERRORS, is_missing_reference, is_unavailable
from runlane.db.idempotency import InFlight
from runlane.events import scrub_text

MEDIA_TYPE: Final = "application/problem+json"
RETRY_AFTER_S: Final = 1
MAX_FIELDS: Final = 50
"""Faults that one answer lists; a body with more has a common cause."""

_HTTP_CODES: Final = {400: "request.malformed", 404: "not_found", 405: "method_not_allowed"}
_HTTP_DETAILS: Final = {400: "the body cannot be read as JSON"}
_RPC_REFUSED: Final = -32600
"""JSON-RPC 2.0, section 5.1: the request cannot be answered as it is."""

Responses: TypeAlias = dict[int | str, dict[str, Any]]
"""OpenAPI entries by HTTP status, as FastAPI takes them."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Problem:
    """What went wrong, as whoever asked is told it."""

    status: int
    code: str
    detail: str
    fields: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)

    def as_json(self, request_id: str) -> dict[str, object]:
        """The problem as RFC 9457 writes it, without anything that looks like a credential."""
        body: dict[str, object] = {
            "type": "about:blank",
            "title": HTTPStatus(self.status).phrase,
            "status": self.status,
            "detail": scrub_text(self.detail),
            "code": self.code,
            "request_id": request_id,
        }
        if self.fields:
            # a path may name a credential, it holds none
            listed = islice(self.fields.items(), MAX_FIELDS)
            body["fields"] = {scrub_text(path): scrub_text(fault) for path, fault in listed}
        return body


def install(app: FastAPI) -> None:
    """Registers what answers all errors, those of the middleware that was added before included."""
    kinds = (RunlaneError, RequestValidationError, HTTPException, *DRIVER_ERRORS)
    for kind in (*kinds, Exception):
        app.add_exception_handler(kind, _on_error)
    app.add_middleware(ExceptionMiddleware, handlers=dict.fromkeys(kinds, _on_error))


def problems(*kinds: type[RunlaneError]) -> Responses:
    """Declare the errors that a route can return; `api.openapi` links them to the shared responses."""
    return {kind.status: {} for kind in kinds}


def problem_of(error: Exception, path: str) -> Problem:
    """What an error says to whoever asked at `path`; our own bugs are logged, and say nothing."""
    match error:
        case Refused() | Unavailable():
            return _refusal(error)
        case RequestValidationError():
            return _refusal(_invalid(error))
        case HTTPException():
            code = _HTTP_CODES.get(error.status_code, "refused")
            detail = _HTTP_DETAILS.get(error.status_code, HTTPStatus(error.status_code).description)
            return Problem(error.status_code, code, detail, headers=error.headers or {})
    if isinstance(error, DRIVER_ERRORS) and is_unavailable(error):
        log.warning("database_away", path=path, error=type(error).__name__)
        return _refusal(Unavailable("the database does not answer"))
    if is_missing_reference(error):
        # Who writes a reference holds what it refers to; if one does not, the foreign key has the last word.
        log.info("reference_gone", path=path)
        return _refusal(Conflict("what it refers to was deleted", code="reference.gone"))
    if isinstance(error, RunlaneError):
        log.error("defect", code=error.code, detail=error.detail, path=path, exc_info=error)
    else:
        log.error("request_failed", path=path, exc_info=error)
    detail = "the request failed; the log has more under this request id"
    return Problem(HTTPStatus.INTERNAL_SERVER_ERROR, "internal", detail)


async def _on_error(request: Request, error: Exception) -> Response:
    problem = problem_of(error, request.url.path)
    request_id = request_id_of(request.scope)
    headers = {names.REQUEST_ID_HEADER: request_id, **problem.headers}
    body = problem.as_json(request_id)
    if request.url.path == names.MCP_PATH:
        return JSONResponse(_as_rpc(body), problem.status, headers)
    return JSONResponse(body, problem.status, headers, MEDIA_TYPE)


def _as_rpc(body: Mapping[str, object]) -> dict[str, object]:
    """The problem as an error of JSON-RPC whose request was not looked at, so that it has no id."""
    error = {"code": _RPC_REFUSED, "message": f"{body['code']}: {body['detail']}", "data": body}
    return {"jsonrpc": "2.0", "id": None, "error": error}


def _refusal(error: RunlaneError) -> Problem:
    headers = {}
    if error.status == HTTPStatus.UNAUTHORIZED:
        headers["WWW-Authenticate"] = "Bearer"
    if error.retryable or isinstance(error, InFlight):
        headers["Retry-After"] = str(RETRY_AFTER_S)
    return Problem(error.status, error.code, error.detail, error.fields, headers)


def _invalid(error: RequestValidationError) -> Refused:
    faults = error.errors()
    if any(fault["type"] == "json_invalid" for fault in faults):
        return Refused("the body is not JSON", code="request.malformed")
    # The value itself is not repeated: it may be a secret in the wrong place, or a megabyte.
    fields = {_path(fault["loc"]): str(fault["msg"])[:300] for fault in faults[:MAX_FIELDS]}
    return Invalid("the request is not valid", code="request.invalid", fields=fields)


def _path(location: tuple[str | int, ...]) -> str:
    return ".".join(str(part)[:64] for part in location[1:]) or str(location[0])
