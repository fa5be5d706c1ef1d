"""Conversion of exceptions to `application/problem+json` error responses (RFC 9457).

In the response, `code` is a stable identifier for programs, `detail` is a message for people, and `fields`
holds validation errors by field. Unexpected exceptions reveal no internals. MCP clients receive the same
information inside a JSON-RPC error.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from itertools import islice
from typing import Any, Final

import structlog
from asyncpg import LockNotAvailableError
from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse, Response
from fastapi.routing import APIRoute
from starlette.exceptions import HTTPException
from starlette.middleware.exceptions import ExceptionMiddleware

from api.middleware import API_HEADERS, get_request_id
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, RateLimited, Refused, RunlaneError, Unavailable
from runlane.core.redaction.scrub import scrub_excerpt
from runlane.db.errors import DRIVER_ERRORS, is_missing_reference, is_unavailable
from runlane.db.idempotency import RequestInFlight
from runlane_sdk._values.validation import describe_problem

MEDIA_TYPE: Final = "application/problem+json"
RETRY_AFTER_S: Final = 1
MAX_FIELDS: Final = 50
"""The maximum number of validation errors in one response."""

_MAX_DETAIL_CHARS: Final = 4000
_MAX_FIELD_CHARS: Final = 1000
_HTTP_CODES: Final = {400: "request.malformed", 404: "not_found", 405: "method_not_allowed"}
_HTTP_DETAILS: Final = {400: "The request body is not valid JSON.", 404: "Nothing exists at this URL."}
_RPC_INVALID_REQUEST: Final = -32600
"""JSON-RPC 2.0, section 5.1."""

type Responses = dict[int | str, dict[str, Any]]
"""OpenAPI entries by HTTP status, as FastAPI takes them."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Problem:
    """An error as reported to the client."""

    status: int
    code: str
    detail: str
    fields: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)

    def as_json(self, request_id: str) -> dict[str, object]:
        """Return the body of the error response (RFC 9457), with credentials redacted."""
        body: dict[str, object] = {
            "type": "about:blank",
            "title": HTTPStatus(self.status).phrase,
            "status": self.status,
            "detail": scrub_excerpt(self.detail, _MAX_DETAIL_CHARS),
            "code": self.code,
            "request_id": request_id,
        }
        if self.fields:
            # Scrub as text: scrubbing the mapping would drop the errors of fields with credential-like names.
            listed = islice(self.fields.items(), MAX_FIELDS)
            body["fields"] = {
                scrub_excerpt(path, _MAX_FIELD_CHARS): scrub_excerpt(message, _MAX_FIELD_CHARS)
                for path, message in listed
            }
        return body


def install(app: FastAPI) -> None:
    """Register the handlers that convert exceptions to JSON error responses (RFC 9457).

    Call this after adding any middleware whose exceptions should be converted too.
    """
    error_types = (RunlaneError, RequestValidationError, HTTPException, *DRIVER_ERRORS)
    for error_type in (*error_types, Exception):
        app.add_exception_handler(error_type, _on_error)
    app.add_middleware(ExceptionMiddleware, handlers=dict.fromkeys(error_types, _on_error))


def problems(*error_types: type[RunlaneError]) -> Responses:
    """Build a route's OpenAPI `responses` argument from the errors that it can raise.

    Only the status codes are set here. `api.openapi` fills in the shared response schemas.
    """
    return {error_type.status: {} for error_type in error_types}


def to_problem(error: Exception, path: str, route: object = None) -> Problem:
    """Convert an exception from a request for `path` to the error that the client sees.

    An unexpected exception is logged, and the client gets no details of it.
    """
    if isinstance(error, LockNotAvailableError):
        # The transaction was rolled back, and 429 is the status after which clients repeat even a write.
        busy = "Another operation holds a lock that this request needs. Try again shortly."
        error = RateLimited(busy, RETRY_AFTER_S, code="lock_timeout")
    match error:
        case Refused() | RateLimited() | Unavailable():
            return _from_runlane_error(error)
        case RequestValidationError():
            return _from_runlane_error(_convert_validation_error(error, route))
        case HTTPException():
            code = _HTTP_CODES.get(error.status_code, "refused")
            detail = _HTTP_DETAILS.get(error.status_code, HTTPStatus(error.status_code).description)
            return Problem(error.status_code, code, detail, headers=error.headers or {})
    if isinstance(error, DRIVER_ERRORS) and is_unavailable(error):
        log.warning("database_unavailable", path=path, error=type(error).__name__)
        return _from_runlane_error(
            Unavailable("The database is unavailable. Try again, or run `runlane doctor`.")
        )
    if is_missing_reference(error):
        # Writers normally lock the rows that they refer to. The foreign key catches any that do not.
        log.info("referenced_row_deleted", path=path)
        return _from_runlane_error(
            Conflict("A resource that the request refers to was just deleted.", code="reference.gone")
        )
    if isinstance(error, RunlaneError):
        log.error("defect", code=error.code, detail=error.detail, path=path, exc_info=error)
    else:
        log.error("request_failed", path=path, exc_info=error)
    detail = "An internal error occurred. Search the server log for this request id."
    return Problem(HTTPStatus.INTERNAL_SERVER_ERROR, "internal", detail)


async def _on_error(request: Request, error: Exception) -> Response:
    problem = to_problem(error, request.url.path, request.scope.get("route"))
    request_id = get_request_id(request.scope)
    headers = {names.REQUEST_ID_HEADER: request_id, **API_HEADERS, **problem.headers}
    body = problem.as_json(request_id)
    if request.url.path == names.MCP_PATH:
        return JSONResponse(_as_rpc(body), problem.status, headers)
    return JSONResponse(body, problem.status, headers, MEDIA_TYPE)


def _as_rpc(body: Mapping[str, object]) -> dict[str, object]:
    """Wrap an API error in a JSON-RPC error for MCP clients.

    The JSON-RPC id is null because the request was not parsed.
    """
    error = {"code": _RPC_INVALID_REQUEST, "message": f"{body['code']}: {body['detail']}", "data": body}
    return {"jsonrpc": "2.0", "id": None, "error": error}


def _from_runlane_error(error: RunlaneError) -> Problem:
    headers = {}
    if error.status == HTTPStatus.UNAUTHORIZED:
        headers["WWW-Authenticate"] = "Bearer"
    if error.retryable or isinstance(error, RequestInFlight):
        headers["Retry-After"] = str(error.retry_after_s if isinstance(error, RateLimited) else RETRY_AFTER_S)
    return Problem(error.status, error.code, error.detail, error.fields, headers)


def _convert_validation_error(error: RequestValidationError, route: object) -> Refused:
    errors = error.errors()
    if any(item["type"] == "json_invalid" for item in errors):
        return Refused(_HTTP_DETAILS[400], code="request.malformed")
    body = route.body_field if isinstance(route, APIRoute) else None
    model = body.field_info.annotation if body else None
    # Do not echo the value: it may be a misplaced secret or very large.
    fields = {
        _path(item["loc"]): describe_problem(item | {"loc": item["loc"][1:]}, model)[:300]
        for item in errors[:MAX_FIELDS]
    }
    return Invalid("The request has invalid fields.", code="request.invalid", fields=fields)


def _path(location: tuple[str | int, ...]) -> str:
    return ".".join(str(part)[:64] for part in location[1:] if part != "[key]") or str(location[0])
