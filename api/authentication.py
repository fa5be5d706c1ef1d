"""Authentication of API keys and worker tokens.

Authentication is done in middleware so that anonymous requests are rejected before their bodies are read. A
FastAPI dependency would run only after the body had been parsed.
"""

from contextlib import AbstractContextManager, suppress
from typing import Final
from urllib.parse import quote

import structlog
from fastapi import Request
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send

from api.cookies import load_session
from api.rate_limits import get_client_address
from api.resources import Resources
from runlane.bridge.bus.audit import AuditAction
from runlane.core import names
from runlane.core.errors import RateLimited, Unauthenticated
from runlane.inventory.scopes import suggesting
from runlane.registry.fleet import credentials
from runlane.registry.fleet import service as fleet_service
from runlane.registry.fleet.service import TokenGeneration, Worker
from runlane.workspaces import api_keys, sessions
from runlane.workspaces.api_keys import Principal

ROOT: Final = "/v1/"
"""Every path under this prefix requires authentication, even one that does not exist."""

WORKER_ROOT: Final = f"{ROOT}worker/"
OPENAPI_PATH: Final = f"{ROOT}openapi.json"
"""The only public path under `ROOT`."""

_JOIN_PATH: Final = f"{WORKER_ROOT}join"

type Caller = Principal | Worker


class AuthenticationMiddleware:
    """Middleware that authenticates and rate-limits each request, and stores the caller in `request.state`.

    It raises `Unauthenticated` or `RateLimited`.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and _requires_authentication(scope["path"]):
            credential = _parse_bearer(Headers(scope=scope))
            resources: Resources = scope["app"].state.resources
            await resources.schema.require()
            try:
                caller = await _authenticate(scope["path"], credential, resources)
            except Unauthenticated:
                await _audit_session_cookie(Request(scope), resources)
                # Only failures are limited by address, so nobody can lock out others behind the same NAT.
                resources.rate_limits.failures.consume(get_client_address(scope))
                raise
            await resources.restores.require_access(scope["method"], scope["path"])
            if isinstance(caller, Worker):
                resources.rate_limits.workers.consume(caller.worker_id)
            else:
                resources.rate_limits.requests.consume(caller.id)
            scope.setdefault("state", {})["caller"] = caller
            if isinstance(caller, Principal):
                with suggesting_for(caller):
                    await self._app(scope, receive, send)
                return
        await self._app(scope, receive, send)


def suggesting_for(principal: Principal) -> AbstractContextManager[None]:
    """Keep the names that a caller may not list out of the errors about unknown names."""
    return suggesting(
        targets=principal.has(api_keys.Permission.TARGETS_READ),
        hosts=principal.has(api_keys.Permission.INVENTORY_READ),
    )


def _requires_authentication(path: str) -> bool:
    return path == names.MCP_PATH or (path.startswith(ROOT) and path != OPENAPI_PATH)


def get_principal(request: Request) -> Principal:
    """Return the identity and permissions of the request's API key, and add its ids to the log context.

    Raises:
        Unauthenticated: `key.invalid` if the key is not valid.
    """
    caller = request.scope.get("state", {}).get("caller")
    if not isinstance(caller, Principal):
        raise _missing_key()
    structlog.contextvars.bind_contextvars(key_id=str(caller.id), workspace_id=str(caller.workspace_id))
    return caller


async def recheck_key(request: Request) -> None:
    """Authenticate a request again after it has waited. Raises `Unauthenticated` if its key has ended."""
    credential = _parse_bearer(request.headers)
    request.state.caller = await _authenticate(request.scope["path"], credential, request.app.state.resources)


def get_worker(request: Request) -> Worker:
    """Return the scan worker that sent the request.

    Raises:
        Unauthenticated: The request was not authenticated as a scan worker (`worker.token`).
    """
    caller = request.scope.get("state", {}).get("caller")
    if not isinstance(caller, Worker):
        raise _missing_token()
    return caller


async def _authenticate(path: str, credential: str, resources: Resources) -> Caller:
    is_worker_path = path.startswith(WORKER_ROOT)
    if not credential:
        raise _missing_token() if is_worker_path else _missing_key()
    is_enrollment = path == _JOIN_PATH and not credential.startswith(fleet_service.TOKEN_PREFIX)
    if is_worker_path and not is_enrollment:
        return await _authenticate_worker(resources, credential, path)
    async with resources.system_pool.acquire() as conn:
        return await api_keys.authenticate(conn, credential, resources.pepper)


async def _authenticate_worker(resources: Resources, credential: str, path: str) -> Worker:
    async with resources.system_pool.acquire() as conn:
        worker = await fleet_service.authenticate(conn, credential, resources.pepper)
    if path == _JOIN_PATH:
        credentials.reject_replaced_token(worker)
    if worker.token_generation is TokenGeneration.NEXT:
        async with resources.system_connection(worker.workspace_id) as writer, writer.transaction():
            await credentials.replace_token(writer, worker, credential, resources.pepper)
    return worker


async def _audit_session_cookie(request: Request, resources: Resources) -> None:
    """Write an audit log entry if this REST API request carries a valid web console session cookie.

    The REST API does not accept such cookies. Entries are rate-limited per user, so that a malicious site
    cannot use the user's browser to fill the log.
    """
    if (session := await load_session(request)) is None:
        return
    with suppress(RateLimited):
        resources.rate_limits.cookie_audits.consume(session.member_id)
        value = f"Session cookie sent to {quote(request.scope['path'])[:200]}"
        async with resources.transaction(session.workspace_id) as conn:
            await sessions.record_member_action(
                conn, session.principal, AuditAction.MEMBER_REQUEST_REFUSED, value
            )


def _parse_bearer(headers: Headers) -> str:
    scheme, _, credential = headers.get("authorization", "").partition(" ")
    return credential if scheme.lower() == "bearer" else ""


def _missing_key() -> Unauthenticated:
    return Unauthenticated(
        "Send a valid API key in the Authorization header, after the word `Bearer`. "
        "Create one in the console, or with `runlane admin key create NAME`.",
        code="key.invalid",
    )


def _missing_token() -> Unauthenticated:
    return Unauthenticated(
        "Send the worker token in the Authorization header, after the word `Bearer`.",
        code=names.WORKER_TOKEN_CODE,
    )
