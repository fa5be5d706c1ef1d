"""The web console's cookies.

The REST API never accepts the session cookie as authentication. Attempts to use it there are audited.
"""

from datetime import timedelta
from typing import Final
from urllib.parse import quote, unquote

from fastapi import Request, Response

from api.resources import Resources
from runlane.workspaces import sessions
from runlane.workspaces.sessions import Session

SESSION_COOKIE: Final = "session"


def is_https(request: Request) -> bool:
    return request.scope.get("scheme") == "https" or _get_resources(request).settings.browser_url.startswith(
        "https:"
    )


def _cookie_name(request: Request, name: str) -> str:
    # Browsers share cookies between ports, so local installations would otherwise sign each other out.
    port = _get_resources(request).settings.api_port
    return f"__Host-runlane-{name}" if is_https(request) else f"runlane-{port}-{name}"


def get_cookie(request: Request, name: str) -> str:
    return unquote(request.cookies.get(_cookie_name(request, name), ""))


def set_cookie(
    request: Request, response: Response, name: str, value: str, max_age_s: int | None = None
) -> None:
    """Set a cookie that scripts cannot read. An empty value deletes it."""
    response.set_cookie(
        _cookie_name(request, name),
        quote(value, safe=""),
        max_age=max_age_s if value else 0,
        secure=is_https(request),
        httponly=True,
        samesite="lax",
    )


def set_session_cookie(request: Request, response: Response, token: str) -> None:
    set_cookie(request, response, SESSION_COOKIE, token, int(sessions.SESSION_LIFETIME.total_seconds()))


async def load_session(request: Request, *, is_activity: bool = False) -> Session | None:
    """Return the console session named by the request's cookie, or None if there is no active one."""
    resources = _get_resources(request)
    if not (token := get_cookie(request, SESSION_COOKIE)):
        return None
    idle_timeout = timedelta(minutes=resources.settings.session_idle_minutes)
    async with resources.system_pool.acquire() as conn:
        return await sessions.find_session(
            conn, token, resources.pepper, idle_timeout=idle_timeout, is_activity=is_activity
        )


def _get_resources(request: Request) -> Resources:
    # `api.dependencies` has the same function, but it imports this module through `api.authentication`.
    resources: Resources = request.app.state.resources
    return resources
