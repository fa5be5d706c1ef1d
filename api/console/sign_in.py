"""Sign-in with a password, with a one-time link or through an OpenID Connect provider."""

import hmac
import secrets
from datetime import timedelta
from http import HTTPStatus
from typing import Final
from uuid import UUID

from fastapi import Request, Response
from fastapi.responses import RedirectResponse

from api import cookies
from api.console import security
from api.console.formatting import with_query
from api.console.rendering import get_path, read_values, redirect, render
from api.dependencies import get_resources
from api.rate_limits import get_client_address
from runlane.core.errors import NotFound, Refused, Unauthenticated, Unavailable
from runlane.core.names import CONSOLE_PATH
from runlane.db.connection import Connection
from runlane.workspaces import members, passwords, second_factors, sessions
from runlane.workspaces.api_keys import hash_secret

_CSRF_COOKIE: Final = "sign-in"
_OIDC_COOKIE: Final = "oidc"
_RETURN_COOKIE: Final = "oidc-next"
_OIDC_LIFETIME: Final = timedelta(minutes=10)


async def sign_in(request: Request) -> Response:
    """Show the sign-in form (GET), or sign in with a password or a one-time link's token (POST).

    GET never uses up the token, so a chat program can safely fetch the link to show a preview.
    """
    security.require_secure_transport(request)
    resources = get_resources(request)
    await resources.schema.require()
    await resources.restores.require_access(request.method, request.url.path)
    values = {name: texts[0] for name, texts in (await read_values(request)).items()}
    next_path = security.safe_return_path(values.get("next", ""))
    token = values.get("token", "").strip().rpartition("token=")[2]
    if request.method != "POST":
        return await _show_link_form(request, next_path, token) if token else _show_form(request, next_path)
    resources.rate_limits.sign_ins.consume(get_client_address(request.scope))
    try:
        security.require_same_origin(request)
        security.require_csrf_token(request, values.get("_csrf", ""), _CSRF_COOKIE)
        if resources.settings.oidc_issuer:
            return await _use_link(request, token, next_path, values.get("secret_code", ""))
        if token:
            new_password = values.get("secret_new", ""), values.get("secret_repeated", "")
            return await _use_link(request, token, next_path, values.get("secret_code", ""), new_password)
        return await _use_password(request, values, next_path)
    except Refused as error:
        entered = {name: values.get(name, "") for name in ("name", "workspace")}
        return _show_form(request, next_path, error.status, error=error.detail, entered=entered)


async def start_oidc(request: Request) -> Response:
    """Redirect the browser to the OpenID Connect provider.

    The route uses GET because the Content Security Policy forbids forms that redirect to another site.
    """
    values = await _read_oidc_request(request)
    from api.console import oidc

    next_path, seed = security.safe_return_path(values.get("next", "")), secrets.token_urlsafe(32)
    if request.headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
        return _show_form(request, next_path)  # Another site must not sign the visitor in unasked.
    try:
        url = await oidc.build_authorization_url(
            get_resources(request).settings, *_derive_secrets(request, seed)
        )
    except (Refused, Unavailable) as error:
        return _show_form(request, next_path, error.status, error=error.detail)
    response = RedirectResponse(url, HTTPStatus.SEE_OTHER)
    for name, value in ((_OIDC_COOKIE, seed), (_RETURN_COOKIE, next_path)):
        cookies.set_cookie(request, response, name, value, _OIDC_LIFETIME.seconds)
    return response


async def finish_oidc(request: Request) -> Response:
    """Complete a sign-in when the OpenID Connect provider redirects the browser back to the console.

    A user who belongs to several workspaces is asked to choose one.
    """
    values, resources = await _read_oidc_request(request), get_resources(request)
    settings = resources.settings
    next_path = security.safe_return_path(cookies.get_cookie(request, _RETURN_COOKIE))
    try:
        account, email = await _verify_callback(request, values)
        async with resources.system_pool.acquire() as conn:
            found = await members.bind_identity(conn, settings.oidc_issuer, account, email)
            links = {
                name: await sessions.create_link(conn, member, "", resources.pepper, _OIDC_LIFETIME)
                for name, member in found.items()
            }
        if len(links) > 1:
            response = _show_form(request, next_path, workspaces=links)
        else:
            response = await _use_link(request, links.popitem()[1].rpartition("token=")[2], next_path)
    except (Refused, Unavailable) as error:
        response = _show_form(request, next_path, error.status, error=error.detail)
    for name in (_OIDC_COOKIE, _RETURN_COOKIE):
        cookies.set_cookie(request, response, name, "")
    return response


async def _read_oidc_request(request: Request) -> dict[str, str]:
    security.require_secure_transport(request)
    resources = get_resources(request)
    if not resources.settings.oidc_issuer:
        raise NotFound("Single sign-on is not configured. Set RUNLANE_OIDC_ISSUER or use a sign-in link.")
    resources.rate_limits.sign_ins.consume(get_client_address(request.scope))
    await resources.schema.require()
    await resources.restores.require_access(request.method, request.url.path)
    return {name: texts[0] for name, texts in (await read_values(request)).items()}


async def _verify_callback(request: Request, values: dict[str, str]) -> tuple[str, str]:
    from api.console import oidc

    seed = cookies.get_cookie(request, _OIDC_COOKIE)
    state, nonce, verifier = _derive_secrets(request, seed)
    if not seed or not hmac.compare_digest(values.get("state", "").encode(), state.encode()):
        raise Unauthenticated(
            "This sign-in has expired or was started in another browser. Try again.", code="sign_in.state"
        )
    if "code" not in values:
        detail = f"The identity provider declined the sign-in ({values.get('error', 'no code')[:64]})."
        raise Unauthenticated(detail, code="sign_in.rejected")
    return await oidc.verify_code(get_resources(request).settings, values["code"], nonce, verifier)


def _derive_secrets(request: Request, seed: str) -> list[str]:
    """Derive `[state, nonce, PKCE verifier]` for an OpenID Connect sign-in from the cookie value `seed`.

    Nothing has to be stored on the server, so any API replica can finish the sign-in.
    """
    pepper = get_resources(request).pepper
    return [hash_secret(f"oidc/{purpose}/{seed}", pepper).hex() for purpose in ("state", "nonce", "verifier")]


async def _find_link_member(request: Request, token: str) -> sessions.LinkMember:
    resources = get_resources(request)
    async with resources.system_pool.acquire() as conn:
        member = await sessions.find_link_member(conn, token, resources.pepper)
    if member.issuers and resources.settings.oidc_issuer:  # Only the operator may bypass the provider.
        raise Unauthenticated("Single sign-on has replaced this link.", code="sign_in.invalid")
    return member


async def _use_link(
    request: Request, token: str, next_path: str, code: str = "", new_password: tuple[str, str] = ("", "")
) -> Response:
    """Exchange a link's token for a session. `new_password`, entered twice, replaces the member's."""
    resources, member = get_resources(request), await _find_link_member(request, token)
    if member.has_second_factor and not code:
        return await _show_link_form(request, next_path, token, HTTPStatus.UNAUTHORIZED)
    try:
        hashed = None
        if any(new_password):
            hashed = await passwords.hash_new_password(*new_password, member.subject, member.workspace)
        factor_id = await second_factors.verify(resources.system_pool, member, code, resources.keyring)
    except Refused as error:
        return await _show_link_form(request, next_path, token, error.status, error=error.detail)
    previous = await cookies.load_session(request)
    async with resources.system_connection(member.workspace_id) as conn, conn.transaction():
        redeemed = await sessions.redeem_link(conn, member.workspace_id, token, resources.pepper)
        if hashed:
            await passwords.reset_password(conn, redeemed, hashed)
        return await _start_session(request, conn, redeemed, factor_id, previous, next_path)


async def _use_password(request: Request, values: dict[str, str], next_path: str) -> Response:
    resources, code = get_resources(request), values.get("secret_code", "")
    entered = (values.get(name, "") for name in ("name", "secret_password", "workspace"))
    verified = await passwords.verify(resources.system_pool, *entered)
    factor_id = await second_factors.verify(resources.system_pool, verified.member, code, resources.keyring)
    previous = await cookies.load_session(request)
    async with resources.system_connection(verified.member.workspace_id) as conn, conn.transaction():
        redeemed = await passwords.redeem(conn, verified)
        return await _start_session(
            request, conn, redeemed, factor_id, previous, next_path, used_password=True
        )


async def _start_session(
    request: Request,
    conn: Connection,
    redeemed: sessions.SignIn,
    factor_id: UUID | None,
    previous: sessions.Session | None,
    next_path: str,
    *,
    used_password: bool = False,
) -> Response:
    """Replace the browser's `previous` session, and return a redirect with the new session's cookie."""
    resources = get_resources(request)
    token = await sessions.open_session(
        conn, redeemed, factor_id, resources.pepper, used_password=used_password
    )
    if previous:
        await sessions.close_session(conn, previous)
    response = redirect(security.safe_return_path(next_path))
    cookies.set_session_cookie(request, response, token)
    return response


async def ask_to_sign_in(request: Request, reason: str = "") -> Response:
    """Ask a visitor to sign in, because they have no session or for another `reason`.

    If they had submitted a form, it is shown again after they sign in, but is not resubmitted.
    """
    if security.is_background(request):
        # Without a type, Chromium parses the body as XML, and its error message violates the CSP.
        return Response(status_code=HTTPStatus.UNAUTHORIZED, media_type="text/plain")
    path, values = get_path(request), await read_values(request)
    kept = {name: texts for name, texts in values.items() if not name.startswith(("_", "secret"))}
    next_path = security.safe_return_path(with_query(path, **kept), path)
    if request.method != "POST":
        if reason:
            return _show_form(request, next_path, HTTPStatus.UNAUTHORIZED, error=f"{reason}.")
        return redirect(with_query("/sign-in", next=None if next_path == "/" else next_path))
    security.require_same_origin(request)
    error = f"{reason or 'Your session has ended'}, so nothing was changed. Sign in to return to the form."
    unsaved = kept if next_path == path else {}
    return _show_form(request, next_path, HTTPStatus.UNAUTHORIZED, error=error, unsaved=unsaved)


async def _show_link_form(
    request: Request, next_path: str, token: str, status: int = 200, **variables: object
) -> Response:
    try:
        member = await _find_link_member(request, token)
    except Unauthenticated as error:
        return _show_form(request, next_path, error.status, error=error.detail)
    variables |= {"token": token, "member": member, "min_length": passwords.MIN_LENGTH}
    return _show_form(request, next_path, status, **variables)


def _show_form(request: Request, next_path: str, status: int = 200, **variables: object) -> Response:
    nonce = cookies.get_cookie(request, _CSRF_COOKIE) or secrets.token_urlsafe(32)
    csrf = security.csrf_token(request, nonce)
    settings = get_resources(request).settings
    if settings.oidc_issuer:
        # Start on the host that the provider returns to, or the cookie would be missing.
        variables["oidc_url"] = (
            settings.browser_url + CONSOLE_PATH + with_query("/sign-in/oidc", next=next_path)
        )
    response = render(request, "sign_in.html", status, next_path=next_path, csrf=csrf, **variables)
    cookies.set_cookie(request, response, _CSRF_COOKIE, nonce)
    return response
