"""The console's ASGI application. It checks the session, permission and CSRF token for every route."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from importlib import import_module
from pkgutil import iter_modules
from typing import Final

import structlog
from fastapi import Request, Response
from starlette.exceptions import HTTPException
from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.routing import Route, Router
from starlette.types import ASGIApp

from api import cookies
from api.authentication import suggesting_for
from api.console import export, forms, pages, reauthentication, security, time_zones
from api.console.components import Link, View
from api.console.forms import Done, Form
from api.console.project_routes import PERSONAL_ROUTES
from api.console.rendering import get_path, read_values, redirect, render, serve_static
from api.console.routing import ROUTES, ConsoleRoute, Context, Deferred, find_parent
from api.console.sign_in import ask_to_sign_in, finish_oidc, sign_in, start_oidc
from api.console.uploads import require_content
from api.dependencies import Access, get_resources
from api.middleware import SecurityHeadersMiddleware, get_request_id
from api.notifications.routes import count_unread_notifications
from api.problems import to_problem
from api.schemas import RequestModel
from runlane.bridge.bus.audit import AuditAction
from runlane.core.errors import Forbidden, Invalid, NotFound, Refused
from runlane.core.redaction.scrub import scrub_text
from runlane.db.connection import Connection
from runlane.db.project_limits import limit_to_projects, whole_workspace
from runlane.inventory.protection import collect_notices
from runlane.workspaces import sessions
from runlane.workspaces.api_keys import Permission

_REMEDIES: Final = {
    "target.address_refused": Link("An operator can allow private ranges on the Policies page.", "/policies"),
    "second_factor.missing": Link("Add a second factor.", "/account/totp/add"),
}
"""By error code, the page on which the cause can be removed."""
_WITHOUT_SECOND_FACTOR: Final = ("/account/totp/add", "/account/sign-out")
"""The only routes of a member who lacks a required second factor."""


class _Validated(Exception):
    """Rolls back a valid form that was submitted only for validation."""


def load_routes() -> list[ConsoleRoute]:
    """Import all page modules and return the routes that they register."""
    for module in iter_modules(pages.__path__):
        import_module(f"{pages.__name__}.{module.name}")
    return ROUTES


def create_console() -> ASGIApp:
    """Build the web console's ASGI application, which the API server mounts."""
    routes = [Route("/static/{name}", serve_static), Route("/sign-in", sign_in, methods=["GET", "POST"])]
    routes += [Route("/sign-in/oidc", start_oidc), Route("/sign-in/callback", finish_oidc)]
    routes += [
        Route(route.path, partial(_dispatch, route), methods=["GET", "POST"] if route.is_action else ["GET"])
        for route in load_routes()
    ]
    handlers = dict.fromkeys((HTTPException, Exception), _show_error)
    return SecurityHeadersMiddleware(ExceptionMiddleware(Router(routes), handlers), security.HEADERS)


async def _dispatch(route: ConsoleRoute, request: Request) -> Response:
    resources = get_resources(request)
    await resources.schema.require()
    await resources.restores.require_access(request.method, request.url.path)
    session = await cookies.load_session(request, is_activity=not security.is_background(request))
    if session is None:
        return await ask_to_sign_in(request)
    request.state.session = session
    resources.rate_limits.requests.consume(session.member_id)
    structlog.contextvars.bind_contextvars(
        member_id=str(session.member_id), workspace_id=str(session.workspace_id)
    )
    if session.must_add_second_factor and route.path not in _WITHOUT_SECOND_FACTOR:
        if security.is_background(request):
            return await ask_to_sign_in(request)
        return redirect(_WITHOUT_SECOND_FACTOR[0])
    values = await read_values(request)
    zone = request.cookies.get(time_zones.COOKIE, "")
    with suggesting_for(session.principal), time_zones.reading_in(zone):
        async with _transaction(route, request) as conn:
            context = Context(request, session, Access(conn, session.workspace_id, session.principal), values)
            result = await _handle(route, context)
        response = await result() if callable(result) and not isinstance(result, Response) else result
    if not isinstance(response, Response):
        raise TypeError(
            f"The handler of {route.path} returned {type(response).__name__} instead of a Response."
        )
    if context.new_token:
        cookies.set_session_cookie(request, response, context.new_token)
    return response


@asynccontextmanager
async def _transaction(route: ConsoleRoute, request: Request) -> AsyncIterator[Connection]:
    session: sessions.Session = request.state.session
    async with (
        get_resources(request).transaction(session.workspace_id) as conn,
        limit_to_projects(conn, None if route.path in PERSONAL_ROUTES else session.project_ids),
    ):
        yield conn


async def _handle(route: ConsoleRoute, context: Context) -> object:
    request = context.request
    try:
        if request.method == "POST" or security.is_background(request):
            security.require_same_origin(request)
        route.authorize(context.access.principal)
    except Forbidden as error:
        await _audit_refusal(route, context, error)
        return await _show_error(request, error)
    context.resources.require_servers(route.permission)
    if reauthentication.needs_new_session(route, context):
        return await ask_to_sign_in(request, "This action needs a recent sign-in")
    if export.PARAMETER in context.values and not route.is_action:
        return await export.export_table(route, context)
    if export.TEXT_PARAMETER in context.values and not route.is_action:
        return await export.export_text(route, context)
    result = await route.handler(context, **request.path_params)
    if isinstance(result, Form):
        result = await (_submit if request.method == "POST" else _show_form)(route, context, result)
    elif not context.is_query_parsed:
        context.query(RequestModel)
    if isinstance(result, View):
        return await _show(
            context,
            "page.html",
            view=result,
            values=context.values,
            is_live=result.is_live and request.method == "GET",
        )
    return result


async def _submit(route: ConsoleRoute, context: Context, form: Form) -> Response | View | Deferred:
    request, values = context.request, context.values
    try:
        security.require_csrf_token(request, context.value("_csrf"))
        if form.can_replan and context.value("_preview"):
            return await _show_form(route, context, form)
        # The count of a running scan changes, so compare with the number that the form showed.
        shown = context.value("_count") or str(form.count)
        if form.needs_typed_count and context.value("_typed").replace(",", "").strip() != shown:
            raise forms.invalid_fields({"_typed": f"Type {form.count} to confirm."})
        body = forms.parse(form.model, {field.name: values.get(field.name, ()) for field in form.fields})
        credentials = reauthentication.list_fields(route, context)
        await reauthentication.verify(context, credentials)
        if form.is_upload:
            return partial(_submit_upload, route, context, form, body)
        async with context.access.conn.transaction():  # A savepoint, so that a rejected form changes nothing.
            result = await _apply(form, body)
            if form.can_validate and context.value("_validate"):
                raise _Validated  # noqa: TRY301
            await reauthentication.renew_session(context, credentials)
    except _Validated:
        return await _show_form(route, context, form)
    except Refused as error:
        await _audit_refusal(route, context, error)
        return await _show_form(route, context, form, error)
    if isinstance(result, Response | View):
        return result
    return _finish(context, form, result)


async def _submit_upload(route: ConsoleRoute, context: Context, form: Form, body: object) -> Response:
    """Submit a form without holding a database connection, because parsing its file can take seconds."""
    refusal: Refused = forms.invalid_fields({"file": "Choose a file."})
    if getattr(context.request.state, "has_file", False):
        try:
            await require_content(context.request)
            return _finish(context, form, await _apply(form, body))
        except Refused as error:
            refusal = error
    async with _transaction(route, context.request) as conn:
        context.access = replace(context.access, conn=conn)
        await _audit_refusal(route, context, refusal)
        return await _show_form(route, context, form, refusal)


async def _apply(form: Form, body: object) -> object:
    """Submit a form, and add the policies that it took hosts out of to its message."""
    with collect_notices() as notices:
        result = await form.submit(body)
    if not notices or isinstance(result, Response | View):
        return result
    done = result if isinstance(result, Done) else Done(form.message)
    return replace(done, message=" ".join([done.message, *notices]))


def _finish(context: Context, form: Form, result: object) -> Response:
    done = result if isinstance(result, Done) else Done(form.message)
    response = redirect(done.path or _return_path(context))
    response.background = context.background
    cookies.set_cookie(context.request, response, "flash", done.message[:300], max_age_s=60)
    return response


async def _show_form(
    route: ConsoleRoute, context: Context, form: Form, error: Refused | None = None
) -> Response:
    request = context.request
    fields = [forms.describe(form.model, field) for field in form.fields]
    fields += reauthentication.list_fields(route, context)
    if form.needs_typed_count:
        fields.append(
            forms.Field("_typed", "Count", f"Type {form.count} to confirm.", kind="text", is_required=True)
        )
    status = error.status if error else HTTPStatus.OK
    plan = None
    is_refused = False
    try:
        plan = await form.plan() if form.plan else None
    except Refused as refusal:
        if isinstance(refusal, NotFound) and not form.can_replan:
            raise
        error = error or refusal
        is_refused = True
    errors = forms.assign_errors(fields, error.fields) if error else {}
    return await _show(
        context,
        "form.html",
        status,
        plan=plan,
        is_refused=is_refused,
        is_possible=form.can_replan or not is_refused,
        is_submitted=request.method == "POST",
        route=route,
        form=form,
        fields=fields,
        # The user must type the confirmation, so a link cannot prefill it.
        values={**context.values, "_typed": []},
        error=forms.name_fields(scrub_text(error.detail), fields) if error else "",
        errors={name: forms.name_fields(scrub_text(message), fields) for name, message in errors.items()},
        remedy=error and _REMEDIES.get(error.code),
        is_valid=bool(form.can_validate and request.method == "POST" and not error),
        back=_return_path(context),
    )


async def _show(context: Context, template: str, status: int = 200, **variables: object) -> Response:
    request = context.request
    if context.can(Permission.NOTIFICATIONS_READ):
        async with whole_workspace(context.access.conn):
            variables["unread"] = (await count_unread_notifications(context.access)).unread
    flash = "" if security.is_background(request) else cookies.get_cookie(request, "flash")
    csrf = security.csrf_token(request, cookies.get_cookie(request, cookies.SESSION_COOKIE))
    response = render(request, template, status, flash=flash, csrf=csrf, **variables)
    if flash:
        cookies.set_cookie(request, response, "flash", "")
    return response


async def _show_error(request: Request, error: Exception) -> Response:
    problem = to_problem(error, request.url.path)
    if isinstance(error, Invalid) and request.method == "GET":
        problem = replace(problem, status=HTTPStatus.BAD_REQUEST)
    response = render(
        request, "error.html", problem.status, problem=problem.as_json(get_request_id(request.scope))
    )
    response.headers.update(problem.headers)
    return response


async def _audit_refusal(route: ConsoleRoute, context: Context, error: Refused) -> None:
    if isinstance(error, Forbidden) and context.request.method == "POST":
        member, value = context.session.principal, f"{route.label} ({error.code})"
        await sessions.record_member_action(
            context.access.conn, member, AuditAction.MEMBER_REQUEST_REFUSED, value
        )


def _return_path(context: Context) -> str:
    return security.safe_return_path(context.value("_back"), find_parent(get_path(context.request)))
