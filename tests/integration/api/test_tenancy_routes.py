"""Tenant isolation of every operation in the OpenAPI document.

New routes are covered automatically. A new resource type must be added to `tests.support.api_resources`.
"""

from collections.abc import Mapping

import httpx2
import pytest

from tests.support.api_harness import ApiHarness, Caller
from tests.support.api_resources import (
    create_resources,
    operations,
)

pytestmark = pytest.mark.integration


BODIES: Mapping[str, dict[str, object]] = {
    "/v1/findings/{finding_id}/status": {"status": "accepted", "reason": "mine"},
    "/v1/integrations/{integration_id}": {"name": "mine"},
    "/v1/integrations/{integration_id}/replay": {"since": "2999-01-01T00:00Z"},
    "/v1/integrations/{integration_id}/backfill": {"since": "2999-01-01T00:00Z"},
    "/v1/target-groups/{group_id}": {"name": "mine"},
    "/v1/target-groups/{group_id}/members": {"values": ["x.test"]},
    "/v1/target-groups/{group_id}/members/remove": {"values": ["x.test"]},
    "/v1/jobs/{job_id}/priority": {"priority": "high"},
    "/v1/members/{member_id}/group": {"group": "viewers"},
    "/v1/networks/{network_id}": {"name": "mine"},
    "/v1/projects/{project_id}": {"name": "mine"},
    "/v1/runs/{run_id}/priority": {"priority": "high"},
    "/v1/runs/{run_id}/steps/{step_id}/priority": {"priority": "high"},
    "/v1/schedules/{schedule_id}": {"name": "mine"},
    "/v1/targets/{target_id}/network": {"network": None},
}
MAKES_ITS_OWN = {("PUT", "/v1/secrets/{name}")}
NOT_A_DOCUMENT = {
    "/v1/jobs/{job_id}/tail",
    "/v1/screenshots/{screenshot_id}/image",
    "/v1/jobs/{job_id}/result",
}
"""Routes that return no JSON document, even to the owner."""


ENDLESS = {"/v1/events/stream", "/v1/notifications/stream"}
"""Covered by `test_streams`."""


async def call(caller: Caller, method: str, path: str, ids: Mapping[str, str]) -> httpx2.Response:
    """Call an operation with the given resource ids."""
    headers = {"If-Match": '"1"'} if method == "PATCH" else {}
    body = BODIES.get(path, {}) if method not in {"GET", "DELETE"} else None
    return await caller.http.request(method, path.format_map(ids), json=body, headers=headers)


async def test_operations_reject_ids_of_another_workspace(api: ApiHarness) -> None:
    async with api.caller("ours") as ours, api.caller("theirs") as theirs:
        ids = await create_resources(api, theirs)
        named = [entry for entry in operations(api) if "{" in entry[1] and entry not in MAKES_ITS_OWN]
        responses = {(method, path): await call(ours, method, path, ids) for method, path in named}
        owned = {
            path: (await call(theirs, "GET", path, ids)).status_code
            for method, path in named
            if method == "GET" and path not in NOT_A_DOCUMENT
        }

    wrong = {
        entry: response.text
        for entry, response in responses.items()
        if response.status_code != (403 if entry[1].startswith("/v1/platform/") else 404)
    }
    assert not wrong
    assert len(named) > 40
    assert set(owned.values()) == {200}, owned


async def test_lists_hide_resources_of_another_workspace(api: ApiHarness) -> None:
    async with api.caller("ours") as ours, api.caller("theirs") as theirs:
        ids = await create_resources(api, theirs)
        listed_by = {path for method, path in operations(api) if method == "GET" and "{" not in path}
        paths = sorted(listed_by - ENDLESS)
        hidden = {path: (await ours.http.get(path)).text for path in paths}
        shown = "".join([(await theirs.http.get(path)).text for path in paths])

    unlisted = ("revision", "screenshot_id", "step_id", "delivery_id", "lane")
    listed = set(ids.values()) - {ids[name] for name in unlisted}
    assert not [thing for thing in listed if thing not in shown]
    assert not [(path, thing) for path, text in hidden.items() for thing in listed if thing in text]
