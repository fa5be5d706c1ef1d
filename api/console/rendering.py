"""Rendering of the console's templates, serving of its static files and reading of form values."""

import hashlib
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import parse_qs

from fastapi import Request, Response
from fastapi.responses import HTMLResponse, RedirectResponse
from jinja2 import Environment, PackageLoader, StrictUndefined

from api import cookies
from api.console import formatting, forms, time_zones
from api.console.components import SEVERITIES
from api.console.routing import MENU_GROUPS, NAVIGATION, ConsoleRoute, find_menu_entry, find_route
from api.console.uploads import read_upload
from api.middleware import is_console_upload
from runlane.core.errors import NotFound, Refused
from runlane.core.escape_codes import strip_escape_codes
from runlane.core.names import CONSOLE_PATH
from runlane.workspaces.sessions import Session

MAX_FIELDS: Final = 1_100
_MEDIA_TYPES: Final = {
    "console.css": "text/css",
    "console.js": "text/javascript",
    "icon.svg": "image/svg+xml",
}
_STATIC: Final = {name: (Path(__file__).with_name("static") / name).read_bytes() for name in _MEDIA_TYPES}

_templates = Environment(
    loader=PackageLoader("api.console"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)
_templates.filters.update(
    absolute_time=time_zones.absolute_time,
    as_text=formatting.as_text,
    clip=formatting.clip,
    humanize=formatting.humanize,
    input_time=time_zones.to_input_value,
    localize_times=time_zones.localize_times,
    mark_code=formatting.mark_code,
    omit_commands=formatting.omit_commands,
    relative_time=formatting.relative_time,
    strip_escape_codes=strip_escape_codes,
    type_name=lambda value: type(value).__name__,
)
_templates.tests.update(shown=formatting.is_shown)
_templates.globals.update(
    root=CONSOLE_PATH,
    static_version=hashlib.sha256(b"".join(_STATIC.values())).hexdigest()[:12],
    describe_filter=forms.describe_filter,
    get_zone=time_zones.get_zone,
    menu_groups=MENU_GROUPS,
    severities=SEVERITIES,
)


def get_path(request: Request) -> str:
    """Return the request's URL path without the prefix under which the console is mounted."""
    return request.url.path.removeprefix(CONSOLE_PATH)


async def read_values(request: Request) -> dict[str, list[str]]:
    """Return the non-empty fields of a POST, or else the query parameters."""
    if is_console_upload(request.scope):
        return await read_upload(request) if hasattr(request.state, "body_path") else {}
    encoded = await request.body() if request.method == "POST" else request.scope["query_string"]
    try:
        return parse_qs(encoded.decode(), max_num_fields=MAX_FIELDS)
    except ValueError as error:
        detail = f"The request is not valid UTF-8 or has more than {MAX_FIELDS} fields."
        raise Refused(detail, code="request.malformed") from error


def render(request: Request, template: str, status: int = 200, **variables: object) -> Response:
    """Render an HTML template as a response.

    Values are HTML-escaped, and invisible control characters are replaced with visible text.
    """
    session: Session | None = getattr(request.state, "session", None)
    path = get_path(request)
    query = parse_qs(request.url.query)

    def allowed(url: str | None) -> ConsoleRoute | None:
        route = find_route(url) if url else None
        return route if route and session and route.allows(session.principal) else None

    html = _templates.get_template(template).render(
        session=session,
        path=path,
        query=query,
        menu={name: list(filter(allowed, paths)) for name, paths in NAVIGATION.items()},
        menu_entry=find_menu_entry(path),
        allowed=allowed,
        here=lambda changes: formatting.with_query(path, **query | changes),
        theme=cookies.get_cookie(request, "theme"),
        **variables,
    )
    return HTMLResponse(formatting.reveal_controls(html), status)


def redirect(path: str) -> Response:
    return RedirectResponse(CONSOLE_PATH + path, HTTPStatus.SEE_OTHER)


async def serve_static(request: Request) -> Response:
    """Serve a static file. Pages request it with a content hash, so it can be cached indefinitely."""
    name = request.path_params["name"]
    if name not in _STATIC:
        raise NotFound(f"Static file {name[:64]!r} not found.")
    headers = {"Cache-Control": "public, max-age=31536000, immutable"}
    return Response(_STATIC[name], media_type=_MEDIA_TYPES[name], headers=headers)
