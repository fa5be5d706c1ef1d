"""The session cookie outside the console, where it is refused and audited."""

from typing import Final

import pytest

from api.rate_limits import COOKIE_AUDITS_PER_MINUTE, RateLimiter
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.console.client import MEMBER, ORIGIN, ConsoleClient, anonymous, signed_in
from tests.support.console.seed import run_lanes

pytestmark = pytest.mark.integration
TARGETS: Final = f"{ORIGIN}/v1/targets"


async def list_refusals(api: ApiHarness, caller: Caller) -> list[tuple[str, str]]:
    """Return the actor and description of each refusal in the workspace's audit log, oldest first."""
    await run_lanes(api)
    rows = await api.pool.fetch(
        """SELECT m.subject, data ->> 'value' FROM audit_events a
           LEFT JOIN members m ON m.id::text = a.actor_id
           WHERE a.workspace_id = $1 AND data ->> 'action' = 'member.request_refused' ORDER BY bus_seq""",
        caller.workspace_id,
    )
    return [(actor, value.removeprefix("Session cookie sent to ")) for actor, value in rows]


async def test_cookie_is_refused_and_audited_on_every_api(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    active_at = await api.pool.fetchval(
        "UPDATE sessions SET active_at = now() - interval '5 minutes' RETURNING active_at"
    )
    requests = [
        ("GET", "/v1/targets", {}),
        ("POST", "/v1/targets", {}),
        ("GET", "/v1/targets", {"Authorization": "Bearer rl_wrong"}),
        ("GET", "/v1/events/stream", {}),
        ("POST", "/v1/worker/join", {}),
        ("POST", "/mcp/full", {}),
        ("GET", "/v1/%00%1B", {}),
        ("GET", "/v1" + "/x" * 2_000, {}),
    ]
    for method, path, headers in requests:
        response = await console.http.request(method, f"{ORIGIN}{path}?token=private", headers=headers)
        assert response.status_code == 401, path
    assert await list_refusals(api, caller) == [(MEMBER, path[:200]) for _, path, _ in requests]
    assert await api.pool.fetchval("SELECT active_at FROM sessions") == active_at


async def test_cookie_is_ignored_beside_a_valid_key_and_on_public_paths(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    async with api.caller_in(caller.workspace_id, ["targets:read"]) as reader:
        headers = {"Authorization": f"Bearer {reader.key}"}
    assert (await console.http.get(TARGETS, headers=headers)).status_code == 200
    assert (await console.http.post(TARGETS, headers=headers, json={"value": "a.test"})).status_code == 403
    assert (await console.http.get(f"{ORIGIN}/docs")).status_code == 200
    assert not await list_refusals(api, caller)


async def test_unknown_and_expired_cookies_are_refused_without_an_audit_record(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    (name,) = (name for name in console.http.cookies if name.endswith("session"))
    async with anonymous(api) as visitor:
        for value in ("", "unknown", "%00%FF", "x" * 5_000):
            response = await visitor.http.get(TARGETS, headers={"Cookie": f"{name}={value}"})
            assert_problem(response, 401, "key.invalid")
    await api.pool.execute("UPDATE sessions SET expires_at = now()")
    assert_problem(await console.http.get(TARGETS), 401, "key.invalid")
    assert not await list_refusals(api, caller)


async def test_audit_records_are_limited_per_member(
    api: ApiHarness, caller: Caller, console: ConsoleClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    limiter: RateLimiter = api.app.state.resources.rate_limits.cookie_audits
    monkeypatch.setattr(limiter, "_clock", lambda: 0.0)
    for _ in range(COOKIE_AUDITS_PER_MINUTE + 3):
        assert_problem(await console.http.get(TARGETS), 401, "key.invalid")
    async with signed_in(api, caller.workspace_id, subject="bo") as other:
        await other.http.get(TARGETS)
    actors = [actor for actor, _ in await list_refusals(api, caller)]
    assert actors == [MEMBER] * COOKIE_AUDITS_PER_MINUTE + ["bo"]
