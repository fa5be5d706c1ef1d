"""Authentication, permission, CSRF and tenant checks, generated for all console routes."""

import re
from typing import Final

import pytest

from api.console.app import load_routes
from runlane.workspaces.api_keys import Permission
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import (
    ConsoleClient,
    anonymous,
    any_path,
    form_values,
    select,
    signed_in,
    text_of,
)
from tests.support.console.pages import SELECTIONS, selection
from tests.support.console.seed import fill_path

pytestmark = pytest.mark.integration
ROUTES: Final = load_routes()
_CHANGES: Final = """
SELECT (SELECT count(*) FROM outbox WHERE workspace_id = $1 AND data::text NOT LIKE '%request_refused%'),
       (SELECT count(read_at) FROM notifications WHERE workspace_id = $1),
       (SELECT count(*) FROM deliveries WHERE workspace_id = $1)
"""
_REFUSALS: Final = "SELECT count(*) FROM outbox WHERE data ->> 'action' = 'member.request_refused'"


async def csrf_of(client: ConsoleClient) -> dict[str, list[str]]:
    return {"_csrf": form_values(await client.open("/account/theme"))["_csrf"]}


def test_only_personal_routes_need_no_permission_and_changes_need_a_write_permission() -> None:
    assert {route.path for route in ROUTES if not route.permission} == {
        "/search",  # It searches the lists that the member may open.
        "/",
        "/live",
        "/account",
        "/account/password",
        "/account/totp/add",
        "/account/totp/remove",
        "/account/recovery-codes",
        "/account/sessions/{own_session_id:uuid}/end",
        "/account/theme",
        "/account/sign-out",
    }
    assert {
        route.path for route in ROUTES if route.is_action and str(route.permission).endswith(":read")
    } == {
        "/events/export",
        "/report",
        "/notifications/read",
        "/notifications/read-all",
        "/notifications/preferences",
    }


async def test_every_route_needs_a_session(api: ApiHarness, caller: Caller) -> None:
    async with anonymous(api) as client:
        client.http.headers["Authorization"] = f"Bearer {caller.key}"
        for route in ROUTES:
            response = await client.http.get(any_path(route.path), follow_redirects=False)
            assert response.headers["location"].startswith("/console/sign-in"), route.path
            response = await client.http.post(any_path(route.path))
            assert response.status_code == (401 if route.is_action else 405), route.path


async def test_every_route_needs_its_permission(api: ApiHarness, console: ConsoleClient) -> None:
    csrf = await csrf_of(console)
    for route in (route for route in ROUTES if route.permission):
        await api.pool.execute(
            "UPDATE permission_groups SET permissions = $1", list(set(Permission) - {route.permission})
        )
        for method in ("GET", "POST") if route.is_action else ("GET",):
            response = await console.http.request(method, any_path(route.path), data=csrf)
            assert response.status_code == 403, route.path
            assert f"'{route.permission}'" in text_of(response)
    assert await api.pool.fetchval(_REFUSALS) == sum(route.is_action for route in ROUTES if route.permission)


@pytest.mark.slow
async def test_forged_requests_are_refused_and_audited(
    api: ApiHarness, caller: Caller, console: ConsoleClient, ids: dict[str, str]
) -> None:
    async with signed_in(api, caller.workspace_id) as other:
        own, foreign = await csrf_of(console), await csrf_of(other)
    forgeries = [
        ({}, {}),
        (foreign, {}),
        (own, {"Origin": "http://evil.test"}),
        (own, {"Sec-Fetch-Site": "cross-site"}),
    ]
    actions = [route.path for route in ROUTES if route.is_action]
    await caller.http.post(f"/v1/runs/{ids['open_run_id']}/cancel")
    cancelled = ids | {"run_id": ids["open_run_id"]}
    before = await api.pool.fetchrow(_CHANGES, caller.workspace_id)
    for action in actions:
        path = fill_path(action, cancelled if action.endswith("/rerun-failed") else ids)
        values = selection(action, ids)
        assert select(await console.http.get(path, params={**values, **own}), "#action"), action
        for csrf, headers in forgeries:
            response = await console.http.post(path, data={**values, **csrf}, headers=headers)
            assert response.status_code == 403, (action, headers)
    assert await api.pool.fetchrow(_CHANGES, caller.workspace_id) == before
    assert await api.pool.fetchval(_REFUSALS) == len(actions) * len(forgeries)


@pytest.mark.slow
async def test_other_workspaces_see_and_change_nothing(
    api: ApiHarness, caller: Caller, ids: dict[str, str]
) -> None:
    before = await api.pool.fetchrow(_CHANGES, caller.workspace_id)
    async with api.caller("theirs") as theirs, signed_in(api, theirs.workspace_id, subject="eve") as client:
        values = {**await csrf_of(client), "reason": "test", "status": "resolved"}
        for route in ROUTES:
            path = fill_path(route.path, ids)
            if ":" in route.path:
                for method in ("GET", "POST") if route.is_action else ("GET",):
                    response = await client.http.request(method, path, data=values)
                    assert response.status_code == 404, route.path
            elif path == "/advisories/article":
                assert (await client.http.get(f"{path}?subject=CVE-2099-1000")).status_code == 404
            elif path in SELECTIONS:
                response = await client.http.post(path, data={**values, **selection(path, ids)})
                assert response.status_code in (200, 404), path
            elif path != "/live":
                # Every workspace can tick that type of event in a notification rule.
                ours = r'acme\.test|alert\(1\)|(?<!"checkbox" name="type" value=")job\.failed'
                assert not re.search(ours, (await client.open(path)).text), path
    assert await api.pool.fetchrow(_CHANGES, caller.workspace_id) == before


async def test_members_cannot_gain_permissions_through_keys_or_scans(
    api: ApiHarness, console: ConsoleClient
) -> None:
    await api.pool.execute("UPDATE permission_groups SET permissions = '{workspace:admin,runs:write}'")
    for permission in ("*", "platform:admin", "worker:join", "secrets:write"):
        assert (
            await console.submit("/keys/new", {"name": "k", "permissions": permission})
        ).status_code == 403
    key_id = await api.pool.fetchval("SELECT id FROM api_keys")
    for verb in ("rotate", "revoke"):
        assert (await console.submit(f"/keys/{key_id}/{verb}")).status_code == 403
    assert "targets:write" in text_of(await console.submit("/runs/new", {"target": "new.test"}))
    assert not select(await console.open("/"), ".stats, .chart, table")
