"""Statistics and summaries through the API and CLI."""

import pytest

from lanes.tasks import summaries
from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane.workspaces.api_keys import NewKey, Permission, check_pepper, create_key
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.bus.inboxes import failed
from tests.support.bus.projections import project_events

pytestmark = pytest.mark.integration


async def test_statistics_and_summaries_are_scoped_to_the_workspace(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    target = await api.add_target(caller)
    run = await api.start_run(caller, target)
    await project_events(pool, [failed(caller.workspace_id) for _ in range(3)])
    await pool.execute(
        "INSERT INTO target_summaries (workspace_id, target_id, last_run_id) VALUES ($1, $2, $3)",
        caller.workspace_id,
        target,
        run,
    )

    fresh = (await caller.http.get("/v1/workspace/summary")).json()
    await summaries.refresh_stale(pool)
    found = (await caller.http.get("/v1/statistics", params={"metric": "jobs", "days": 2})).json()["items"]
    summary = (await caller.http.get("/v1/workspace/summary")).json()
    own = (await caller.http.get(f"/v1/targets/{target}/summary")).json()

    assert [(row["metric"], row["kind"], row["value"]) for row in found] == [("jobs.failed", "counter", 3)]
    assert fresh["stale_since"] is not None
    assert (summary["targets"], summary["hosts"], summary["runs_open"], summary["stale_since"]) == (
        1,
        1,
        1,
        None,
    )
    assert (summary["today"]["jobs.failed"], summary["today"]["jobs.created"]) == (3, 0)
    assert own["findings"] == {"info": 0, "low": 0, "medium": 0, "high": 0, "critical": 0}
    assert (own["hosts"], own["last_run"]["run_id"]) == (1, run)

    async with api.caller("theirs") as other_tenant:
        assert (await other_tenant.http.get("/v1/statistics", params={"metric": "jobs"})).json() == {
            "items": []
        }
        assert (await other_tenant.http.get("/v1/workspace/summary")).json()["targets"] == 0
        assert_problem(await other_tenant.http.get(f"/v1/targets/{target}/summary"), 404, "target.not_found")
    async with api.caller_in(caller.workspace_id, ["jobs:read"]) as other:
        assert (await other.http.get("/v1/statistics")).status_code == 403


async def test_invalid_range_or_metric_is_rejected(caller: Caller) -> None:
    for params in ({"days": 401}, {"days": 0}, {"by": "hour"}, {"until": "never"}, {"x": 1}):
        assert_problem(await caller.http.get("/v1/statistics", params=params), 422, "request.invalid")
    unknown = await caller.http.get("/v1/statistics", params={"metric": "job"})
    assert_problem(unknown, 422, "statistic.unknown")


async def test_summary_rebuild_requires_a_platform_key(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    target = await api.add_target(caller)
    path = "/v1/platform/summaries/rebuild"
    pepper = check_pepper(settings.key_pepper.get_secret_value())
    async with pool.acquire() as conn, conn.transaction():
        key = await create_key(conn, NewKey("ops", None, [Permission.PLATFORM_ADMIN]), pepper)

    assert (await caller.http.post(path)).status_code == 403
    async with api.client(key.plaintext) as ops:
        for _ in range(2):
            assert (await ops.post(path)).json() == {"marked": 1}
    await summaries.refresh_stale(pool)

    own = (await caller.http.get(f"/v1/targets/{target}/summary")).json()
    assert (own["stale_since"], own["refreshed_at"] is not None) == (None, True)
