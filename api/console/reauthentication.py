"""The check that precedes every console action that changes credentials or access.

A session cookie alone is not enough for these actions. Source: docs/guides/access.md, "Confirm sensitive
actions".
"""

from typing import Final

from api.console.forms import Field, invalid_fields
from api.console.routing import ConsoleRoute, Context, Reauthentication
from runlane.workspaces import passwords, second_factors, sessions

_PASSWORD: Final = Field(
    "secret_password", "Your password", kind="password", is_required=True, autocomplete="current-password"
)
_CODE: Final = Field(
    "secret_code",
    "Authenticator code",
    "A code that you have not used yet, or a recovery code.",
    kind="text",
    is_required=True,
    autocomplete="one-time-code",
)


def list_fields(route: ConsoleRoute, context: Context) -> list[Field]:
    """Return the inputs with which the member confirms an action."""
    session = context.session
    if route.reauthentication is Reauthentication.NONE:
        return []
    if not session.has_password or context.resources.settings.oidc_issuer:
        return [_CODE] if session.has_second_factor else []
    is_code_remembered = session.has_recent_code and route.reauthentication is Reauthentication.STANDARD
    return [_PASSWORD, _CODE] if session.has_second_factor and not is_code_remembered else [_PASSWORD]


def needs_new_session(route: ConsoleRoute, context: Context) -> bool:
    """Return whether the member must sign in again, because they have nothing to confirm an action with."""
    is_sensitive = route.reauthentication is not Reauthentication.NONE
    return is_sensitive and not context.session.is_recent and not list_fields(route, context)


async def verify(context: Context, fields: list[Field]) -> None:
    """Check the inputs from `list_fields`. Raises `Invalid` if one is empty, or `sign_in.invalid`."""
    session, resources = context.session, context.resources
    if missing := {field.name: "This is required." for field in fields if not context.value(field.name)}:
        raise invalid_fields(missing)
    if _PASSWORD in fields:
        await passwords.confirm(resources.system_pool, session, context.value(_PASSWORD.name))
    if _CODE in fields:
        code = context.value(_CODE.name)
        await second_factors.verify(resources.system_pool, session.member, code, resources.keyring)


async def renew_session(context: Context, fields: list[Field]) -> None:
    """Give a confirmed session a new token, so that a copy of the old cookie stops working."""
    if fields:
        context.new_token = await sessions.renew_session(
            context.access.conn, context.session, context.resources.pepper, used_code=_CODE in fields
        )
