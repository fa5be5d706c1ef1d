"""Second factors, recovery codes and the policy, on every way to a session."""

import asyncio
import base64
from datetime import UTC, datetime, timedelta
from pathlib import Path

import asyncpg
import pytest
import pytest_asyncio

from api.console.app import load_routes
from runlane.core.crypto import Keyring
from runlane.core.errors import Unauthenticated
from runlane.workspaces import attempts, members, passwords, second_factors, sessions
from tests.support.api_harness import ApiHarness, Caller
from tests.support.cli import Terminal
from tests.support.console.client import (
    MEMBER,
    ORIGIN,
    PASSWORD,
    Authenticator,
    ConsoleClient,
    add_second_factor,
    anonymous,
    any_path,
    create_link,
    form_values,
    new_password,
    sign_in,
    signed_in,
    text_of,
    totp_code,
    use_link,
)

pytestmark = pytest.mark.integration

OTHER = "quite another phrase"
BO = "bo@acme.test"


@pytest_asyncio.fixture
async def app(api: ApiHarness, console: ConsoleClient) -> Authenticator:
    """The second factor of `console`'s member, who also has a password."""
    await console.submit("/account/password", new_password())
    return await add_second_factor(api, console)


@pytest.fixture
def operator(api: ApiHarness, tmp_path: Path) -> Terminal:
    return Terminal(ORIGIN, "", tmp_path, api.settings)


async def path_of(api: ApiHarness, name: str = MEMBER) -> str:
    member_id = await api.pool.fetchval("SELECT id FROM members WHERE subject = $1", name)
    return f"/members/{member_id}"


async def audited(api: ApiHarness, action: str) -> list[str | None]:
    rows = await api.pool.fetch("SELECT data ->> 'value' FROM outbox WHERE data ->> 'action' = $1", action)
    return [row[0] for row in rows]


async def test_key_is_chosen_by_the_server_and_must_be_proven(
    api: ApiHarness, console: ConsoleClient
) -> None:
    form = await console.open(f"/account/totp/add?secret_key={'A' * 32}")
    [key] = form_values(form)["secret_key"]

    assert key == text_of(form, ".preview code") != "A" * 32
    assert len(base64.b32decode(key)) == 20
    form = await console.submit(form, {"secret_new_code": "wrong"})
    assert "code is incorrect" in text_of(form)
    assert not await api.pool.fetch("SELECT FROM second_factors")
    assert "factor added" in text_of(await console.submit(form, {"secret_new_code": totp_code(key)}))


def test_code_is_valid_for_its_step_and_one_step_of_drift() -> None:
    # The key, time and code of RFC 6238, appendix B.
    key, now = base64.b32encode(b"12345678901234567890").decode(), datetime.fromtimestamp(1_111_111_109, UTC)
    steps = [second_factors.find_step(key, "081804", now + timedelta(seconds=30 * n)) for n in range(-2, 3)]
    assert [bool(step) for step in steps] == [False, True, True, True, False]


async def test_code_is_required_and_works_once(api: ApiHarness, app: Authenticator) -> None:
    errors = {await sign_in(api), await sign_in(api, secret_code=app.first_code)}
    code = await app.code()

    assert errors == {await sign_in(api, OTHER, secret_code=code)}
    results = await asyncio.gather(*(sign_in(api, secret_code=code) for _ in range(2)))
    assert sorted(MEMBER in result for result in results) == [False, True]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["console", "rest", "operator", "new invitation", "removed issuer"])
async def test_link_asks_for_the_code_and_keeps_the_factor(
    api: ApiHarness, caller: Caller, console: ConsoleClient, app: Authenticator, source: str
) -> None:
    await api.pool.execute("UPDATE permission_groups SET permissions = '{*}'")
    await create_link(api, caller.workspace_id, "admins", BO)
    remaining = "remaining@acme.test"  # An administrator must still be able to sign in after a removal.
    await use_link(api, await create_link(api, caller.workspace_id, "admins", remaining))
    path = await path_of(api)
    if source == "console":
        link = text_of(await console.submit(f"{path}/link", await app.credentials()), "pre")
    elif source == "rest":
        link = (await caller.http.post(f"/v1{path}/sign-in-link")).json()["url"]
    elif source == "new invitation":
        assert (await caller.http.delete(f"/v1{path}")).is_success
        link = (await caller.http.post("/v1/members", json={"email": MEMBER, "group": "admins"})).json()[
            "url"
        ]
    else:
        if source == "removed issuer":
            ids = dict(await api.pool.fetch("SELECT subject, id FROM members"))
            issue = "UPDATE passwords SET issuers = $2 WHERE member_id = $1"
            await api.pool.execute(issue, ids[MEMBER], [ids[BO]])
            assert (await caller.http.delete(f"/v1{await path_of(api, BO)}")).is_success
            assert await api.pool.fetchval("SELECT array_agg(member_id) FROM passwords") == [ids[remaining]]
        link = await create_link(api, caller.workspace_id)

    for password, code in (("", ""), (OTHER, ""), ("", "- -"), (OTHER, "wrong")):
        assert (await use_link(api, link, password, secret_code=code)).status_code == 401
    assert "incorrect" in await sign_in(api, OTHER, secret_code=await app.code())
    assert MEMBER in text_of(await use_link(api, link, OTHER, secret_code=await app.code()), ".account")
    assert "incorrect" in await sign_in(api, OTHER)
    assert MEMBER in await sign_in(api, OTHER, secret_code=await app.code())


async def test_new_links_allow_no_more_guesses_but_a_recovery_code_works(
    api: ApiHarness, caller: Caller, app: Authenticator
) -> None:
    links = [await create_link(api, caller.workspace_id) for _ in range(8)]

    await asyncio.gather(*(use_link(api, link, "", secret_code="wrong") for link in links))

    assert len(await audited(api, "member.sign_in_failed")) == attempts.MAX_FAILURES
    await api.pool.execute("UPDATE second_factors SET blocked_until = blocked_until + interval '1 hour'")
    assert (await use_link(api, links[0], secret_code=await app.code())).status_code == 401
    assert "incorrect" in await sign_in(api, secret_code=await app.code())
    assert MEMBER in await sign_in(api, secret_code=app.recovery_codes[0])


async def test_sign_in_that_overlaps_adding_a_factor_opens_no_session(
    api: ApiHarness, console: ConsoleClient
) -> None:
    await console.submit("/account/password", new_password())
    verified = await passwords.verify(api.pool, MEMBER, PASSWORD)
    factor_id = await second_factors.verify(api.pool, verified.member, "", Keyring())
    await add_second_factor(api, console)

    async with api.pool.acquire() as conn, conn.transaction():
        redeemed = await passwords.redeem(conn, verified)
        with pytest.raises(Unauthenticated, match="second factor"):
            await sessions.open_session(conn, redeemed, factor_id, b"")


async def test_recovery_code_works_once_and_is_stored_as_a_hash(
    api: ApiHarness, caller: Caller, console: ConsoleClient, app: Authenticator
) -> None:
    first, second, *_ = codes = app.recovery_codes
    assert {len(base64.b32decode(code.replace("-", ""))) for code in codes} == {15}

    assert "incorrect" in await sign_in(api, OTHER, secret_code=first)
    results = await asyncio.gather(*(sign_in(api, secret_code=first) for _ in range(3)))
    assert sum(MEMBER in result for result in results) == 1
    link = await create_link(api, caller.workspace_id)
    assert (await use_link(api, link, "", secret_code=second.lower().replace("-", " "))).is_success

    assert "8 of 10 unused" in text_of(await console.open("/account"))
    assert len(await audited(api, "member.recovery_code_use")) == 2
    stored = await api.pool.fetchval("SELECT recovery_digests FROM second_factors")
    assert not any(codes[2][:6].encode() in digest for digest in stored)
    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        async with api.app.state.resources.transaction(caller.workspace_id) as conn:
            await conn.fetch("SELECT ciphertext FROM second_factors")


async def test_new_recovery_codes_and_a_new_app_end_the_old_ones(
    api: ApiHarness, console: ConsoleClient, app: Authenticator
) -> None:
    codes = text_of(await console.submit("/account/recovery-codes", await app.credentials()), "pre").split()
    assert "incorrect" in await sign_in(api, secret_code=app.recovery_codes[0])

    replacement = await add_second_factor(api, console, secret_code=codes[0])

    for old in (codes[1], await app.code()):
        assert "incorrect" in await sign_in(api, secret_code=old)
    assert MEMBER in await sign_in(api, secret_code=await replacement.code())


async def test_removing_the_factor_needs_a_code_and_ends_other_sessions(
    api: ApiHarness, console: ConsoleClient, app: Authenticator
) -> None:
    assert MEMBER in await sign_in(api, secret_code=await app.code())
    wrong = {"secret_password": PASSWORD, "secret_code": "wrong"}

    assert (await console.submit("/account/totp/remove", wrong)).status_code == 401
    await console.submit("/account/totp/remove", await app.credentials())

    assert await api.pool.fetchval("SELECT count(*) FROM sessions") == 1
    assert MEMBER in await sign_in(api)


async def test_factor_survives_key_rotation(api: ApiHarness, caller: Caller, app: Authenticator) -> None:
    keys = ["n" * 32, *api.settings.secret_key_texts]
    async with api.pool.acquire() as conn, conn.transaction():
        assert await second_factors.reencrypt_totp_keys(conn, Keyring.from_passphrases(keys)) == 1
        member = await members.find_member(conn, caller.workspace_id, MEMBER)

    assert await second_factors.verify(api.pool, member, await app.code(), Keyring.from_passphrases(keys[:1]))


async def test_another_workspace_gains_nothing_by_inviting_the_same_name(
    api: ApiHarness, app: Authenticator
) -> None:
    async with api.caller("theirs") as theirs:
        invited = await theirs.http.post("/v1/members", json={"email": MEMBER, "group": "admins"})
    assert not invited.json()["has_second_factor"]
    assert "theirs" in text_of(await use_link(api, invited.json()["url"], OTHER), ".account")

    for workspace in ("", "ours"):
        assert "incorrect" in await sign_in(api, OTHER, workspace=workspace, secret_code=await app.code())
    assert "incorrect" in await sign_in(api)
    assert "ours" in await sign_in(api, secret_code=await app.code())


async def test_administrator_with_a_factor_resets_that_of_another_member(
    api: ApiHarness, caller: Caller, console: ConsoleClient, app: Authenticator
) -> None:
    async with signed_in(api, caller.workspace_id, "admins", BO) as bo:
        reset_ana, reset_bo = [f"{await path_of(api, name)}/reset-second-factor" for name in (MEMBER, BO)]
        assert "You need a second factor" in text_of(await bo.submit(reset_ana))
        his = await add_second_factor(api, bo)
        assert "platform:admin" in text_of(await bo.submit(reset_ana, await his.credentials()))
        assert "your account page" in text_of(await bo.submit(reset_bo, await his.credentials()))
        assert (await caller.http.post(f"/v1{reset_bo}")).status_code == 404
        assert not await audited(api, "member.second_factor_reset")

        await console.submit(reset_bo, await app.credentials())

        assert text_of(await bo.open("/"), "h1") == "Sign in"
    assert await audited(api, "member.second_factor_reset") == [BO]
    listed = (await caller.http.get("/v1/members")).json()["items"]
    assert {member["name"]: member["has_second_factor"] for member in listed} == {MEMBER: True, BO: False}


async def test_administrator_whom_a_key_invited_weakens_no_second_factor(
    api: ApiHarness, caller: Caller
) -> None:
    invited = await caller.http.post("/v1/members", json={"email": BO, "group": "admins"})
    async with signed_in(api, caller.workspace_id, "admins") as ana, anonymous(api) as bo:
        await add_second_factor(api, ana)
        await bo.submit(f"/sign-in?{invited.json()['url'].partition('?')[2]}", new_password(PASSWORD))
        his = await add_second_factor(api, bo)

        for path in (f"{await path_of(api, MEMBER)}/reset-second-factor", "/members/second-factor"):
            refused = await bo.submit(path, {"is_required": "false", **await his.credentials()})
            assert "an API key issued" in text_of(refused)
    assert not await audited(api, "member.second_factor_reset")


async def test_operator_lets_the_last_administrator_back_in(
    api: ApiHarness, app: Authenticator, operator: Terminal
) -> None:
    await operator.run("admin", "workspace", "update", "ours", "--require-2fa")
    link = (await operator.run("sign-in", MEMBER, "-w", "ours")).out.strip()
    assert (await use_link(api, link)).status_code == 401

    link = (await operator.run("sign-in", MEMBER, "-w", "ours", "--reset-2fa")).out.strip()

    assert "requires a second factor" in text_of(await use_link(api, link, OTHER))
    assert await audited(api, "member.second_factor_reset") == [MEMBER]


@pytest.mark.slow
async def test_policy_confines_members_until_they_add_a_factor(
    api: ApiHarness, caller: Caller, console: ConsoleClient, app: Authenticator
) -> None:
    async with signed_in(api, caller.workspace_id, "operators", BO) as bo:
        csrf = {"_csrf": form_values(await bo.open("/account/theme"))["_csrf"]}
        await console.submit("/members/second-factor", {"is_required": "true", **await app.credentials()})

        reachable = set()
        for route in load_routes():
            method = "POST" if route.is_action and route.path != "/account/sign-out" else "GET"
            response = await bo.http.request(method, any_path(route.path), data=csrf, follow_redirects=False)
            if response.headers.get("location") != "/console/account/totp/add":
                reachable.add(route.path)
        assert reachable == {"/account/totp/add", "/account/sign-out"}
        assert (await bo.http.get("/live", headers={"Accept": "text/event-stream"})).status_code == 401

        his = await add_second_factor(api, bo)
        assert text_of(await bo.open("/"), "h1") == "Overview"
        assert (await bo.submit("/account/totp/remove", await his.credentials())).status_code == 409
        await bo.submit("/members/second-factor", {"is_required": "", **await his.credentials()})
        assert "removed" in text_of(await bo.submit("/account/totp/remove", await his.credentials()))
    assert sorted(map(str, await audited(api, "second_factor.policy"))) == ["optional", "required"]


async def test_api_key_opens_no_session(api: ApiHarness, caller: Caller) -> None:
    await create_link(api, caller.workspace_id)
    async with anonymous(api) as visitor:
        for values in ({"token": caller.key}, {"name": MEMBER, "secret_password": caller.key}):
            assert (await visitor.submit("/sign-in", values)).status_code == 401
        cookie = {"Cookie": f"runlane-{api.settings.api_port}-session={caller.key}"}
        assert (await visitor.http.get("/", headers=cookie, follow_redirects=False)).status_code == 303
