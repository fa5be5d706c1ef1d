"""Members, invitations and permission groups, and their effect on sessions and notifications."""

import asyncio
import json
from pathlib import Path

import httpx2
import pytest

from runlane.cli.errors import ExitCode
from runlane.core.errors import Invalid
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.bus.inboxes import add_key, cancelled, notify, scan_failed
from tests.support.cli import Terminal
from tests.support.console.client import (
    MEMBER,
    ConsoleClient,
    anonymous,
    create_link,
    form_values,
    select,
    signed_in,
    text_of,
)

pytestmark = pytest.mark.integration


async def invite(caller: Caller, group: str = "viewers", email: str = "bo@acme.test") -> httpx2.Response:
    return await caller.http.post("/v1/members", json={"email": email, "group": group})


async def save_group(caller: Caller, name: str, *permissions: str) -> httpx2.Response:
    return await caller.http.put("/v1/permission-groups", json={"name": name, "permissions": permissions})


async def path_of(api: ApiHarness, subject: str = MEMBER) -> str:
    member_id = await api.pool.fetchval("SELECT id FROM members WHERE subject = $1", subject)
    return f"/v1/members/{member_id}"


async def follow(browser: ConsoleClient, url: str) -> int:
    return (await browser.submit("/sign-in", {"token": url})).status_code


async def test_cli_changes_apply_to_an_open_session_and_are_published(
    api: ApiHarness, caller: Caller, tmp_path: Path
) -> None:
    async with served(api.app) as url, anonymous(api) as browser:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)

        async def run(command: str, code: int = 0) -> str:
            result = await terminal.run(*command.split())
            assert result.code == code, result.err
            return result.out

        team = json.loads(await run('api PUT permission-groups -f name=team -F permissions=["runs:read"]'))
        await run("admin member invite Bo@Acme.test --group team")
        link = await run("admin member invite BO@acme.test")  # A renewal keeps the group.
        assert "bo@acme.test\tteam\tinvited" in await run("admin member list")
        assert [await follow(browser, link) for _ in range(2)] == [200, 401]
        await run("admin member invite bo@acme.test", ExitCode.REFUSED)
        await browser.open("/runs")
        await run('api PUT permission-groups -f name=team -F permissions=["jobs:read"]')
        assert (await browser.http.get("/runs")).status_code == 403
        await run(f"api DELETE permission-groups/{team['id']}", ExitCode.REFUSED)
        await run("admin member update BO@acme.test --group viewers")
        assert text_of(await browser.open("/runs"), "h1") == "Runs"
        await run(f"api DELETE permission-groups/{team['id']}")
        unused = json.loads(await run("api POST members/@last/sign-in-link"))["url"]
        await run("admin member remove bo@acme.test")
        await run("admin member invite bo@acme.test")
        assert text_of(await browser.open("/runs"), "h1") == "Sign in"
        assert await follow(browser, unused) == 401
        await run("admin member remove bo@acme.test")
        await run("admin member remove bo@acme.test", ExitCode.NOT_FOUND)

    events = await api.pool.fetch("SELECT type FROM outbox WHERE type ~ '^(member|permission)' ORDER BY id")
    assert [event["type"] for event in events] == [
        "permission_group.created", "member.invited", "member.invited", "member.invitation.accepted",
        "permission_group.updated", "member.permissions.updated", "permission_group.deleted",
        "member.removed", "member.invited", "member.invitation.cancelled",
    ]  # fmt: skip


async def test_replaced_and_expired_invitations_are_refused(api: ApiHarness, caller: Caller) -> None:
    replaced, current = [(await invite(caller)).json()["url"] for _ in range(2)]
    async with anonymous(api) as browser:
        assert await follow(browser, replaced) == 401
        await api.pool.execute("UPDATE members SET invitation_expires_at = now()")
        assert await follow(browser, current) == 401


async def test_invalid_input_is_rejected(caller: Caller) -> None:
    for email in ("admin", "a b@acme.test", "\u212aim@acme.test"):
        assert_problem(await invite(caller, email=email), 422, "member.email")
    assert_problem(await invite(caller, "nobody"), 404, "permission_group.not_found")
    assert_problem(await save_group(caller, "team", "runs"), 422, "permission_group.unknown_permission")
    assert_problem(await save_group(caller, "viewers", "*"), 409, "permission_group.built_in")


async def test_administrators_manage_only_permissions_that_they_have(api: ApiHarness, caller: Caller) -> None:
    high = (await save_group(caller, "high", "secrets:write")).json()["id"]
    await save_group(caller, "low", "runs:read")
    above, below = [
        f"/v1/members/{(await invite(caller, name, f'{name}@a.test')).json()['id']}"
        for name in ("high", "low")
    ]
    async with api.caller_in(caller.workspace_id, ["workspace:admin", "runs:read"]) as limited:
        for response in (
            await invite(caller, "operators"),
            await invite(limited, "admins"),
            await invite(limited, "low", "high@a.test"),
            await save_group(limited, "low", "*"),
            await save_group(limited, "high", "runs:read"),
            await limited.http.delete(f"/v1/permission-groups/{high}"),
            await limited.http.put(f"{below}/group", json={"group": "high"}),
            await limited.http.put(f"{above}/group", json={"group": "low"}),
            await limited.http.post(f"{above}/sign-in-link"),
            await limited.http.delete(above),
        ):
            assert_problem(response, 403, "permission.not_grantable")


async def test_creator_of_a_link_gains_nothing_from_a_later_promotion(
    api: ApiHarness, caller: Caller
) -> None:
    await save_group(caller, "low", "runs:read")
    async with (
        api.caller_in(caller.workspace_id, ["workspace:admin", "runs:read"]) as limited,
        anonymous(api) as browser,
    ):
        assert await follow(browser, (await invite(limited, "low", MEMBER)).json()["url"]) == 200
        kept = (await limited.http.post(f"{await path_of(api)}/sign-in-link")).json()["url"]
        await save_group(caller, "low", "*")

        assert text_of(await browser.open("/keys"), "h1") == "Sign in"
        assert await follow(browser, kept) == 401


async def test_link_cannot_redirect_an_edit_to_another_group(caller: Caller, console: ConsoleClient) -> None:
    shown = (await save_group(caller, "shown", "secrets:write")).json()["id"]
    await save_group(caller, "other", "runs:read")
    await console.submit(f"/members/groups/{shown}/edit?name=other")
    assert "other runs:read Edit" in text_of(await console.open("/members"))


async def test_last_administrator_is_kept(api: ApiHarness, caller: Caller) -> None:
    await save_group(caller, "owners", "workspace:admin")
    await invite(caller, "admins")  # An invitee does not count.
    for name in "abcd":
        await create_link(api, caller.workspace_id, "owners", name)
    paths = [await path_of(api, name) for name in "abcd"]

    (refused,) = [each for each in await asyncio.gather(*map(caller.http.delete, paths)) if each.is_error]
    moved = await caller.http.put(f"{refused.url.path}/group", json={"group": "viewers"})

    for response in (refused, moved, await save_group(caller, "owners", "runs:read")):
        assert_problem(response, 409, "member.last_administrator")
    assert (await caller.http.get(refused.url.path)).json()["permissions"] == ["workspace:admin"]


@pytest.mark.parametrize(("method", "suffix"), [("DELETE", ""), ("PUT", "/group")])
async def test_removal_and_group_change_end_open_streams(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch, method: str, suffix: str
) -> None:
    monkeypatch.setattr("api.console.pages.live.HEARTBEAT_INTERVAL_S", 0.05)
    monkeypatch.setattr("api.streaming.sse.CREDENTIAL_CHECK_INTERVAL_S", 0)
    async with (
        asyncio.timeout(60),
        signed_in(api, caller.workspace_id, "analysts") as browser,
        served(api.app) as url,
        httpx2.AsyncClient(cookies=dict(browser.http.cookies), trust_env=False, timeout=60) as http,
        http.stream("GET", f"{url}/console/live") as stream,
    ):
        await caller.http.request(method, await path_of(api) + suffix, json={"group": "viewers"})
        assert b"event: signed-out" in await stream.aread()


async def test_members_have_their_own_inbox_and_preferences(api: ApiHarness, caller: Caller) -> None:
    workspace_id, long_name = caller.workspace_id, "x" * 150 + "@acme.test"
    await invite(caller)
    async with (
        signed_in(api, workspace_id, "viewers", "test") as namesake,  # The caller's key has the same name.
        signed_in(api, workspace_id, "viewers", long_name) as other,
    ):

        async def count_unread() -> list[int]:
            pages = [await client.open("/notifications?unread=true") for client in (namesake, other)]
            of_key = (await caller.http.get("/v1/notifications/count")).json()["unread"]
            return [*(len(select(page, "tr[data-key]")) for page in pages), of_key]

        rule = {"name": "all", "min_severity": "info", "recipients": [long_name]}
        assert (await caller.http.put("/v1/notifications/rules", json=rule)).is_success
        await notify(api.pool, [scan_failed(workspace_id), cancelled(workspace_id, workspace_id)])
        assert await count_unread() == [1, 2, 1]
        await namesake.submit("/notifications/read-all")
        await namesake.submit("/notifications/preferences", {"min_severity": "high"})
        await other.submit("/notifications/preferences", {"muted_types": "target.*"})
        await notify(api.pool, [scan_failed(workspace_id)])
        assert await count_unread() == [0, 2, 2]
        assert form_values(await other.open("/notifications/preferences"))["muted_types"] == ["target.*"]

    assert await api.pool.fetchval("SELECT count(DISTINCT recipient) FROM notifications") == 3
    with pytest.raises(Invalid, match="member/"):
        await add_key(api.pool, api.settings, workspace_id, f"member/{workspace_id}")
