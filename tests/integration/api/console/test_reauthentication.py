"""A session cookie alone changes no credential and grants no access."""

import re
from typing import Final

import pytest

from api.console.app import load_routes
from api.console.routing import Reauthentication
from runlane.workspaces import attempts
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import (
    PASSWORD,
    ConsoleClient,
    add_second_factor,
    anonymous,
    create_link,
    form_values,
    links_of,
    new_password,
    text_of,
)
from tests.support.console.seed import fill_path
from tests.support.factories import insert_session

pytestmark = pytest.mark.integration

SENSITIVE: Final = re.compile(r"/(members|keys|workers/invite|workflows/rollback|account/(?!theme|sign-out))")
ACTIONS: Final = [route for route in load_routes() if route.is_action]
KEY: Final = {"name": "robot", "permissions": "*"}
_CHANGES: Final = "SELECT count(*) FROM outbox WHERE data::text NOT LIKE '%sign_in_failed%'"


def test_actions_on_credentials_and_access_need_reauthentication() -> None:
    for route in ACTIONS:
        is_sensitive = route.reauthentication is not Reauthentication.NONE
        assert is_sensitive == bool(SENSITIVE.match(route.path)), route.path


@pytest.mark.slow
async def test_stolen_cookie_changes_nothing(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await console.submit("/account/password", new_password())
    app = await add_second_factor(api, console)
    member_id = await api.pool.fetchval("SELECT member_id::text FROM passwords")
    ids["own_session_id"] = await insert_session(api.pool, member_id)
    valid = {**KEY, **new_password("quite another phrase"), "email": "eve@evil.test", "group": "admins"}
    valid["application"] = "shop"
    before = await api.pool.fetchval(_CHANGES)

    for path in (route.path for route in ACTIONS if SENSITIVE.match(route.path)):
        form = await console.open(fill_path(path, ids))
        await api.pool.execute("UPDATE sessions SET failures = 0; UPDATE second_factors SET failures = 0")
        for password, code, error in (
            ("", "", "Your password: This is required"),
            (PASSWORD, "", "Authenticator code: This is required"),
            ("wrong", await app.code(), "incorrect"),
            (PASSWORD, "wrong", "incorrect"),
        ):
            response = await console.submit(form, valid | {"secret_password": password, "secret_code": code})
            assert error in text_of(response, "[role=alert]"), path

    assert await api.pool.fetchval(_CHANGES) == before


async def test_confirmation_replaces_the_token_and_remembers_only_the_code(
    api: ApiHarness, console: ConsoleClient
) -> None:
    await console.submit("/account/password", new_password())
    app = await add_second_factor(api, console)
    async with anonymous(api) as thief:
        thief.http.cookies.update(console.http.cookies)
        assert text_of(await thief.open("/"), "h1") == "Overview"
        assert "rl_" in text_of(await console.submit("/keys/new", KEY | await app.credentials()))
        assert text_of(await thief.open("/"), "h1") == "Sign in"

    assert (await console.submit("/keys/new", KEY)).status_code == 422
    for path in ("/account/password", "/account/totp/add", "/account/totp/remove", "/members/second-factor"):
        assert "secret_code" in form_values(await console.open(path))
    verified_at = await api.pool.fetchval("SELECT code_verified_at FROM sessions")
    assert "rl_" in text_of(await console.submit("/keys/new", KEY | {"secret_password": PASSWORD}))
    assert await api.pool.fetchval("SELECT code_verified_at FROM sessions") == verified_at
    await api.pool.execute("UPDATE sessions SET code_verified_at = now() - interval '11 minutes'")
    assert (await console.submit("/keys/new", KEY | {"secret_password": PASSWORD})).status_code == 422


async def test_member_without_a_password_confirms_with_a_code(
    api: ApiHarness, console: ConsoleClient
) -> None:
    app = await add_second_factor(api, console)

    for _ in range(2):
        assert (await console.submit("/keys/new", KEY)).status_code == 422
        assert (await console.submit("/account/password", new_password())).status_code == 422
        assert "rl_" in text_of(await console.submit("/keys/new", KEY | {"secret_code": await app.code()}))


async def test_member_without_credentials_needs_a_recent_sign_in(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    form, before = await console.open("/keys/new"), await api.pool.fetchval(_CHANGES)
    await api.pool.execute("UPDATE sessions SET created_at = now() - interval '11 minutes'")

    for path in ("/account/password", "/account/totp/add", "/members/invite", "/workers/invite"):
        assert "needs a recent sign-in" in text_of(await console.http.get(path))
        assert (await console.http.post(path, data=form_values(form) | new_password())).status_code == 401
    prompt = await console.submit(form, KEY)

    assert await api.pool.fetchval(_CHANGES) == before
    restored = await console.submit(prompt, {"token": await create_link(api, caller.workspace_id)})
    assert "rl_" in text_of(await console.submit(restored))


async def test_guesses_are_limited_per_session_and_strangers_cannot_block_it(
    api: ApiHarness, console: ConsoleClient
) -> None:
    await console.submit("/account/password", new_password())
    await api.pool.execute("UPDATE passwords SET blocked_until = now() + interval '15 minutes'")
    assert "rl_" in text_of(await console.submit("/keys/new", KEY | {"secret_password": PASSWORD}))

    for password in (*["wrong"] * attempts.MAX_FAILURES, PASSWORD):
        assert (await console.submit("/keys/new", KEY | {"secret_password": password})).status_code == 401


async def test_token_is_random_stored_as_a_hash_and_useless_after_sign_out(
    api: ApiHarness, console: ConsoleClient
) -> None:
    name = f"runlane-{api.settings.api_port}-session"
    token = console.http.cookies[name]
    assert len(token) == 43  # 256 bits
    assert token.encode() not in await api.pool.fetchval("SELECT digest FROM sessions")

    async def is_accepted(value: str) -> bool:
        async with anonymous(api) as client:
            response = await client.http.get(
                "/", headers={"Cookie": f"{name}={value}"}, follow_redirects=False
            )
        return response.is_success

    assert [await is_accepted(value) for value in (token, token[::-1])] == [True, False]
    for path in ("/", "/findings", "/keys/new"):
        assert "/account/sign-out" in links_of(await console.open(path), "nav a")
    await console.submit("/account/sign-out")
    assert not await is_accepted(token)
