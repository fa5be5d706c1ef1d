"""The group of an invitation that names none."""

import pytest

from tests.support.api_harness import Caller

pytestmark = pytest.mark.integration


async def test_new_invitation_is_for_a_viewer_and_a_renewed_one_keeps_its_group(caller: Caller) -> None:
    groups = []
    for fields in ({}, {"group": "analysts"}, {}):
        invited = await caller.http.post("/v1/members", json={"email": "bo@acme.test", **fields})
        groups.append((await caller.http.get(f"/v1/members/{invited.json()['id']}")).json()["group"])

    assert groups == ["viewers", "analysts", "analysts"]
