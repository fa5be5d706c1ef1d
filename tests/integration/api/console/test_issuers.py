"""Credentials record their issuers, end with them, and are audited under their names."""

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path
from uuid import UUID, uuid4

import httpx2
import pytest
import pytest_asyncio

from runlane.cli.errors import ExitCode
from runlane.workspaces import api_keys, members
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.api_resources import worker_bodies
from tests.support.cli import Terminal
from tests.support.console.client import (
    MEMBER,
    ConsoleClient,
    anonymous,
    create_link,
    select,
    sign_in,
    signed_in,
    text_of,
    use_link,
)
from tests.support.console.seed import run_lanes
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]
EVE, RAY = "eve@acme.test", "ray@acme.test"
JOIN = "/v1/worker/join"
JOIN_BODY = worker_bodies("", "", str(uuid4()))[JOIN]


@pytest_asyncio.fixture
async def eve(api: ApiHarness, caller: Caller) -> AsyncIterator[ConsoleClient]:
    """An administrator in the group `owners`. Ray is the other administrator."""
    await caller.http.put("/v1/permission-groups", json={"name": "owners", "permissions": ["*"]})
    async with api.pool.acquire() as conn, conn.transaction():
        await members.save_member(conn, caller.workspace_id, RAY, "admins")
    async with signed_in(api, caller.workspace_id, "owners", EVE) as browser:
        yield browser


def secret_in(response: httpx2.Response) -> str:
    return str(re.findall(r"(?:rl_|token=)[\w-]{43,}", response.text)[0])


async def create_key(browser: ConsoleClient, permission: str = "*") -> str:
    return secret_in(await browser.submit("/keys/new", {"name": "robot", "permissions": permission}))


async def id_of(api: ApiHarness, key: str) -> UUID:
    key_id: UUID = await api.pool.fetchval("SELECT id FROM api_keys WHERE prefix = $1", key.split("_")[1])
    return key_id


async def path_of(api: ApiHarness, name: str) -> str:
    member_id = await api.pool.fetchval("SELECT id FROM members WHERE subject = $1", name)
    return f"/members/{member_id}"


async def post(api: ApiHarness, credential: str, path: str, body: object = None) -> httpx2.Response:
    async with api.client(credential) as http:
        return await http.post(path, json=body)


async def enroll(api: ApiHarness, key: str) -> str:
    return str((await post(api, key, JOIN, JOIN_BODY)).json()["token"])


async def accepted(api: ApiHarness, *credentials: str) -> list[bool]:
    """Return whether each API key or worker token is authenticated."""
    return [(await post(api, each, JOIN, {})).status_code != 401 for each in credentials]


async def follow(browser: ConsoleClient, link: httpx2.Response) -> int:
    return (await browser.submit("/sign-in", {"token": secret_in(link)})).status_code


async def is_signed_in(browser: ConsoleClient) -> bool:
    return text_of(await browser.open("/account"), "h1") == "Account"


@pytest.mark.parametrize("change", ["removal", "move", "group edit", "operator"])
async def test_former_administrator_keeps_no_access(
    api: ApiHarness, caller: Caller, eve: ConsoleClient, change: str
) -> None:
    path, link_form = f"/v1{await path_of(api, EVE)}", f"{await path_of(api, RAY)}/link"
    async with anonymous(api) as impostor, signed_in(api, caller.workspace_id, "admins", RAY) as ray:
        assert await follow(impostor, await eve.submit(link_form)) == 200
        key, enrollment = await create_key(eve), await create_key(impostor, "worker:join")
        hers = [key, await create_key(impostor, "runs:read"), await enroll(api, enrollment)]
        his, unused = await create_key(ray), await eve.submit(link_form)
        invitation = await post(api, key, "/v1/members", {"email": "eve@home.test", "group": "admins"})
        await api.pool.execute(
            "UPDATE api_keys SET expires_at = now() WHERE 'worker:join' = ANY (permissions)"
        )
        assert all(await accepted(api, *hers))

        if change == "removal":
            await caller.http.delete(path)
        elif change == "move":
            await caller.http.put(f"{path}/group", json={"group": "viewers"})
        elif change == "group edit":
            await caller.http.put(
                "/v1/permission-groups", json={"name": "owners", "permissions": ["runs:read"]}
            )
        else:
            async with api.pool.acquire() as conn, conn.transaction():
                await members.save_member(conn, caller.workspace_id, EVE, "viewers")

        assert await accepted(api, *hers, his) == [False, False, False, True]
        assert [await is_signed_in(impostor), await is_signed_in(ray)] == [False, True]
        assert [await follow(impostor, link) for link in (unused, invitation)] == [401, 401]
    # Single sign-on needs no link, so the invitation itself must have ended.
    invited = (await caller.http.get(f"/v1/members/{invitation.json()['id']}")).json()
    assert (invited["status"], invited["invited_by"]) == ("expired", ["robot (key)", EVE])


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("DELETE", "{eve}", None),
        ("PUT", "{eve}/group", {"group": "viewers"}),
        ("PUT", "/permission-groups", {"name": "owners", "permissions": ["runs:read"]}),
    ],
)
async def test_change_that_would_lock_out_every_administrator_is_refused(
    api: ApiHarness, caller: Caller, eve: ConsoleClient, method: str, path: str, body: object
) -> None:
    url = "/v1" + path.format(eve=await path_of(api, EVE))
    await use_link(api, "?" + secret_in(await eve.submit(f"{await path_of(api, RAY)}/link")))

    refused = await caller.http.request(method, url, json=body)

    assert_problem(refused, 409, "member.last_administrator")
    assert "runlane sign-in" in refused.json()["detail"]
    assert await is_signed_in(eve)
    assert RAY in await sign_in(api, name=RAY)

    await use_link(api, await create_link(api, caller.workspace_id, "admins", RAY))

    assert (await caller.http.request(method, url, json=body)).is_success
    assert RAY in await sign_in(api, name=RAY)


async def test_promotion_that_would_end_the_only_password_is_refused(api: ApiHarness, caller: Caller) -> None:
    few = ["workspace:admin", "runs:read"]
    await caller.http.put("/v1/permission-groups", json={"name": "few", "permissions": few})
    async with api.caller_in(caller.workspace_id, few, "hr") as hr:
        await use_link(
            api, (await hr.http.post("/v1/members", json={"email": EVE, "group": "few"})).json()["url"]
        )
    path = f"/v1{await path_of(api, EVE)}/group"

    assert_problem(await caller.http.put(path, json={"group": "admins"}), 409, "member.last_administrator")

    assert EVE in await sign_in(api, name=EVE)


async def test_administrator_with_single_sign_on_needs_no_password(
    api: ApiHarness, caller: Caller, eve: ConsoleClient
) -> None:
    await api.pool.execute(
        "UPDATE members SET oidc_issuer = 'idp', oidc_subject = 'r' WHERE subject = $1", RAY
    )

    assert (await caller.http.delete(f"/v1{await path_of(api, EVE)}")).is_success


async def test_administrator_with_fewer_permissions_keeps_only_the_keys_within_them(
    api: ApiHarness, caller: Caller, eve: ConsoleClient
) -> None:
    keys = [
        await create_key(eve, permission) for permission in ("runs:read", "secrets:write", "worker:join", "*")
    ]
    await caller.http.put("/v1/permission-groups", json={"name": "owners", "permissions": ["*", "runs:read"]})
    assert all(await accepted(api, *keys))
    permissions = ["workspace:admin", "runs:read"]
    await caller.http.put("/v1/permission-groups", json={"name": "owners", "permissions": permissions})
    assert await accepted(api, *keys) == [True, False, False, False]


async def test_revoking_a_key_ends_everything_that_it_issued(api: ApiHarness, eve: ConsoleClient) -> None:
    key = await create_key(eve)
    async with anonymous(api) as browser:
        await follow(browser, await post(api, key, f"/v1{await path_of(api, RAY)}/sign-in-link"))
        child = await create_key(browser, "worker:join")
        worker = await enroll(api, child)
        assert f"{RAY}, robot (key), {EVE}" in text_of(await eve.open("/keys"))
        await eve.submit(f"/keys/{await id_of(api, key)}/revoke")
        assert [await is_signed_in(browser), await is_signed_in(eve)] == [False, True]
    assert not any(await accepted(api, key, child, worker))


async def test_links_and_sessions_expire_with_their_key(api: ApiHarness, caller: Caller) -> None:
    used = await caller.http.post("/v1/members", json={"email": RAY, "group": "admins"})
    unused = await caller.http.post(f"/v1{await path_of(api, RAY)}/sign-in-link")
    async with anonymous(api) as browser:
        assert await follow(browser, used) == 200
        await api.pool.execute("UPDATE api_keys SET expires_at = now()")
        assert not await is_signed_in(browser)
        assert await follow(browser, unused) == 401


async def test_rotation_hands_a_key_and_its_workers_to_another_administrator(
    api: ApiHarness, eve: ConsoleClient, console: ConsoleClient
) -> None:
    old = await create_key(eve, "worker:join")
    worker = await enroll(api, old)
    new = secret_in(await console.submit(f"/keys/{await id_of(api, old)}/rotate"))
    form = await console.open(f"{await path_of(api, EVE)}/remove")
    assert "are revoked: “robot”." in text_of(form)
    await console.submit(form)
    assert await accepted(api, old, new, worker) == [False, True, True]
    await console.submit(f"/keys/{await id_of(api, new)}/revoke")
    assert await accepted(api, worker) == [False]


async def test_rotating_the_operators_key_does_not_outlast_removal(
    api: ApiHarness, caller: Caller, eve: ConsoleClient
) -> None:
    await use_link(api, await create_link(api, caller.workspace_id, "admins", RAY))
    taken = secret_in(await eve.submit(f"/keys/{await id_of(api, caller.key)}/rotate"))
    await caller.http.delete(f"/v1{await path_of(api, EVE)}")
    assert await accepted(api, taken) == [False]


@pytest.mark.parametrize("credential", ["key", "session", "worker"])
async def test_credential_requested_during_a_demotion_is_refused(
    api: ApiHarness, caller: Caller, eve: ConsoleClient, credential: str
) -> None:
    key, link = await create_key(eve, "worker:join"), await eve.submit(f"{await path_of(api, RAY)}/link")
    requests = {
        "key": lambda: eve.submit("/keys/new", {"name": "late", "permissions": "*"}),
        "session": lambda: eve.submit("/sign-in", {"token": secret_in(link)}),
        "worker": lambda: post(api, key, JOIN, JOIN_BODY),
    }
    blocked = (
        "SELECT count(*) FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    )
    async with api.pool.acquire() as conn, conn.transaction():
        await members.save_member(conn, caller.workspace_id, EVE, "viewers")
        request = asyncio.create_task(requests[credential]())
        await until(lambda: conn.fetchval(blocked))
    assert (await request).status_code == 401


async def test_number_of_issuers_is_limited(
    api: ApiHarness, eve: ConsoleClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api_keys, "MAX_ISSUERS", 1)
    response = await post(api, await create_key(eve), f"/v1{await path_of(api, RAY)}/sign-in-link")
    assert_problem(response, 409, "issuer.too_many")


async def test_session_from_anothers_link_is_audited_under_both_names(
    api: ApiHarness, eve: ConsoleClient
) -> None:
    async with anonymous(api) as impostor:
        await follow(impostor, await eve.submit(f"{await path_of(api, RAY)}/link"))
        await create_key(impostor)
        assert f"This one {EVE}" in text_of(await impostor.open("/account"))
    await run_lanes(api)
    for audited in ("true", "false"):
        rows = select(await eve.open(f"/events?actor={EVE}&audited={audited}"), "tbody tr")
        actions = {row.text().split()[0] for row in rows if f"{RAY} via {EVE}" in row.text()}
        assert {"member.sign_in", "api_key.created"} <= actions


async def test_sessions_are_listed_and_ended_from_the_cli(
    api: ApiHarness, caller: Caller, eve: ConsoleClient, console: ConsoleClient, tmp_path: Path
) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        ids = {row["member"]: row["id"] for row in (await caller.http.get("/v1/sessions")).json()["items"]}
        codes = [(await terminal.api(f"DELETE sessions/{ids[EVE]}")).code for _ in range(2)]
    assert codes == [0, ExitCode.NOT_FOUND]
    assert_problem(await caller.http.delete(f"/v1/sessions/{ids[MEMBER]}"), 403, "permission.not_grantable")
    assert [await is_signed_in(eve), await is_signed_in(console)] == [False, True]
    assert await api.pool.fetchval("SELECT count(*) FROM outbox WHERE data ->> 'action' = 'session.end'") == 1


async def test_administrator_ends_all_sessions_of_a_member(
    api: ApiHarness, caller: Caller, eve: ConsoleClient, tmp_path: Path
) -> None:
    async with (
        served(api.app) as url,
        signed_in(api, caller.workspace_id, "owners", EVE) as second,
        signed_in(api, caller.workspace_id, "admins", RAY) as ray,
    ):
        listed = (await caller.http.get("/v1/sessions")).json()["items"]
        session_id = next(session["id"] for session in listed if session["member"] == EVE)
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        assert (await terminal.api(f"DELETE sessions/{session_id} -f everywhere=true")).code == 0
        assert [await is_signed_in(browser) for browser in (eve, second, ray)] == [False, False, True]


@pytest.mark.parametrize("path", ["/jobs/{}/tail", "/events/stream", "/notifications/stream"])
async def test_every_stream_ends_with_its_key(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    for name in ("sse.CREDENTIAL_CHECK", "feed_stream.IDLE", "tail_stream.POLL"):
        monkeypatch.setattr(f"api.streaming.{name}_INTERVAL_S", 0.02)
    await api.start_run(caller, await api.add_target(caller))
    path = path.format(await api.pool.fetchval("SELECT id FROM jobs"))
    async with (
        asyncio.timeout(60),
        served(api.app) as url,
        httpx2.AsyncClient(headers=caller.http.headers, trust_env=False, timeout=60) as http,
        http.stream("GET", f"{url}/v1{path}") as stream,
    ):
        async with api.pool.acquire() as conn, conn.transaction():
            await api_keys.revoke_key(conn, await id_of(api, caller.key))
        assert b"event: signed-out" in await stream.aread()
