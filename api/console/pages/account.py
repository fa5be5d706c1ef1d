"""Console pages for the signed-in user's own permissions, password, sessions and color theme."""

from datetime import timedelta
from typing import Final, Literal
from uuid import UUID

import pydantic
from fastapi import Response

from api import cookies
from api.console.components import Column, ExternalLink, Facts, Mono, Pager, QrCode, Table, View
from api.console.forms import Field, Form, parse
from api.console.pages.members import SESSION_COLUMNS
from api.console.rendering import redirect
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.schemas import RequestModel
from runlane.core.errors import Conflict
from runlane.db.crud import not_found
from runlane.workspaces import members, passwords, sessions
from runlane.workspaces.api_keys import Scope

_THEME_MAX_AGE_S: Final = 365 * 86_400
_PASSWORD: Final = Field("secret_password", "Current password", kind="password", is_required=True)
_CODE: Final = Field("secret_code", "Authenticator code", is_required=True)


class CredentialsForm(RequestModel):
    secret_password: str = ""
    secret_code: str = ""
    secret_new: str = ""
    secret_repeated: str = ""
    secret_key: str = pydantic.Field(default_factory=passwords.generate_totp_key, pattern="^[A-Z2-7]{32}$")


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
    actions = []
    if not context.resources.settings.oidc_issuer:
        password = await passwords.find_password(context.access.conn, session)
        facts["Password"] = "Set" if password else "Not set, so you need a new link for every sign-in"
        actions.append("/account/password")
        if password:
            facts["Second factor"] = "Authenticator app" if password.has_totp else "None"
            actions.append("/account/totp/remove" if password.has_totp else "/account/totp/add")
    table = Table(
        own.items,
        [
            Column("Browser", lambda row: "This one" if row.id == session.id else "Other"),
            *SESSION_COLUMNS[1:],
        ],
        title="Sessions",
        actions=lambda row: [] if row.id == session.id else [f"/account/sessions/{row.id}/end"],
    )
    blocks = [Facts(facts), table, Pager(own.next)]
    return View("Account", blocks, actions=[*actions, "/account/theme", "/account/sign-out"])


@action("/account/password", None, "Set password")
async def set_password(context: Context) -> Form:
    conn, session = context.access.conn, context.session
    current = await passwords.find_password(conn, session)

    async def submit(body: CredentialsForm) -> None:
        if context.resources.settings.oidc_issuer:
            raise Conflict(
                "Passwords are off, because Runlane uses single sign-on.", code="password.disabled"
            )
        hashed = await passwords.hash_new_password(body.secret_new, body.secret_repeated, session.subject)
        if current:
            await _verify(context, body)
        await passwords.set_password(conn, session, hashed)

    fields = [
        *([_PASSWORD] if current else []),
        *([_CODE] if current and current.has_totp else []),
        Field("secret_new", "New password", kind="password", is_required=True),
        Field("secret_repeated", "Repeat the password", kind="password", is_required=True),
    ]
    text = f"Use at least {passwords.MIN_LENGTH} characters. Your other sessions will end."
    return Form(text, submit, "Password saved.", model=CredentialsForm, fields=fields)


@action("/account/totp/add", None, "Add second factor")
async def add_totp(context: Context) -> Form:
    # A link must not be able to choose the key.
    posted = context.values.get("secret_key", ()) if context.request.method == "POST" else ()
    session, key = context.session, parse(CredentialsForm, {"secret_key": posted}).secret_key
    context.values = {**context.values, "secret_key": [key]}

    async def submit(body: CredentialsForm) -> None:
        await _verify(context, body)
        await passwords.enable_totp(
            context.access.conn, session, key, body.secret_code, context.resources.keyring
        )

    uri = passwords.build_totp(key).get_provisioning_uri(
        f"{session.subject} ({session.workspace})"[:100], "Runlane"
    )
    return Form(
        "Scan this code with an authenticator app, or enter the key below it. Your other sessions will end.",
        submit,
        "Second factor added.",
        model=CredentialsForm,
        fields=[_CODE, _PASSWORD, Field("secret_key", kind="hidden")],
        preview=QrCode(uri, key),
    )


@action("/account/totp/remove", None, "Remove second factor")
async def remove_totp(context: Context) -> Form:
    async def submit(body: CredentialsForm) -> None:
        await _verify(context, body)
        await passwords.disable_totp(context.access.conn, context.session)

    text = "Your password alone will then sign you in."
    return Form(text, submit, "Second factor removed.", model=CredentialsForm, fields=[_PASSWORD, _CODE])


@action("/account/sessions/{own_session_id:uuid}/end", None, "End", "danger")
async def end_own_session(context: Context, own_session_id: UUID) -> Form:
    access = context.access
    row = await sessions.get_session(access.conn, access.workspace_id, own_session_id)
    if row.member_id != context.session.member_id:
        raise not_found("session", own_session_id)

    async def submit(_: object) -> None:
        await sessions.end_session(
            access.conn, access.workspace_id, row.id, access.principal, access.audit_context(None)
        )

    return Form("Sign out of that browser?", submit, "Session ended.", fields=[])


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


async def _verify(context: Context, body: CredentialsForm) -> None:
    session, resources = context.session, context.resources
    credentials = passwords.Credentials(
        session.subject, body.secret_password, body.secret_code, str(session.workspace_id)
    )
    await passwords.verify(resources.system_pool, credentials, resources.keyring)
