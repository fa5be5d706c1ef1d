"""Target groups and tags, and runs that select targets by them."""

import asyncio
import json
from pathlib import Path
from uuid import UUID, uuid4

import httpx2
import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.inventory.targets.groups import delete_group
from runlane.registry.automation.schedules import NewSchedule, create_schedule
from runlane.registry.jobs.admission import admit_chunk
from runlane.registry.runs.start import MAX_INLINE_JOBS
from runlane.workspaces.service import create_workspace
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.waiting import until

pytestmark = pytest.mark.integration

MANY = 100_000

DEFINITION = {"name": "look", "jobs": {"names": {"run": "dnsprobe"}, "ports": {"run": "portprobe"}}}
"""One step over targets, one over their assets."""


SPEC = {
    "cron": "@daily", "every_s": None, "time_zone": "UTC", "jitter_s": 0, "overlap": "skip", "catch_up_s": 60,
    "ends_at": None,
}  # fmt: skip


async def create_group(caller: Caller, name: str = "shops", **keys: object) -> str:
    """Create a group and return its id."""
    response = await caller.http.post("/v1/target-groups", json={"name": name, **keys})
    assert response.status_code == 201, response.text
    return str(response.json()["id"])


async def change_members(
    caller: Caller, group_id: str, suffix: str = "", **members: object
) -> dict[str, object]:
    """Add or remove members and return the group."""
    response = await caller.http.post(f"/v1/target-groups/{group_id}/members{suffix}", json=members)
    assert response.status_code == 200, response.text
    return dict(response.json())


async def import_targets(caller: Caller, *lines: str) -> None:
    """Import targets and their tags from CSV lines."""
    body = {"text": "\n".join(lines), "format": "csv"}
    response = await caller.http.post("/v1/targets/import", json=body)
    assert response.json()["errors"] == [], response.text


async def list_values(caller: Caller, path: str) -> list[str]:
    """Return the target values from a list endpoint."""
    return [item["value"] for item in (await caller.http.get(path)).json()["items"]]


async def start_and_list_targets(caller: Caller, pool: Pool, **body: object) -> list[str]:
    """Start a run and return the values of its targets."""
    response = await caller.http.post("/v1/runs", json={"definition": DEFINITION, **body})
    assert response.status_code == 202, response.text
    rows = await pool.fetch(
        """SELECT t.value FROM run_targets r JOIN targets t ON t.id = r.target_id
           WHERE r.run_id = $1 ORDER BY 1""",
        UUID(response.json()["run_id"]),
    )
    return [row["value"] for row in rows]


async def is_done_or(task: asyncio.Task[httpx2.Response], pool: Pool, condition: str) -> bool:
    """Return whether a request has finished or a SQL condition is true."""
    return task.done() or bool(await pool.fetchval(condition))


async def test_group_contains_explicit_members_and_tag_matches(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await import_targets(caller, "a.test,prod eu", "b.test,prod", "c.test,prod eu", "d.test,lab")
    shops = await create_group(caller, tags=["prod", "eu"])
    added = await change_members(caller, shops, values=["D.test."], targets=[])
    again = await change_members(caller, shops, values=["d.test"])
    removed = await change_members(caller, shops, "/remove", values=["d.test", "nowhere.test"])
    await change_members(caller, shops, tags=["lab"])

    assert (added["changed"], again["changed"], removed["changed"]) == (1, 0, 1)
    assert (added["members"], added["targets"], removed["targets"]) == (1, 3, 2)
    assert await list_values(caller, f"/v1/target-groups/{shops}/targets?sort=value") == [
        "a.test",
        "c.test",
        "d.test",
    ]
    assert await start_and_list_targets(caller, pool, groups=["shops"]) == ["a.test", "c.test", "d.test"]
    events = await pool.fetch("SELECT type FROM outbox WHERE type LIKE 'asset_group.%' ORDER BY id")
    assert [row["type"] for row in events] == ["asset_group.created", *["asset_group.updated"] * 3]


async def test_run_selects_the_union_of_targets_groups_and_tags(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await import_targets(caller, "a.test,prod", "b.test,lab", "c.test,eu", "d.test,lab")
    single = await api.add_target(caller, "single.test")
    shops = await create_group(caller)
    await change_members(caller, shops, values=["c.test", "a.test"])
    await pool.execute("UPDATE targets SET deleted_at = clock_timestamp() WHERE value = 'd.test'")

    mixed = await start_and_list_targets(caller, pool, targets=[single], groups=[shops], tags=["lab", "prod"])
    later = await start_and_list_targets(caller, pool, groups=["shops"])

    assert mixed == ["a.test", "b.test", "c.test", "single.test"]
    assert later == ["a.test", "c.test"]


async def test_run_without_targets_is_rejected(caller: Caller) -> None:
    await create_group(caller, "empty", tags=["nobody"])

    cases = [
        ({"groups": ["empty"]}, 422, "run.no_target"),
        ({"tags": ["nobody"]}, 422, "run.no_target"),
        ({}, 422, "run.no_target"),
        ({"groups": ["unknown"]}, 404, "group.not_found"),
        ({"targets": [str(uuid4())], "tags": ["nobody"]}, 404, "target.not_found"),
    ]

    for body, status, code in cases:
        response = await caller.http.post("/v1/runs", json={"definition": DEFINITION, **body})
        assert_problem(response, status, code)


async def test_tag_update_applies_to_the_whole_selection(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    await import_targets(caller, "a.test,prod", "b.test,lab", "c.test,other", "d.test,eu lab")
    shops = await create_group(caller)
    await change_members(caller, shops, values=["b.test", "d.test"])
    async with api.caller("theirs") as other_tenant:
        await import_targets(other_tenant, "theirs.test,prod")
    body = {"tags": ["prod"], "groups": ["shops"], "add": ["eu"], "remove": ["prod", "lab"]}

    done = [(await caller.http.post("/v1/targets/tags", json=body)).json()["changed"] for _ in range(2)]
    many = [f"t{number}" for number in range(20)]
    full = await caller.http.post("/v1/targets/tags", json={"tags": ["eu"], "add": many})
    nothing = await caller.http.post("/v1/targets/tags", json={"add": ["x"]})

    assert done == [3, 0]
    assert_problem(full, 422, "targets.tags")
    assert_problem(nothing, 422, "targets.none")
    rows = await pool.fetch("SELECT value, tags FROM targets ORDER BY value")
    assert [tuple(row) for row in rows] == [
        ("a.test", ["eu"]),
        ("b.test", ["eu"]),
        ("c.test", ["other"]),
        ("d.test", ["eu"]),
        ("theirs.test", ["prod"]),
    ]


async def test_groups_are_isolated_between_workspaces(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    target_id = await api.add_target(caller, "ours.test")
    shops = await create_group(caller)
    async with api.caller("theirs") as other_tenant:
        await import_targets(other_tenant, "theirs.test,prod")
        responses = [
            await other_tenant.http.get(f"/v1/target-groups/{shops}"),
            await other_tenant.http.get(f"/v1/target-groups/{shops}/targets"),
            await other_tenant.http.post(f"/v1/target-groups/{shops}/members", json={"tags": ["prod"]}),
            await other_tenant.http.post(
                f"/v1/target-groups/{shops}/members/remove", json={"tags": ["prod"]}
            ),
            await other_tenant.http.patch(
                f"/v1/target-groups/{shops}", json={"name": "x"}, headers={"If-Match": '"1"'}
            ),
            await other_tenant.http.delete(f"/v1/target-groups/{shops}"),
            await other_tenant.http.post("/v1/runs", json={"definition": DEFINITION, "groups": [shops]}),
        ]
        foreign = await other_tenant.http.post(
            f"/v1/target-groups/{await create_group(other_tenant)}/members", json={"targets": [target_id]}
        )
        listed = (await other_tenant.http.get("/v1/target-groups")).json()["items"]

    for response in responses:
        assert_problem(response, 404, "group.not_found")
    assert_problem(foreign, 404, "target.not_found")
    assert [item["id"] != shops for item in listed] == [True]
    await change_members(caller, shops, tags=["prod"])
    assert await pool.fetchval("SELECT count(*) FROM target_group_members") == 0


async def test_update_requires_the_current_version_and_keeps_references(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await import_targets(caller, "a.test,prod")
    shops = await create_group(caller)
    await create_group(caller, "other")
    path = f"/v1/target-groups/{shops}"
    tag = (await caller.http.get(path)).headers["etag"]
    window = {"starts_at": "2099-01-01T00:00Z", "ends_at": "2099-01-02T00:00Z", "group": "shops"}
    created = await caller.http.post("/v1/blackouts", json=window)

    unconditional = await caller.http.patch(path, json={"tags": ["prod"]})
    edited = await caller.http.patch(
        path, json={"name": "stores", "tags": ["prod"]}, headers={"If-Match": tag}
    )
    stale = await caller.http.patch(path, json={"tags": []}, headers={"If-Match": tag})
    taken = await caller.http.patch(
        path, json={"name": "other"}, headers={"If-Match": edited.headers["etag"]}
    )
    used = await caller.http.delete(path)
    await caller.http.delete(f"/v1/blackouts/{created.json()['id']}")
    deleted = await caller.http.delete(path)

    assert_problem(unconditional, 428, "etag.required")
    assert_problem(stale, 412, "etag.stale")
    assert_problem(taken, 409, "group.duplicate")
    assert_problem(used, 409, "group.in_use")
    assert (edited.json()["name"], edited.json()["targets"], edited.headers["etag"]) == ("stores", 1, '"2"')
    assert created.json()["group_id"] == shops
    assert deleted.status_code == 200
    assert await list_values(caller, "/v1/targets") == ["a.test"]


async def test_names_that_look_like_ids_are_rejected(caller: Caller, pool: Pool) -> None:
    """Otherwise a group named after another group's id could be scanned in its place."""
    shops = await create_group(caller)
    schedule = {"definition": "domain_discovery", "groups": [shops], "cron": "@daily"}

    for name in (shops, shops.upper(), shops.replace("-", ""), "@last"):
        definition = {"definition": {**DEFINITION, "name": name}}
        edited = await caller.http.patch(
            f"/v1/target-groups/{shops}", json={"name": name}, headers={"If-Match": '"1"'}
        )
        for response in (
            edited,
            await caller.http.post("/v1/target-groups", json={"name": name}),
            await caller.http.put("/v1/definitions", json=definition),
            await caller.http.post("/v1/schedules", json={"name": name, **schedule}),
        ):
            assert_problem(response, 422, "name.ambiguous")
        async with pool.acquire() as conn, conn.transaction():
            with pytest.raises(Invalid):
                await create_workspace(conn, name)


async def test_group_deletion_is_serialized_with_new_references(caller: Caller, pool: Pool) -> None:
    shops, stores = await create_group(caller), await create_group(caller, "stores")
    run: dict[str, object] = {
        "definition": DEFINITION,
        "groups": ["shops"],
        "targets": [],
        "tags": [],
        "config": {},
        "priority": "high",
    }
    schedule = NewSchedule(caller.workspace_id, "nightly", run, SPEC)
    window = {"starts_at": "2099-01-01T00:00Z", "ends_at": "2099-01-02T00:00Z", "group": "stores"}
    waits = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)"

    async with pool.acquire() as conn, conn.transaction():
        await create_schedule(conn, schedule, AuditContext())
        deleting = asyncio.create_task(caller.http.delete(f"/v1/target-groups/{shops}"))
        await until(lambda: is_done_or(deleting, pool, waits))
    async with pool.acquire() as conn, conn.transaction():
        await delete_group(conn, caller.workspace_id, UUID(stores))
        creating = asyncio.create_task(caller.http.post("/v1/blackouts", json=window))
        await until(lambda: is_done_or(creating, pool, waits))

    assert_problem(await deleting, 409, "group.in_use")
    assert_problem(await creating, 404, "group.not_found")


@pytest.mark.slow
async def test_run_with_100000_targets_is_prepared_in_chunks(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    await pool.execute(
        """INSERT INTO targets (workspace_id, kind, value, tags)
           SELECT $1, 'domain', 'h' || n || '.lab.test', '{big}' FROM generate_series(1, $2) n""",
        caller.workspace_id,
        MANY,
    )
    shops = await create_group(caller, "big")
    added = await change_members(caller, shops, tags=["big"])

    response = await caller.http.post("/v1/runs", json={"definition": DEFINITION, "groups": ["big"]})
    assert response.status_code == 202, response.text
    run_id = UUID(response.json()["run_id"])
    shown = (await caller.http.get(f"/v1/runs/{run_id}")).json()
    assets = await pool.fetchval("SELECT count(*) FROM assets")
    async with pool.acquire() as conn:
        await pool.execute(  # mark all but the last targets as prepared
            """UPDATE run_targets SET is_new = false WHERE run_id = $1 AND target_id NOT IN
                 (SELECT target_id FROM run_targets WHERE run_id = $1 ORDER BY target_id DESC LIMIT 1500)""",
            run_id,
        )
        chunks = [await admit_chunk(conn, run_id, "ports") for _ in range(4)]

    assert (added["changed"], added["targets"]) == (MANY, MANY)
    assert (shown["targets_total"], len(shown["targets"])) == (MANY, 1_000)
    assert assets == MAX_INLINE_JOBS
    assert [(chunk.jobs, chunk.is_done) for chunk in chunks] == [
        (0, False), (0, False), (1_000, False), (1_000, False),
    ]  # fmt: skip
    assert await pool.fetchval("SELECT count(*) FROM run_targets WHERE is_new") == 0
    assert await pool.fetchval("SELECT max(created_at) < min(scope_as_of) FROM assets, run_steps")
    payloads = await pool.fetchval("SELECT max(length(payload::text)) FROM commands")
    assert payloads < 1_000


async def test_cli_manages_groups_schedules_and_blackouts(
    api: ApiHarness, caller: Caller, tmp_path: Path
) -> None:
    await import_targets(caller, "a.test,prod", "b.test,lab", "c.test,lab")
    (tmp_path / "members.txt").write_text("b.test\n\n")

    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        done = [
            await terminal.run(*command.split(), "--json")
            for command in (
                "target group create shops --tag prod",
                "target group add shops --file members.txt",
                "target group targets shops --sort value",
                "target tag eu ^prod --group shops",
                "run start --group shops --definition domain_discovery",
                "schedule create nightly --group shops --tag lab --cron @daily",
                "schedule update nightly --every 7200 --name often",
                "schedule run often",
                "policy blackout once 2099-01-01T00:00:00Z 2099-01-02T00:00:00Z --group shops --cancel",
                "target group update shops --name stores --no-tags",
                "run plan --tag lab",
            )
        ]
        nothing = await terminal.run("run", "start")

    assert [item.code for item in done] == [0] * len(done), [item.err for item in done]
    responses = [json.loads(item.out) for item in done]
    _, added, inside, retagged, _, _, edited, firing, window, renamed, plan = responses
    assert (added["changed"], added["targets"]) == (1, 2)
    assert [item["value"] for item in inside["items"]] == ["a.test", "b.test"]
    assert retagged["changed"] == 2
    assert (edited["name"], edited["spec"]["every_s"], edited["spec"]["cron"]) == ("often", 7200, None)
    assert (firing["outcome"], firing["requested_by"]) == ("ran", "test")
    assert (window["group_id"], window["policy"]) == (renamed["id"], "cancel")
    assert (renamed["name"], renamed["targets"]) == ("stores", 1)
    assert plan["steps"][0]["jobs"] == 2
    assert nothing.code == 2
