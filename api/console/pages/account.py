"""Console pages for the signed-in user's own permissions, color theme and sign-out."""

from datetime import timedelta
from typing import Final, Literal

from fastapi import Response

from api import cookies
from api.console.components import ExternalLink, Facts, Mono, Pager, Table, View
from api.console.forms import Field, Form
from api.console.pages.members import SESSION_COLUMNS
from api.console.rendering import redirect
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.schemas import RequestModel
from runlane.workspaces import members, sessions
from runlane.workspaces.api_keys import Scope

_THEME_MAX_AGE_S: Final = 365 * 86_400


class ThemeForm(RequestModel):
    theme: Literal["system", "light", "dark"]


class SignOutForm(RequestModel):
    everywhere: bool = False


@page("/account", None, "Account")
async def show_account(context: Context) -> View:
    session = context.session
    facts = {
        "Member": session.subject,
        "Workspace": session.workspace,
        "Permission group": session.group,
        "Scopes": [Mono(scope) for scope in sorted(Scope) if context.can(scope)],
        "REST API": ExternalLink(f"{context.resources.settings.browser_url}/docs", "Reference"),
    }
    idle_timeout = timedelta(minutes=context.resources.settings.session_idle_minutes)
    own = await sessions.list_sessions(
        context.access.conn,
        session.workspace_id,
        idle_timeout,
        context.query(PageQuery).page,
        session.member_id,
    )
    blocks = [Facts(facts), Table(own.items, SESSION_COLUMNS, title="Sessions"), Pager(own.next)]
    return View("Account", blocks, actions=["/account/theme", "/account/sign-out"])


@action("/account/theme", None, "Change theme")
async def change_theme(context: Context) -> Form:
    async def submit(body: ThemeForm) -> Response:
        response = redirect("/account")
        cookies.set_cookie(context.request, response, "theme", body.theme, _THEME_MAX_AGE_S)
        return response

    theme = Field("theme", default=cookies.get_cookie(context.request, "theme") or "system")
    return Form("The theme applies to this browser.", submit, model=ThemeForm, fields=[theme])


@action("/account/sign-out", None, "Sign out")
async def sign_out(context: Context) -> Form:
    async def submit(body: SignOutForm) -> Response:
        conn, session = context.access.conn, context.session
        await sessions.close_session(conn, session)
        if body.everywhere:
            await members.close_all_sessions(conn, session.workspace_id, session.member_id)
        response = redirect("/sign-in")
        cookies.set_cookie(context.request, response, cookies.SESSION_COOKIE, "")
        return response

    everywhere = Field("everywhere", "Also sign out of all other browsers")
    return Form("Running scans continue.", submit, model=SignOutForm, fields=[everywhere])
