"""Schedule updates, manual firings, and resolution of targets and definitions at firing time."""

import asyncio
from datetime import timedelta
from uuid import UUID

import httpx2
import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.core.schedule_spec import FiringOutcome
from runlane.db.connection import Pool
from runlane.registry.automation.firings import fire_now
from runlane.registry.runs.cancel import cancel_run
from tests.support.api_harness import assert_problem
from tests.support.registry.schedule_harness import ScheduleHarness, has_items, run_firing_worker
from tests.support.waiting import until

pytestmark = pytest.mark.integration


async def test_update_requires_the_current_etag_and_reaches_temporal(
    schedule_harness: ScheduleHarness,
) -> None:
    schedule = await schedule_harness.create(overlap="buffer_one")
    await schedule_harness.create("other")
    path = f"/v1/schedules/{schedule}"
    read = await schedule_harness.caller.http.get(path)

    async def edit(tag: str | None, **body: object) -> httpx2.Response:
        headers = {} if tag is None else {"If-Match": tag}
        return await schedule_harness.caller.http.patch(path, json=body, headers=headers)

    unconditional = await edit(None, cron="@daily")
    edited = await edit(read.headers["etag"], every_s=7200, name="often", priority="high")
    stale = await edit(read.headers["etag"], cron="@daily")
    invalid = await edit(edited.headers["etag"], cron="61 * * * *", scope={"targets": []})
    taken = await edit(edited.headers["etag"], name="other")
    await schedule_harness.relay()

    for response, status, code in (
        (unconditional, 428, "etag.required"),
        (stale, 412, "etag.stale"),
        (invalid, 422, "schedule.invalid"),
        (taken, 409, "schedule.duplicate"),
    ):
        assert_problem(response, status, code)
    assert invalid.json()["fields"].keys() == {"cron", "scope.targets"}
    shown = edited.json()
    assert (shown["name"], shown["spec"]["cron"], shown["spec"]["every_s"]) == ("often", None, 7200)
    assert (shown["run"]["scope"]["targets"], shown["run"]["priority"]) == (["lab.test"], "high")
    assert shown["version"] == read.json()["version"] + 1
    assert (await schedule_harness.describe(schedule)).spec.intervals[0].every == timedelta(hours=2)
    expected_at = await schedule_harness.api.pool.fetchval(
        "SELECT expected_at FROM schedules WHERE id = $1", UUID(schedule)
    )
    assert expected_at.isoformat().replace("+00:00", "Z") == shown["next_firings"][0]


async def test_manual_firing_of_a_paused_schedule_records_its_requester(
    schedule_harness: ScheduleHarness,
) -> None:
    schedule = await schedule_harness.create(overlap="skip")
    await schedule_harness.apply_action(schedule, "pause")
    path = f"/v1/schedules/{schedule}/run"
    once = {"Idempotency-Key": "now"}

    fired = (await schedule_harness.caller.http.post(path, json={"reason": "audit"}, headers=once)).json()
    again = (await schedule_harness.caller.http.post(path, json={"reason": "audit"}, headers=once)).json()
    open_one = (await schedule_harness.caller.http.post(path)).json()
    async with schedule_harness.api.caller("theirs") as other:
        cross_tenant = await other.http.post(path)

    assert fired == again
    assert (fired["outcome"], fired["requested_by"]) == ("ran", "test")
    assert (open_one["outcome"], open_one["run_id"]) == ("skipped", None)
    assert_problem(cross_tenant, 404, "schedule.not_found")
    history = await schedule_harness.list_firings(schedule)
    assert [(entry["outcome"], entry["run_id"]) for entry in history] == [
        ("ran", fired["run_id"]),
        ("skipped", None),
    ]
    run = (await schedule_harness.caller.http.get(f"/v1/runs/{fired['run_id']}")).json()
    assert (run["trigger"], run["created_by"]) == ("schedule", "test")
    assert await schedule_harness.events("operator.acted") == ["operator.acted"] * 2


async def test_buffered_manual_firing_runs_after_the_previous_run_ends(
    schedule_harness: ScheduleHarness,
) -> None:
    schedule = await schedule_harness.create(overlap="buffer_one")
    path = f"/v1/schedules/{schedule}/run"
    first = (await schedule_harness.caller.http.post(path)).json()
    second = (await schedule_harness.caller.http.post(path)).json()

    async def outcomes() -> list[object]:
        return [entry["outcome"] for entry in await schedule_harness.list_firings(schedule)]

    async with run_firing_worker(schedule_harness):
        await schedule_harness.relay()
        (await schedule_harness.caller.http.post(f"/v1/runs/{first['run_id']}/cancel")).raise_for_status()
        await schedule_harness.relay()
        await until(lambda: has_items(outcomes, ["ran", "ran"]))

    assert second["outcome"] == "buffered"
    assert [entry["requested_by"] for entry in await schedule_harness.list_firings(schedule)] == [
        "test",
        "test",
    ]


async def test_firing_does_not_deadlock_with_run_cancellation(
    schedule_harness: ScheduleHarness, pool: Pool
) -> None:
    schedule, workspace_id = (
        await schedule_harness.create(overlap="buffer_one"),
        schedule_harness.caller.workspace_id,
    )
    run_id = UUID((await schedule_harness.caller.http.post(f"/v1/schedules/{schedule}/run")).json()["run_id"])

    async with pool.acquire() as cancelling, pool.acquire() as firing, firing.transaction():
        async with cancelling.transaction():
            await cancelling.execute("SELECT FROM job_histories WHERE id = $1 FOR NO KEY UPDATE", run_id)
            fire = asyncio.create_task(fire_now(firing, workspace_id, UUID(schedule), AuditContext()))
            await until(lambda: pool.fetchval("SELECT pg_blocking_pids($1)", firing.get_server_pid()))
            await cancel_run(cancelling, workspace_id, run_id)
        fired = await fire

    assert fired.outcome is FiringOutcome.RAN


async def test_tags_are_resolved_at_firing_time(
    schedule_harness: ScheduleHarness,
) -> None:
    http = schedule_harness.caller.http
    old = {"text": "old.test,shop lab", "format": "csv"}
    await http.post("/v1/targets/import", json=old)
    schedule = await schedule_harness.create(scope={"tags": ["shop", "lab"]}, overlap="allow")
    await schedule_harness.api.pool.execute("UPDATE targets SET tags = '{}'")

    empty = await schedule_harness.fire(schedule, 0)
    body = {"text": "a.test,shop\nb.test,lab\nc.test,other", "format": "csv"}
    await http.post("/v1/targets/import", json=body)
    filled = await schedule_harness.fire(schedule, 1)

    assert empty.outcome is FiringOutcome.SKIPPED
    assert str(empty.reason).startswith("run.no_target")
    rows = await schedule_harness.api.pool.fetch(
        "SELECT t.value FROM run_targets r JOIN targets t ON t.id = r.target_id WHERE run_id = $1 ORDER BY 1",
        filled.run_id,
    )
    assert [row["value"] for row in rows] == ["a.test", "b.test"]


async def test_schedule_of_a_saved_definition_runs_its_newest_version(
    schedule_harness: ScheduleHarness,
) -> None:
    def saved(tool: str) -> dict[str, object]:
        return {"definition": {"name": "look", "jobs": {"a": {"run": tool}}}}

    await schedule_harness.caller.http.put("/v1/definitions", json=saved("dnsprobe"))
    schedule = await schedule_harness.create(definition="look", overlap="allow")
    first = await schedule_harness.fire(schedule, 0)
    await schedule_harness.caller.http.put("/v1/definitions", json=saved("portprobe"))
    second = await schedule_harness.fire(schedule, 1)

    versions = [
        await schedule_harness.api.pool.fetchval(
            "SELECT definition_version FROM job_histories WHERE id = $1", item.run_id
        )
        for item in (first, second)
    ]
    assert versions == [1, 2]


async def test_scheduled_run_scans_by_change_within_the_limits_of_its_schedule(
    schedule_harness: ScheduleHarness,
) -> None:
    http = schedule_harness.caller.http
    schedule = await schedule_harness.create(overlap="allow", exclude=[":23"], rate_per_s=500, exact=True)
    path = f"/v1/schedules/{schedule}"

    async def fire() -> tuple[object, ...]:
        run_id = UUID((await http.post(f"{path}/run")).json()["run_id"])
        limits = "SELECT exclusions, rate_per_s, is_exact, max_age_days FROM job_histories WHERE id = $1"
        [row] = await schedule_harness.api.pool.fetch(limits, run_id)
        return tuple(row)

    async def edit(**body: object) -> httpx2.Response:
        return await http.patch(path, json=body, headers={"If-Match": (await http.get(path)).headers["etag"]})

    assert await fire() == ([{"kind": "port", "value": "23"}], 500, True, 7)
    assert_problem(await edit(exclude=[":99999"]), 422, "schedule.invalid")
    await edit(exclude=[], rate_per_s=None, changed=False)
    assert await fire() == ([], None, True, None)


async def test_schedule_of_a_project_names_its_missing_target(schedule_harness: ScheduleHarness) -> None:
    http = schedule_harness.caller.http
    await http.post("/v1/projects", json={"name": "Shop", "rules": [{"kind": "domain", "value": "b.a.test"}]})
    body = {"name": "n", "definition": "builtin_only", "cron": "@daily", "scope": {"projects": ["Shop"]}}

    refused = await http.post("/v1/schedules", json=body)
    await http.post("/v1/targets", json={"value": "a.test"})

    assert "runlane target create b.a.test" in refused.json()["fields"]["scope.projects"]
    assert (await http.post("/v1/schedules", json=body)).status_code == 201
