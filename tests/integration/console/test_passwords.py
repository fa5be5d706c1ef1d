"""Sign-in with a password and a second factor: setup, throttling, recovery and revocation."""

import asyncio
import time

import asyncpg
import httpx2
import pytest

from runlane.core.crypto import Keyring
from runlane.core.errors import Unauthenticated
from runlane.workspaces import passwords
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import (
    MEMBER,
    PASSWORD,
    ConsoleClient,
    anonymous,
    create_link,
    form_values,
    links_of,
    new_password,
    signed_in,
    text_of,
)

pytestmark = pytest.mark.integration

OTHER = "quite another phrase"
BO = "bo@acme.test"


async def use_link(api: ApiHarness, link: str, password: str = PASSWORD) -> httpx2.Response:
    async with anonymous(api) as client:
        return await client.submit(f"/sign-in?{link.partition('?')[2]}", new_password(password))


async def sign_in(api: ApiHarness, password: str = PASSWORD, name: str = MEMBER, **values: str) -> str:
    """Return the name, workspace and group of the signed-in member, or else the error."""
    async with anonymous(api) as client:
        response = await client.submit("/sign-in", {"name": name, "secret_password": password, **values})
    assert password not in response.text
    return text_of(response, ".account, [role=alert]")


async def add_second_factor(console: ConsoleClient) -> tuple[str, str]:
    """Set a password and a second factor. Return the code that was used, and the next one."""
    await console.submit("/account/password", new_password())
    form = await console.open(f"/account/totp/add?secret_key={'A' * 32}")
    [key], now = form_values(form)["secret_key"], int(time.time())
    assert key == text_of(form, ".preview code") != "A" * 32
    used, following = (passwords.build_totp(key).generate(now + ahead).decode() for ahead in (0, 30))
    form = await console.submit(form, {"secret_password": PASSWORD, "secret_code": "wrong"})
    assert "code is incorrect" in text_of(form)
    assert "factor added" in text_of(
        await console.submit(form, {"secret_password": PASSWORD, "secret_code": used})
    )
    return used, following


async def test_invitee_sets_a_password_that_ends_with_the_membership(api: ApiHarness, caller: Caller) -> None:
    invitation = {"email": BO, "group": "viewers"}
    invited = (await caller.http.post("/v1/members", json=invitation)).json()
    for weak in ("too short", "a" * 20, "Password1234", f"{BO}1"):
        assert (await use_link(api, invited["url"], weak)).status_code == 422
    await use_link(api, invited["url"], " cafe\u0301 au lait, please")

    assert await sign_in(api, " caf\u00e9 au lait, please", BO.upper()) == f"{BO} ours · viewers"
    assert (await api.pool.fetchval("SELECT hash FROM passwords")).startswith("$argon2id$")
    await caller.http.delete(f"/v1/members/{invited['id']}")
    await caller.http.post("/v1/members", json=invitation)
    assert "incorrect" in await sign_in(api, " caf\u00e9 au lait, please", BO)


async def test_concurrent_guesses_block_the_password_without_revealing_it(
    api: ApiHarness, caller: Caller
) -> None:
    await use_link(api, await create_link(api, caller.workspace_id))

    errors = await asyncio.gather(*(sign_in(api, OTHER) for _ in range(8)))

    assert {*errors, await sign_in(api), await sign_in(api, name="a\0")} == {
        await sign_in(api, name="nobody")
    }
    audited = "SELECT count(*) FROM outbox WHERE data ->> 'action' = 'member.sign_in_failed'"
    assert await api.pool.fetchval(audited) == passwords.MAX_FAILURES
    await api.pool.execute("UPDATE passwords SET blocked_until = now()")
    assert MEMBER in await sign_in(api)
    assert await api.pool.fetchval("SELECT failures FROM passwords") == 0


async def test_change_needs_the_current_password_and_ends_other_sessions(
    api: ApiHarness, console: ConsoleClient
) -> None:
    await console.submit("/account/password", new_password())
    assert MEMBER in await sign_in(api)
    in_flight = await passwords.verify(api.pool, passwords.Credentials(MEMBER, PASSWORD), Keyring())

    assert (await console.submit("/account/password", new_password(OTHER))).status_code == 401
    assert await api.pool.fetchval("SELECT failures FROM passwords") == 1
    changed = await console.submit("/account/password", {"secret_password": PASSWORD, **new_password(OTHER)})

    assert "Password saved" in text_of(changed)
    assert await api.pool.fetchval("SELECT count(*) FROM sessions") == 1
    assert "incorrect" in await sign_in(api)
    assert MEMBER in await sign_in(api, OTHER)
    async with api.pool.acquire() as conn, conn.transaction():
        with pytest.raises(Unauthenticated):
            await passwords.redeem(conn, in_flight)


async def test_code_is_required_and_works_once(api: ApiHarness, console: ConsoleClient) -> None:
    used, code = await add_second_factor(console)

    assert "incorrect" in await sign_in(api)
    assert "incorrect" in await sign_in(api, secret_code=used)
    assert "incorrect" in await sign_in(api, OTHER, secret_code=code)
    results = await asyncio.gather(*(sign_in(api, secret_code=code) for _ in range(2)))
    assert sorted(MEMBER in result for result in results) == [False, True]


async def test_removing_the_second_factor_needs_a_code(api: ApiHarness, console: ConsoleClient) -> None:
    _, code = await add_second_factor(console)

    assert (await console.submit("/account/totp/remove", {"secret_password": PASSWORD})).status_code == 401
    await console.submit("/account/totp/remove", {"secret_password": PASSWORD, "secret_code": code})
    assert MEMBER in await sign_in(api)


async def test_second_factor_survives_key_rotation(api: ApiHarness, console: ConsoleClient) -> None:
    _, code = await add_second_factor(console)
    keys = ["n" * 32, *api.settings.secret_key_texts]
    async with api.pool.acquire() as conn, conn.transaction():
        assert await passwords.reencrypt_totp_keys(conn, Keyring.from_passphrases(keys)) == 1

    credentials = passwords.Credentials(MEMBER, PASSWORD, code)
    assert (await passwords.verify(api.pool, credentials, Keyring.from_passphrases(keys[:1]))).has_totp


async def test_new_link_recovers_a_blocked_account_with_a_lost_second_factor(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    await add_second_factor(console)
    await api.pool.execute("UPDATE passwords SET blocked_until = now() + interval '15 minutes'")

    await use_link(api, await create_link(api, caller.workspace_id), OTHER)

    assert MEMBER in await sign_in(api, OTHER)
    assert text_of(await console.open("/"), "h1") == "Sign in"


async def test_issuer_of_a_link_cannot_keep_or_gain_access_with_a_password(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    async with signed_in(api, caller.workspace_id, "admins", "eve") as eve:
        await use_link(api, text_of(await eve.submit("/members/invite", {"email": BO}), "pre"))
    await create_link(api, caller.workspace_id, "operators", BO)
    assert "no longer valid" in await sign_in(api, name=BO)
    await create_link(api, caller.workspace_id, "admins", BO)
    assert BO in await sign_in(api, name=BO)

    eve_id = await api.pool.fetchval("SELECT id FROM members WHERE subject = 'eve'")
    form = await console.open(f"/members/{eve_id}/remove")
    await console.submit(form)

    assert f"need a new link: {BO}" in text_of(form)
    assert "incorrect" in await sign_in(api, name=BO)
    assert await api.pool.fetchval("SELECT count(*) FROM sessions") == 1


async def test_password_outlives_the_key_that_sent_the_invitation(api: ApiHarness, caller: Caller) -> None:
    invited = await caller.http.post("/v1/members", json={"email": BO, "group": "viewers"})
    await use_link(api, invited.json()["url"])
    await api.pool.execute("UPDATE api_keys SET expires_at = now()")

    assert BO in await sign_in(api, name=BO)


async def test_password_opens_only_its_own_workspace(api: ApiHarness, caller: Caller) -> None:
    await use_link(api, await create_link(api, caller.workspace_id))
    async with api.caller("theirs") as theirs:
        await use_link(api, await create_link(api, theirs.workspace_id), OTHER)

    assert "ours" in await sign_in(api)
    assert "theirs" in await sign_in(api, OTHER, workspace="theirs")
    assert "incorrect" in await sign_in(api, OTHER, workspace="ours")
    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        async with api.app.state.resources.transaction(caller.workspace_id) as conn:
            await conn.fetch("SELECT hash FROM passwords")


async def test_members_end_only_their_own_sessions(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    async with (
        signed_in(api, caller.workspace_id, "viewers", BO) as first,
        signed_in(api, caller.workspace_id, "viewers", BO) as second,
    ):
        [path] = links_of(await first.open("/account"), "table a")
        assert (await console.http.get(path)).status_code == 404
        await first.submit(path)
        assert text_of(await second.open("/"), "h1") == "Sign in"
