"""CSRF protection, safe redirects and security headers."""

import hmac
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

from fastapi import Request, Response
from starlette.responses import StreamingResponse

from api.console.routing import find_route
from api.cookies import SESSION_COOKIE, get_cookie, is_https
from api.dependencies import get_resources
from api.middleware import API_HEADERS
from runlane.core.errors import Forbidden
from runlane.workspaces.api_keys import hash_secret

MAX_RETURN_PATH_LENGTH: Final = 3_500
"""Keeps a redirect within the 4 KiB that proxies commonly allow for response headers."""

HEADERS: Final = {
    **API_HEADERS,
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; "
        "trusted-types 'none'"
    ),
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "same-origin",  # With no-referrer, browsers would post `Origin: null`.
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Permissions-Policy": "camera=(), microphone=(), geolocation=()",
    "X-Robots-Tag": "noindex",
}


def require_secure_transport(request: Request) -> None:
    """Raise `Forbidden` (`console.insecure`) unless the request uses HTTPS or its URL has a loopback host."""
    host = request.url.hostname or ""
    try:
        is_loopback = ip_address(host).is_loopback
    except ValueError:
        is_loopback = host == "localhost"
    if not (is_loopback or is_https(request)):
        raise Forbidden(
            f"Signing in at '{host}' requires HTTPS. Put Runlane behind a TLS proxy and set "
            "RUNLANE_PUBLIC_URL to the proxy's URL.",
            code="console.insecure",
        )


def is_background(request: Request) -> bool:
    """Return whether a request looks automatic: a live page update, an event stream or an image load.

    Such requests do not count as user activity, so they do not keep an idle session alive.
    """
    is_resource = request.headers.get("accept", "").startswith(("text/event-stream", "image/"))
    return is_resource or "x-live-update" in request.headers


def csrf_token(request: Request, cookie_value: str) -> str:
    """Return the CSRF token that forms must include. It is a keyed hash of the browser's cookie value."""
    return hash_secret(f"csrf/{cookie_value}", get_resources(request).pepper).hex()


def require_same_origin(request: Request) -> None:
    """Raise `console.cross_origin` if the browser reports that another site made the request."""
    scheme = "https" if is_https(request) else "http"
    origins = (None, f"{scheme}://{request.url.netloc}", get_resources(request).settings.browser_url)
    site = request.headers.get("sec-fetch-site", "same-origin")
    if site != "same-origin" or request.headers.get("origin") not in origins:
        raise Forbidden(
            "The request came from another site. If Runlane is behind a proxy, check RUNLANE_PUBLIC_URL.",
            code="console.cross_origin",
        )


def require_csrf_token(request: Request, submitted: str, cookie: str = SESSION_COOKIE) -> None:
    """Check a form's CSRF token, and raise `Forbidden` (`console.csrf`) if it is invalid.

    `cookie` is the name of the cookie from which the expected token is derived.
    """
    value = get_cookie(request, cookie)
    if not value or not hmac.compare_digest(submitted.encode(), csrf_token(request, value).encode()):
        raise Forbidden(
            "This form has expired. Check the values that you entered and submit the form again.",
            code="console.csrf",
        )


def safe_return_path(path: str, default: str = "/") -> str:
    """Return `path` if it is a console route, or else `default`, so that redirects stay in the console."""
    is_safe = len(path) <= MAX_RETURN_PATH_LENGTH and path.isprintable() and "\\" not in path
    return path if is_safe and find_route(path) else default


def download(body: Iterable[bytes], media_type: str, filename: str) -> Response:
    """Build a response that makes the browser save `body` as a file instead of displaying it.

    `filename` is not escaped, so it must never contain user input.
    """
    headers = {
        "Content-Disposition": f'attachment; filename="{filename}"',
        "Content-Security-Policy": "sandbox",
    }
    return StreamingResponse(body, media_type=media_type, headers=headers)
