"""Console pages for the signed-in user's own permissions, credentials, sessions and color theme."""

from datetime import timedelta
from typing import Final, Literal
from uuid import UUID

import pydantic
from fastapi import Response

from api import cookies
from api.console.components import (
    Column,
    ExternalLink,
    Facts,
    Link,
    Mono,
    Notice,
    Pager,
    QrCode,
    Table,
    Text,
    View,
)
from api.console.forms import Field, Form, parse
from api.console.pages.members import SESSION_COLUMNS
from api.console.rendering import redirect
from api.console.routing import Context, Reauthentication, action, page
from api.dependencies import PageQuery
from api.schemas import RequestModel
from runlane.core.errors import Conflict
from runlane.db.crud import not_found
from runlane.workspaces import members, passwords, second_factors, sessions
from runlane.workspaces.api_keys import Permission

_THEME_MAX_AGE_S: Final = 365 * 86_400


class PasswordForm(RequestModel):
    secret_new: str = ""
    secret_repeated: str = ""


class TotpForm(RequestModel):
    secret_new_code: str = ""
    secret_key: str = pydantic.Field(
        default_factory=second_factors.generate_totp_key, pattern="^[A-Z2-7]{32}$"
    )


class ThemeForm(RequestModel):
    theme: Literal["system", "light", "dark"]


class SignOutForm(RequestModel):
    everywhere: bool = False


@page("/account", None, "Account")
async def show_account(context: Context) -> View:
    session = context.session
    member = await members.get_member(context.access.conn, session.workspace_id, session.member_id)
    facts = {
        "Member": session.subject,
        "Workspace": session.workspace,
        "Permission group": session.group,
        "Limited to projects": None if member.projects is None else member.projects or "None",
        "Permissions": [Mono(permission) for permission in sorted(Permission) if context.can(permission)],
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
        facts["Password"] = "Set" if session.has_password else "Not set, so you need a link for every sign-in"
        actions.append("/account/password")
    facts["Second factor"] = "Authenticator app" if session.has_second_factor else "None"
    actions.append("/account/totp/add")
    if session.has_second_factor:
        unused = await second_factors.count_recovery_codes(context.access.conn, session.member)
        facts["Recovery codes"] = f"{unused} of {second_factors.RECOVERY_CODE_COUNT} unused"
        actions.append("/account/recovery-codes")
        if not session.requires_second_factor:
            actions.append("/account/totp/remove")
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
    return View("Account", blocks, actions=["/account/theme", *reversed(actions)])


@action("/account/password", None, "Set password", reauthentication=Reauthentication.FULL)
async def set_password(context: Context) -> Form:
    session = context.session

    async def submit(_: PasswordForm) -> None:
        if context.resources.settings.oidc_issuer:
            raise Conflict(
                "Passwords are off, because Runlane uses single sign-on.", code="password.disabled"
            )
        # The parsed form lacks surrounding spaces, which are part of a password.
        password, repeated = context.value("secret_new"), context.value("secret_repeated")
        hashed = await passwords.hash_new_password(password, repeated, session.subject, session.workspace)
        await passwords.set_password(context.access.conn, session, hashed)

    fields = [
        Field(name, label, kind="password", is_required=True, autocomplete="new-password")
        for name, label in (("secret_new", "New password"), ("secret_repeated", "Repeat the password"))
    ]
    text = f"Use at least {passwords.MIN_LENGTH} characters. Your other sessions will end."
    return Form(text, submit, "Password saved.", model=PasswordForm, fields=fields)


@action("/account/totp/add", None, "Set up second factor", reauthentication=Reauthentication.FULL)
async def add_totp(context: Context) -> Form:
    # A link must not be able to choose the key.
    posted = context.values.get("secret_key", ()) if context.request.method == "POST" else ()
    session, key = context.session, parse(TotpForm, {"secret_key": posted}).secret_key
    context.values = {**context.values, "secret_key": [key]}

    async def submit(body: TotpForm) -> View:
        codes = await second_factors.enroll(
            context.access.conn, session, key, body.secret_new_code, context.resources.keyring
        )
        return _show_recovery_codes("Second factor added", codes)

    uri = second_factors.build_totp(key).get_provisioning_uri(
        f"{session.subject} ({session.workspace})"[:100], "Runlane"
    )
    text = (
        "Scan this code with an authenticator app, or enter the key below it. Your other sessions will end."
    )
    if session.must_add_second_factor:
        text = f"This workspace requires a second factor. {text}"
    elif session.has_second_factor:
        text += " Your present app and recovery codes will stop working."
    fields = [
        Field("secret_new_code", "Code for this key", is_required=True),
        Field("secret_key", kind="hidden"),
    ]
    return Form(text, submit, model=TotpForm, fields=fields, preview=QrCode(uri, key))


@action("/account/totp/remove", None, "Remove second factor", reauthentication=Reauthentication.FULL)
async def remove_totp(context: Context) -> Form:
    return Form(
        "You will then sign in without a code. Your other sessions will end.",
        lambda _: second_factors.remove(context.access.conn, context.session),
        "Second factor removed.",
        fields=[],
    )


@action("/account/recovery-codes", None, "New recovery codes", reauthentication=Reauthentication.FULL)
async def replace_recovery_codes(context: Context) -> Form:
    async def submit(_: object) -> View:
        codes = await second_factors.replace_recovery_codes(context.access.conn, context.session)
        return _show_recovery_codes("Recovery codes replaced", codes)

    return Form("Your present recovery codes stop working, and your other sessions end.", submit, fields=[])


@action(
    "/account/sessions/{own_session_id:uuid}/end",
    None,
    "End",
    "danger",
    reauthentication=Reauthentication.STANDARD,
)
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
    return Form("Open runs continue.", submit, model=SignOutForm, fields=[everywhere])


def _show_recovery_codes(title: str, codes: list[str]) -> View:
    text = (
        "Save these codes now; they cannot be shown again. Each works once in place of a code from your app."
    )
    return View(
        title,
        [
            Notice(text, "warn"),
            Text("Recovery codes", "\n".join(codes)),
            Notice(Link("Continue", "/account")),
        ],
    )
