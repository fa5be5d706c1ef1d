"""Sign-in links, cookies, session expiry and the live stream."""

import asyncio
import re

import httpx2
import pytest

from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.cli import Terminal
from tests.support.console.client import (
    ORIGIN,
    ConsoleClient,
    anonymous,
    create_link,
    form_values,
    signed_in,
    text_of,
)
from tests.support.console.seed import run_lanes
from tests.support.factories import insert_pending_run

pytestmark = pytest.mark.integration


async def test_command_prints_a_link_that_works_once(api: ApiHarness, terminal: Terminal) -> None:
    unknown = await terminal.run("sign-in", "bo", "-w", "ours")
    assert unknown.code != 0
    assert "--group" in unknown.err
    link = (await terminal.run("sign-in", "Bo", "-w", "ours", "--group", "viewers")).out.strip()
    async with anonymous(api, terminal.url) as first, anonymous(api, terminal.url) as second:
        preview = await second.open(link)
        assert text_of(await first.submit(link), ".account") == "bo ours · viewers"
        assert "already used" in text_of(await second.submit(preview))


async def test_sign_in_needs_a_csrf_token_and_an_unexpired_link(api: ApiHarness, caller: Caller) -> None:
    link = await create_link(api, caller.workspace_id)
    async with anonymous(api) as client:
        assert (await client.submit(link, {"_csrf": "ü"})).status_code == 403
        form = await client.open(link)
        await api.pool.execute("UPDATE sign_in_links SET expires_at = now()")
        assert (await client.submit(form)).status_code == 401


async def test_cookie_is_secure_and_plain_http_is_refused(api: ApiHarness, caller: Caller) -> None:
    origin = "https://runlane.test"
    async with anonymous(api, origin) as client:
        response = await client.submit(await create_link(api, caller.workspace_id, origin=origin))
        cookie, *attributes = response.history[0].headers["set-cookie"].split("; ")
        assert cookie.startswith("__Host-")
        assert {"HttpOnly", "Secure", "SameSite=lax", "Path=/"} <= set(attributes)
        assert "requires HTTPS" in text_of(await client.http.get("http://runlane.test/"))


async def test_sign_in_replaces_the_session_and_stays_in_the_console(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    for target in ("//evil.test", "/\\evil.test", "https://evil.test", "/../docs", "/runs?a\r\nb"):
        before = await api.pool.fetchval("SELECT digest FROM sessions")
        response = await console.submit(await create_link(api, caller.workspace_id), {"next": target})
        assert response.url == f"{ORIGIN}/console/"
        (session,) = await api.pool.fetch("SELECT digest FROM sessions")
        assert session["digest"] != before


@pytest.mark.parametrize(
    "change",
    [
        "UPDATE sessions SET expires_at = now()",
        "UPDATE sessions SET active_at = now() - interval '61 minutes'",
        "UPDATE members SET removed_at = now()",
    ],
)
async def test_ended_session_keeps_the_form_without_secrets_or_replay(
    api: ApiHarness, caller: Caller, console: ConsoleClient, change: str
) -> None:
    form = await console.open("/integrations/new/slack")
    await api.pool.execute(change)
    prompt = await console.submit(
        form, {"name": "Team chat", "secrets_url": "https://chat.example.com/s3cret"}
    )
    assert prompt.status_code == 401
    assert "s3cret" not in prompt.text
    restored = await console.submit(prompt, {"token": await create_link(api, caller.workspace_id)})
    assert form_values(restored)["name"] == ["Team chat"]
    assert not await api.pool.fetch("SELECT FROM integrations")


async def test_live_updates_do_not_count_as_activity(api: ApiHarness, console: ConsoleClient) -> None:
    before = await api.pool.fetchval(
        "UPDATE sessions SET active_at = now() - interval '5 minutes' RETURNING active_at"
    )
    assert (await console.http.get("/runs", headers={"X-Live-Update": "1"})).is_success
    assert await api.pool.fetchval("SELECT active_at FROM sessions") == before
    await console.open("/runs")
    assert await api.pool.fetchval("SELECT active_at FROM sessions") > before


async def test_streams_signal_changes_and_end_at_sign_out(
    api: ApiHarness, caller: Caller, console: ConsoleClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("api.console.pages.live.HEARTBEAT_INTERVAL_S", 0.05)
    monkeypatch.setattr("api.streaming.sse.CREDENTIAL_CHECK_INTERVAL_S", 0)
    monkeypatch.setattr("api.streaming.tail_stream.POLL_INTERVAL_S", 0.05)
    await insert_pending_run(api.pool, caller.workspace_id, 1)
    job_id = await api.pool.fetchval("SELECT id FROM jobs")
    async with (
        asyncio.timeout(60),
        served(api.app) as url,
        httpx2.AsyncClient(
            base_url=url, cookies=dict(console.http.cookies), trust_env=False, timeout=60
        ) as http,
        http.stream("GET", "/console/live") as changes,
        http.stream("GET", f"/console/jobs/{job_id}/output") as output,
    ):
        for stream in (changes, output):
            assert stream.headers["content-security-policy"].startswith("default-src 'none'")
        lines = changes.aiter_lines()
        while await anext(lines) != "data: idle":
            pass
        await run_lanes(api)
        while await anext(lines) != "data: changed":
            pass
        async with signed_in(api, caller.workspace_id) as other:
            await other.submit("/account/sign-out", {"everywhere": "true"})
        assert "event: signed-out" in [line async for line in lines]
        assert re.findall(rb"event: (\S+)", await output.aread()) == [b"state", b"signed-out"]
