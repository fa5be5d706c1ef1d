"""Sign-in with a one-time link."""

import secrets
from datetime import timedelta
from http import HTTPStatus
from typing import Final

from fastapi import Request, Response

from api.console import security
from api.console.formatting import with_query
from api.console.rendering import get_path, read_values, redirect, render
from api.dependencies import get_resources
from runlane.core.errors import Refused
from runlane.workspaces import sessions
from runlane.workspaces.members import MemberRow

_CSRF_COOKIE: Final = "sign-in"


async def sign_in(request: Request) -> Response:
    """Show the sign-in form or redeem a link. Only POST redeems it, because chat previews open links."""
    security.require_secure_transport(request)
    resources = get_resources(request)
    await resources.schema.require()
    values = {name: texts[0] for name, texts in (await read_values(request)).items()}
    next_path = security.safe_return_path(values.get("next", ""))
    token = values.get("token", "").strip().rpartition("token=")[2]
    if request.method != "POST":
        return _show_form(request, next_path, token=token)
    try:
        security.require_same_origin(request)
        security.require_csrf_token(request, values.get("_csrf", ""), _CSRF_COOKIE)
        async with resources.system_pool.acquire() as conn:
            member = await sessions.redeem_link(conn, token, resources.pepper)
    except Refused as error:
        return _show_form(request, next_path, error.status, error=error.detail)
    return await start_session(request, member, next_path)


async def start_session(request: Request, member: MemberRow, next_path: str) -> Response:
    """Replace the browser's session with a new one for an authenticated member, and redirect."""
    resources = get_resources(request)
    lifetime = timedelta(hours=resources.settings.session_max_hours)
    previous = await security.load_session(request)
    async with resources.system_pool.acquire() as conn, conn.transaction():
        if previous:
            await sessions.close_session(conn, previous)
        token = await sessions.open_session(conn, member, lifetime, resources.pepper)
    response = redirect(security.safe_return_path(next_path))
    security.set_cookie(request, response, security.SESSION_COOKIE, token, int(lifetime.total_seconds()))
    return response


async def ask_to_sign_in(request: Request) -> Response:
    """Respond to a request without a session. A submitted form is shown again after sign-in, not replayed."""
    if security.is_background(request):
        return Response(status_code=HTTPStatus.UNAUTHORIZED)
    path, values = get_path(request), await read_values(request)
    kept = {name: texts for name, texts in values.items() if not name.startswith(("_", "secret"))}
    next_path = security.safe_return_path(with_query(path, **kept), path)
    if request.method != "POST":
        return redirect(with_query("/sign-in", next=None if next_path == "/" else next_path))
    security.require_same_origin(request)
    error = "Your session has ended, so nothing was changed. Sign in to return to the form."
    unsaved = kept if next_path == path else {}
    return _show_form(request, next_path, HTTPStatus.UNAUTHORIZED, error=error, unsaved=unsaved)


def _show_form(request: Request, next_path: str, status: int = 200, **variables: object) -> Response:
    nonce = security.get_cookie(request, _CSRF_COOKIE) or secrets.token_urlsafe(32)
    csrf = security.csrf_token(request, nonce)
    response = render(request, "sign_in.html", status, next_path=next_path, csrf=csrf, **variables)
    security.set_cookie(request, response, _CSRF_COOKIE, nonce)
    return response
