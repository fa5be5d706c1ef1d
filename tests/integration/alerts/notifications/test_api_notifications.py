"""The notifications API: inboxes, rules and mutes."""

from uuid import UUID, uuid4

import pytest

from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.bus.inboxes import add_key, notify, scan_failed

pytestmark = pytest.mark.integration

ROOT = "/v1/notifications"


async def test_recipient_lists_counts_and_marks_only_its_own_inbox(
    api: ApiHarness, caller: Caller, settings: Settings, pool: Pool
) -> None:
    key = await add_key(pool, settings, caller.workspace_id, "ann")
    await notify(pool, [scan_failed(caller.workspace_id) for _ in range(5)])
    async with api.client(key) as ann:
        page = (await ann.get(ROOT, params={"limit": 3})).json()
        rest = (await ann.get(ROOT, params={"limit": 3, "after": page["next"]})).json()
        rows = page["items"] + rest["items"]
        ids = [row["id"] for row in rows]
        assert len(set(ids)) == 5
        assert rest["next"] is None
        assert rows[0]["text"].startswith("Scan of")

        assert (await ann.post(f"{ROOT}/read", json={"ids": ids[:1]})).json() == {"changed": 1}
        assert (await ann.post(f"{ROOT}/read", json={"ids": ids[:2]})).json() == {"changed": 1}
        assert (await ann.get(f"{ROOT}/count")).json() == {"unread": 3}
        upto = {"all": True, "up_to": ids[3]}
        assert (await ann.post(f"{ROOT}/read", json=upto)).json() == {"changed": 2}
        unread = (await ann.get(ROOT, params={"unread": "true"})).json()["items"]
        assert [row["id"] for row in unread] == [ids[2]]
        assert (await ann.post(f"{ROOT}/unread", json={"ids": ids[:1]})).json() == {"changed": 1}
        assert (await ann.post(f"{ROOT}/read", json={"all": True})).json() == {"changed": 2}

        # The other recipient has its own unread copies and cannot mark Ann's.
        assert (await caller.http.get(f"{ROOT}/count")).json() == {"unread": 5}
        assert (await caller.http.post(f"{ROOT}/read", json={"ids": ids})).json() == {"changed": 0}
        assert_problem(await ann.post(f"{ROOT}/read", json={}), 422, "request.invalid")


async def test_notifications_are_isolated_between_workspaces(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await notify(pool, [scan_failed(caller.workspace_id)])
    (mine,) = (await caller.http.get(ROOT)).json()["items"]
    async with api.caller("theirs") as other_tenant:  # its key has the same name
        assert (await other_tenant.http.get(ROOT)).json()["items"] == []
        assert (await other_tenant.http.post(f"{ROOT}/read", json={"ids": [mine["id"]]})).json() == {
            "changed": 0
        }


async def test_rules_are_replaced_by_name_and_deletion_restores_the_default(
    caller: Caller, pool: Pool
) -> None:
    async def names() -> list[tuple[str, bool]]:
        rows = (await caller.http.get(f"{ROOT}/rules")).json()["items"]
        return [(row["name"], row["id"] is None) for row in rows]

    assert await names() == [("default", True)]
    body = {
        "name": "ours",
        "types": ["vulnerability.*", "target.scan.failed"],
        "min_severity": "low",
        "recipients": ["test"],
    }
    first = await caller.http.put(f"{ROOT}/rules", json=body)
    again = await caller.http.put(f"{ROOT}/rules", json=body | {"min_severity": "medium"})
    assert (first.status_code, again.status_code) == (200, 200), again.text
    assert first.json()["id"] == again.json()["id"]
    assert (again.json()["min_severity"], again.json()["types"]) == ("medium", body["types"])
    own = (await caller.http.put(f"{ROOT}/rules", json={"name": "default", "enabled": False})).json()
    assert await names() == [("default", False), ("ours", False)]

    removed = await caller.http.delete(f"{ROOT}/rules/{own['id']}")
    assert removed.status_code == 200
    assert await names() == [("default", True), ("ours", False)]
    assert_problem(await caller.http.delete(f"{ROOT}/rules/{own['id']}"), 404, "notification_rule.not_found")
    audited = await pool.fetch(
        "SELECT data ->> 'action' AS action FROM outbox WHERE data ? 'action' ORDER BY id"
    )
    assert [row["action"] for row in audited] == ["notification.rule.save"] * 3 + ["notification.rule.remove"]


async def test_rule_that_can_never_match_is_rejected(caller: Caller) -> None:
    for body, status, code in (
        ({"types": ["job.created"]}, 422, "filter.no_match"),
        ({"types": ["no.such"]}, 422, "filter.no_match"),
        ({"types": ["notification.*"]}, 422, "filter.no_match"),
        ({"recipients": ["nobody"]}, 422, "notification.recipient"),
        ({"min_severity": "none"}, 422, "request.invalid"),
        ({"scope": {"targets": [str(UUID(int=1))]}}, 404, "target.not_found"),
    ):
        assert_problem(await caller.http.put(f"{ROOT}/rules", json={"name": "x", **body}), status, code)


async def test_mute_is_listed_until_deleted(caller: Caller) -> None:
    created = await caller.http.post(
        f"{ROOT}/mutes", json={"rule": "default", "for_s": 3_600, "reason": "move"}
    )
    assert created.status_code == 201, created.text
    (listed,) = (await caller.http.get(f"{ROOT}/mutes")).json()["items"]
    assert (listed["rule"], listed["reason"], listed["types"]) == ("default", "move", [])

    for body, status, code in (
        ({"rule": "none", "for_s": 60}, 404, "notification_rule.not_found"),
        ({"types": ["job.created"], "for_s": 60}, 422, "filter.no_match"),
        ({"scope": {"targets": [str(uuid4())]}, "for_s": 60}, 404, "target.not_found"),
        ({"for_s": 60}, 422, "request.invalid"),
        ({"types": ["job.*"], "for_s": 1}, 422, "request.invalid"),
    ):
        assert_problem(await caller.http.post(f"{ROOT}/mutes", json=body), status, code)
    assert (await caller.http.delete(f"{ROOT}/mutes/{listed['id']}")).status_code == 200
    assert (await caller.http.get(f"{ROOT}/mutes")).json()["items"] == []
    gone = await caller.http.delete(f"{ROOT}/mutes/{listed['id']}")
    assert_problem(gone, 404, "notification_mute.not_found")


async def test_inbox_and_rules_need_their_permissions(api: ApiHarness, caller: Caller) -> None:
    async with api.caller_in(caller.workspace_id, ["notifications:read"]) as reader:
        assert (await reader.http.get(f"{ROOT}/rules")).status_code == 200
        assert_problem(await reader.http.put(f"{ROOT}/rules", json={"name": "x"}), 403, "key.permission")
    async with api.caller_in(caller.workspace_id, ["jobs:read"]) as other:
        assert_problem(await other.http.get(ROOT), 403, "key.permission")
