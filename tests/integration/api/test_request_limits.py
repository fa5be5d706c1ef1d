"""Rate limits of the REST API and the console, and the CLI's response to them."""

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import httpx2
import pytest
import pytest_asyncio

from api.rate_limits import RateLimiter
from runlane.cli.errors import ExitCode
from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane_sdk._transport.rest import RestClient
from tests.support.api_harness import ApiHarness, Caller, assert_problem, open_api, served
from tests.support.cli import Terminal
from tests.support.console.client import anonymous, signed_in

pytestmark = pytest.mark.integration


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The client's waits, which are all the time that passes for the limiters."""
    waits: list[int] = []
    monkeypatch.setattr("api.rate_limits.RateLimiter", partial(RateLimiter, clock=lambda: sum(waits)))
    monkeypatch.setattr(RestClient, "_wait_for_rate_limit", lambda _, wait_s: waits.append(wait_s))
    return waits


@pytest_asyncio.fixture
async def api(
    settings: Settings, pool: Pool, waits: list[int], monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ApiHarness]:
    for name in ("REQUESTS", "SIGN_INS", "AUTH_FAILURES"):
        monkeypatch.setattr(f"api.rate_limits.{name}_PER_MINUTE", 1)
    async with open_api(settings, pool) as opened:
        yield opened


async def test_each_key_has_its_own_limit(api: ApiHarness, caller: Caller) -> None:
    assert (await caller.http.get("/v1/targets")).is_success
    response = await caller.http.post("/v1/targets", json={"value": "a.test"})

    assert_problem(response, 429, "rate_limited")
    assert response.headers["retry-after"] == "60"
    assert (await caller.http.post("/mcp/full")).status_code == 429
    async with api.caller_in(caller.workspace_id) as other:
        assert (await other.http.get("/v1/targets")).json()["items"] == []


async def test_failures_are_limited_by_address_without_locking_out_valid_keys(
    api: ApiHarness, caller: Caller
) -> None:
    statuses = []
    for number, address in enumerate(("127.0.0.1", "127.0.0.1", "192.0.2.1")):
        headers = {"Authorization": f"Bearer rl_{number}", "X-Forwarded-For": f"10.0.0.{number}"}
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(api.app, client=(address, 1))) as http:
            statuses.append((await http.get("http://api/v1/targets", headers=headers)).status_code)

    assert statuses == [401, 429, 401]
    assert (await caller.http.get("/v1/targets")).is_success


async def test_console_pages_and_sign_ins_are_limited(api: ApiHarness, caller: Caller) -> None:
    async with signed_in(api, caller.workspace_id) as member, anonymous(api) as guest:
        for response in (await member.http.get("/runs"), await guest.submit("/sign-in", {"token": "x"})):
            assert (response.status_code, response.headers["retry-after"]) == (429, "60")


async def test_cli_waits_for_retry_after_within_a_bound(
    api: ApiHarness, caller: Caller, waits: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await caller.http.get("/v1/targets")
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        write = await terminal.run("admin", "member", "invite", "bo@acme.test")
        download = await terminal.run("report", "--output", "report.html")
        monkeypatch.setattr("runlane_sdk._transport.rest._MAX_RATE_LIMIT_WAIT_S", 59)
        refused = await terminal.run("admin", "member", "list")

    assert (write.code, download.code, refused.code, waits) == (0, 0, ExitCode.REFUSED, [60, 60])
    assert "Retrying in 60 s" in write.err
    assert await api.pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'report.exported'") == 1
