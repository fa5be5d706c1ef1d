"""Sign-in with a password: strength, throttling, recovery and revocation."""

import asyncio

import asyncpg
import pytest

from runlane.core.errors import Invalid, Unauthenticated
from runlane.workspaces import attempts, passwords
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import (
    MEMBER,
    PASSWORD,
    ConsoleClient,
    anonymous,
    create_link,
    links_of,
    new_password,
    select,
    sign_in,
    signed_in,
    text_of,
    use_link,
)

pytestmark = pytest.mark.integration

OTHER = "quite another phrase"
BO = "bo@acme.test"


@pytest.mark.parametrize(
    "password",
    [
        *("123456789012", "qwertyuiop12", "administrator", "1qaz2wsx3edc", "correcthorsebatterystaple"),
        *("CorrectHorseBatteryStaple", "P@ssw0rd1234", "ab" * 40, "x7#kQ9!vLm2", f"{PASSWORD} " * 11),
        *("Runlane12345", "Runl4neRunl4ne", "okonkwo@zephyrix.test", "Zephyrix2026!", "quillbrook123"),
        *("Summer2026!!!", "Winter2026!Winter2026!", "Runlane2026!!", "OkonkwoZephyrix26!"),
        *("Correct-Horse-Battery-Staple", "may the force be with you", "tó bé ór nót tó bé"),
        "".join(chr(ord(character) + 0xFEE0) for character in "password1234"),  # Full width
    ],
)
async def test_short_leaked_and_contextual_passwords_are_refused(password: str) -> None:
    with pytest.raises(Invalid):
        await passwords.hash_new_password(password, password, "okonkwo@zephyrix.test", "Quillbrook")


@pytest.mark.parametrize(
    "password", ["831705946217350", "mossyladderquince", "雨の日に青い傘を二本なくした", "}#^,!~;%<)_?"]
)
async def test_password_needs_no_mix_of_characters(password: str) -> None:
    assert await passwords.hash_new_password(password, password, MEMBER, "ours")


async def test_long_password_must_match_exactly(api: ApiHarness, console: ConsoleClient) -> None:
    password = f" {PASSWORD} ".ljust(passwords.MAX_LENGTH - 1, "x") + " "
    await console.submit("/account/password", new_password(password))

    for altered in (password.strip(), password.upper(), password[:72], f"{password}x"):
        assert "incorrect" in await sign_in(api, altered)
    assert MEMBER in await sign_in(api, password)


async def test_inputs_are_masked_and_suit_password_managers(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    await console.submit("/account/password", new_password())
    for path in ("/sign-in", await create_link(api, caller.workspace_id), "/account/password", "/keys/new"):
        inputs = select(await console.open(path), "input[name^=secret]:not([name=secret_code])")
        kinds = {(node.attributes["type"], node.attributes["autocomplete"]) for node in inputs}
        assert kinds
        assert kinds <= {("password", "current-password"), ("password", "new-password")}


async def test_new_member_has_no_default_password(api: ApiHarness, caller: Caller) -> None:
    await create_link(api, caller.workspace_id, subject="admin")
    async with anonymous(api) as visitor:
        for password in ("", "admin"):
            response = await visitor.submit("/sign-in", {"name": "admin", "secret_password": password})
            assert response.status_code == 401
    assert not await api.pool.fetch("SELECT FROM passwords")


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
    assert await api.pool.fetchval(audited) == attempts.MAX_FAILURES
    await api.pool.execute("UPDATE passwords SET blocked_until = now()")
    assert MEMBER in await sign_in(api)
    assert await api.pool.fetchval("SELECT failures FROM passwords") == 0


async def test_change_needs_the_current_password_and_ends_other_sessions(
    api: ApiHarness, console: ConsoleClient
) -> None:
    await console.submit("/account/password", new_password())
    assert MEMBER in await sign_in(api)
    in_flight = await passwords.verify(api.pool, MEMBER, PASSWORD)

    assert (await console.submit("/account/password", new_password(OTHER))).status_code == 422
    wrong = await console.submit("/account/password", {"secret_password": OTHER, **new_password(OTHER)})
    assert wrong.status_code == 401
    changed = await console.submit("/account/password", {"secret_password": PASSWORD, **new_password(OTHER)})

    assert "Password saved" in text_of(changed)
    assert await api.pool.fetchval("SELECT count(*) FROM sessions") == 1
    assert "incorrect" in await sign_in(api)
    assert MEMBER in await sign_in(api, OTHER)
    async with api.pool.acquire() as conn, conn.transaction():
        with pytest.raises(Unauthenticated):
            await passwords.redeem(conn, in_flight)


async def test_new_link_recovers_a_blocked_password(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    await console.submit("/account/password", new_password())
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
    assert "Password Set" in text_of(await console.submit("/account/password", new_password()))
    form = await console.open(f"/members/{eve_id}/remove")
    removed = await console.submit(form, {"secret_password": PASSWORD})
    assert removed.is_success, text_of(removed)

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
