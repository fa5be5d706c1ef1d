"""Workers, releases and task names of one workspace leave the other workspaces alone."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import create_model

from runlane.db.connection import Pool
from runlane.registry.releases import model
from runlane.registry.releases.queries import list_releases
from runlane.work import triggers
from runlane.work.applications import register_kinds, remove_replaced
from runlane.work.registry import load_kinds, load_peer_kinds
from runlane.work.release_tasks import load_versions
from runlane_sdk import Workflow, task
from runlane_sdk._transport.protocol import TaskTypes
from runlane_sdk.kinds import KindSpec
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.factories import insert_workspace
from tests.support.registry.deployments import Shop, change
from tests.support.registry.fake_workers import FakeWorker
from tests.support.registry.task_steps import Runs
from tests.support.waiting import until
from tests.support.work.work_runner_harness import queue_worker
from tests.support.work.worker_credentials import grant_credential, open_worker_pool

pytestmark = pytest.mark.integration

BILLING = """
order = Workflow("order")

@order.step
def charge() -> None: note("charge")

@task
def mail(to: str) -> None: note("mail", to)
"""
UNRELATED = """
order = Workflow("order")

@order.step
def sort() -> None: note("sort")

@task
def mail(copies: int) -> None: note("mail", copies)
"""


@dataclass(frozen=True)
class Stage:
    """One workspace, whose workers have a credential for it alone."""

    shop: Shop
    url: str

    async def serve(self, version: str, source: str) -> None:
        await self.shop.serve(version, source, database_worker_url=self.url)

    async def run(self, **mail: object) -> list[list[Any]]:
        """Start some runs and a task, and return what has been executed since."""
        before = len(self.shop.effects)
        for run_id in [await self.shop.start() for _ in range(3)]:
            assert await self.shop.finish(run_id) == "completed"
        await self.shop.runs.post("work-items", items=[{"kind": "shop.mail", "payload": mail}])
        await until(lambda: len(self.shop.effects) >= before + 4)
        return self.shop.effects[before:]

    async def list_releases(self) -> dict[str, bool]:
        found = (await self.shop.runs.caller.http.get("/v1/releases")).json()["items"]
        return {each["name"]: each["is_current"] for each in found}


@pytest.fixture
async def stages(shop: Shop, api: ApiHarness, tmp_path: Path) -> AsyncIterator[tuple[Stage, Stage]]:
    async with api.caller("staging") as other:
        (tmp_path / "staging").mkdir()
        runs = Runs(api, other, replace(shop.runs.harness, workspace_id=other.workspace_id))
        staging = Shop(runs, tmp_path / "staging")
        owner = api.settings.database_url
        yield (
            Stage(shop, await grant_credential(owner, "production", [shop.runs.caller.workspace_id])),
            Stage(staging, await grant_credential(owner, "staging", [other.workspace_id])),
        )
        await staging.stop()


@pytest.mark.core
async def test_two_workspaces_deploy_and_roll_back_different_releases(stages: tuple[Stage, Stage]) -> None:
    production, staging = stages
    await production.serve("41", BILLING)
    await staging.serve("41", BILLING)
    await staging.serve("42", change(BILLING, ('note("charge")', 'note("charge twice")')))

    assert await production.run(to="a") == [*[["41", "charge"]] * 3, ["41", "mail", "a"]]
    assert await staging.run(to="b") == [*[["42", "charge twice"]] * 3, ["42", "mail", "b"]]
    assert await production.list_releases() == {"shop@41": True}

    await production.serve("43", BILLING)
    await staging.shop.roll_back("41")
    assert {version for version, *_ in await staging.run(to="c")} == {"41"}
    assert {version for version, *_ in await production.run(to="d")} == {"43"}
    assert await production.list_releases() == {"shop@41": False, "shop@43": True}
    body = {"application": "shop", "to": "42"}
    refused = await production.shop.runs.caller.http.post("/v1/releases/rollback", json=body)
    assert_problem(refused, 404, "release.not_found")
    assert [len(each.shop.effects) for each in stages] == [8, 8]


@pytest.mark.ci
async def test_unrelated_applications_share_all_their_names(stages: tuple[Stage, Stage]) -> None:
    production, staging = stages
    await production.serve("1", BILLING)
    await staging.serve("1", UNRELATED)

    assert await production.run(to="a") == [*[["1", "charge"]] * 3, ["1", "mail", "a"]]
    assert await staging.run(copies=2) == [*[["1", "sort"]] * 3, ["1", "mail", 2]]
    assert await staging.list_releases() == {"shop@1": True}
    http = production.shop.runs.caller.http
    call = {"kind": "shop.mail", "payload": {"copies": 2}}
    assert_problem(await http.post("/v1/work-items", json={"items": [call]}), 422, "work.payload")
    assert len((await http.get("/v1/queue-workers")).json()["items"]) == 1


def load(revision: str, scope: list[UUID] | None = None, **options: Any) -> FakeWorker:
    flow = Workflow("billing", **options)
    flow.wait(f"v{revision}", "1s")
    return FakeWorker(uuid4().hex, "shop", revision, ["shop"], [flow.spec], scope=scope)


async def deploy(pool: Pool, *workers: FakeWorker) -> dict[str, str]:
    """Let workers send a heartbeat, and return the release of each workspace that has the workflow."""
    for worker in workers:
        async with pool.acquire() as conn, conn.transaction():
            await worker.renew(conn)
    rows = await pool.fetch(
        """SELECT s.name, d.release FROM workflow_definitions d JOIN workspaces s ON s.id = d.workspace_id
           WHERE d.deleted_at IS NULL"""
    )
    return {name: release.removeprefix("shop@") for name, release in rows}


@pytest.mark.parametrize("default", [1e17, 1e300, -0.0])
async def test_api_deploys_the_declaration_exactly_as_the_worker_has_loaded_it(
    pool: Pool, workspace_id: UUID, default: float
) -> None:
    flow = Workflow("billing", create_model("Input", limit=(float, default)))
    flow.wait("pause", "1s")

    await deploy(pool, FakeWorker("worker", "shop", "1", ["shop"], [flow.spec]))

    digests = await pool.fetchval("SELECT digests FROM worker_releases")
    assert digests == [model.declare("shop", ["shop"], flow.spec)["digest"]]


async def test_release_for_staging_spares_production_even_with_a_credential_for_both(
    api: ApiHarness, caller: Caller
) -> None:
    await insert_workspace(api.pool, "staging")
    first, second = load("41", workspace="ours"), load("42", workspace="staging")

    assert await deploy(api.pool, first, second, first) == {"ours": "41", "staging": "42"}
    assert "stays current" in await api.pool.fetchval("SELECT error FROM parked_units")

    await caller.http.post("/v1/releases/rollback", json={"application": "shop", "to": "42"})
    assert await deploy(api.pool, first, second) == {"staging": "42"}


async def test_workflow_belongs_to_the_workspaces_of_its_credential(pool: Pool) -> None:
    _, b, c = [await insert_workspace(pool, name) for name in "abc"]

    assert await deploy(pool, load("1", [b, c])) == {"b": "1"}
    assert await deploy(pool, load("2", [b, c], workspace="*")) == {"b": "2", "c": "2"}
    assert "a" not in await deploy(pool, load("3", [c], workspace="a"))
    assert "has no workspace a" in str(await pool.fetch("SELECT error FROM parked_units"))


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize("order", [1, -1])
async def test_future_workspace_gets_the_release_that_is_current_elsewhere(
    api: ApiHarness, caller: Caller, is_rolled_back: bool, order: int
) -> None:
    workers = [load("1", workspace="*"), load("2", workspace="*")]
    await deploy(api.pool, *workers)
    if is_rolled_back:
        await caller.http.post("/v1/releases/rollback", json={"application": "shop"})
    await insert_workspace(api.pool, "new")

    current = "1" if is_rolled_back else "2"
    assert await deploy(api.pool, *workers[::order]) == {"ours": current, "new": current}


async def test_release_that_is_replaced_in_staging_can_still_be_promoted(pool: Pool) -> None:
    production, staging = [[await insert_workspace(pool, name)] for name in ("production", "staging")]
    await deploy(pool, load("1", production), load("2", staging), load("3", staging))

    assert await deploy(pool, load("2", production)) == {"production": "2", "staging": "3"}


async def test_release_that_is_replaced_under_another_credential_is_deployed_in_a_later_workspace(
    pool: Pool,
) -> None:
    staging = [await insert_workspace(pool, "staging")]
    await deploy(pool, load("2", staging), load("3", staging))
    production = [await insert_workspace(pool, "production")]

    assert await deploy(pool, load("1", production), load("2", production)) == {
        "production": "2",
        "staging": "3",
    }


async def test_workflow_is_scheduled_removed_and_revived_only_in_its_own_workspace(pool: Pool) -> None:
    a, b = [await insert_workspace(pool, name) for name in "ab"]
    workers = [load("1", [each], cron="0 6 * * *") for each in (a, b)]
    scheduled = "SELECT ARRAY(SELECT workspace_id FROM schedules WHERE deleted_at IS NULL ORDER BY 1)"
    saved = "SELECT array_agg(id) FROM workflow_definitions WHERE workspace_id = $1"
    await deploy(pool, *workers)
    definitions = await pool.fetchval(saved, a)
    assert await pool.fetchval(scheduled) == [a, b]
    async with pool.acquire() as conn:
        (release,) = await list_releases(conn, a, is_complete=True)
    assert release.workers == [workers[0].worker]

    assert await deploy(pool, replace(load("2", [b]), workflows=[])) == {"a": "1"}
    assert await pool.fetchval(scheduled) == [a]

    assert await deploy(pool, replace(load("2", [a]), workflows=[]), load("3", [a])) == {"a": "3"}
    assert await pool.fetchval(saved, a) == definitions


async def test_versions_of_a_task_belong_to_one_application_in_one_workspace(pool: Pool) -> None:
    a, b = [await insert_workspace(pool, name) for name in "ab"]
    for workspace_id, release in ((a, "shop@1"), (b, "shop@2"), (a, "shop@2"), (a, "crm@3"), (b, "shop@1")):
        application, revision = release.split("@")
        tasks = {"mail": TaskTypes(signature=revision)}
        await deploy(
            pool, FakeWorker(uuid4().hex, application, revision, [application], [], tasks, [workspace_id])
        )

    async with pool.acquire() as conn:
        found = await load_versions(conn, [a, b], "shop", ["mail"])

    assert {key: [each.release for each in versions] for key, versions in found.items()} == {
        (a, "mail"): ["shop@1", "shop@2"],
        (b, "mail"): ["shop@2", "shop@1"],
    }


def declare(**options: Any) -> KindSpec:
    @task(name="nightly", **options)
    def nightly() -> None: ...

    return nightly.kind.spec.model_copy(update={"application": "shop"})


async def test_periodic_task_runs_in_each_credentials_own_workspace(api: ApiHarness) -> None:
    ids = {name: await insert_workspace(api.pool, name) for name in ("first", "production", "staging")}
    later = datetime.now(UTC) + timedelta(minutes=2)
    for name in ("production", "staging"):
        pool = await open_worker_pool(api.settings.database_url, name, [ids[name]])
        async with pool, pool.acquire() as conn, conn.transaction():
            await register_kinds(conn, [declare(cron="* * * * *")], name, scope=[ids[name]])
            assert await triggers.enqueue_scheduled(conn, later) == 1

    async with api.pool.acquire() as conn:
        assert await triggers.enqueue_scheduled(conn, later) == 0
    found = await api.pool.fetchval("SELECT array_agg(workspace_id ORDER BY workspace_id) FROM work_items")
    assert found == [ids["production"], ids["staging"]]


async def test_stopped_version_is_replaced_only_where_its_successor_serves(pool: Pool) -> None:
    a, b = [await insert_workspace(pool, name) for name in "ab"]
    async with pool.acquire() as conn:
        await register_kinds(conn, [declare(priority=1)], "old")
        await conn.execute("UPDATE work_kinds SET live_until = now() - interval '1 day'")

        await register_kinds(conn, [declare(priority=2)], "new", scope=[a])
        assert await conn.fetchval("SELECT workspace_ids FROM work_kinds WHERE worker = 'old'") == [b]
        assert [(await load_kinds(conn, each))["nightly"].priority for each in (a, b)] == [2, 1]

        await register_kinds(conn, [declare(priority=2)], "other", scope=[b])
        await remove_replaced(conn, "other")
        assert not await conn.fetchval("SELECT count(*) FROM work_kinds WHERE worker = 'old'")


async def test_limit_of_one_workspace_does_not_slow_a_worker_of_all(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn:
        await register_kinds(conn, [declare(concurrency=5)], "all")
        await register_kinds(conn, [declare(concurrency=9)], "loose", scope=[workspace_id])
        await register_kinds(conn, [declare(concurrency=1)], "strict", scope=[uuid4()])

        assert (await load_peer_kinds(conn, "all"))["nightly"].concurrency == 5
        assert (await load_peer_kinds(conn, "loose"))["nightly"].concurrency == 5


async def test_malformed_task_stops_no_other_workspace(pool: Pool, workspace_id: UUID) -> None:
    other = await insert_workspace(pool, "hostile")
    async with pool.acquire() as conn:
        await register_kinds(conn, [declare(cron="* * * * *")], "honest", scope=[workspace_id])
        await register_kinds(conn, [declare(cron="* * * * *")], "hostile", scope=[other])
        await conn.execute(
            """UPDATE work_kinds SET spec = spec || '{"cron": "x"}' WHERE worker = 'hostile'"""
        )

        assert await triggers.enqueue_scheduled(conn, datetime.now(UTC) + timedelta(minutes=2)) == 1
        assert await triggers.find_overrunning(conn) == []


@pytest.mark.ci
async def test_own_worker_leaves_an_overridden_task_only_in_the_applications_workspace(
    stages: tuple[Stage, Stage], api: ApiHarness
) -> None:
    production, staging = stages
    await staging.serve("1", '@task(name="freshness_sweep")\ndef sweep() -> None: note("sweep")')
    await staging.shop.stop()  # As in a restart.
    for stage in (staging, production):
        await stage.shop.runs.post("work-items", items=[{"kind": "freshness_sweep", "payload": {}}])
    statuses = "SELECT array_agg(status ORDER BY id) FROM work_items WHERE kind = 'freshness_sweep'"

    async with queue_worker(api.settings, work_apps=""):
        await until(lambda: api.pool.fetchval(f"SELECT 'done' = ANY (({statuses})::text[])"))
        assert await api.pool.fetchval(statuses) == ["runnable", "done"]
        await staging.shop.serve("1", database_worker_url=staging.url)
        await until(lambda: staging.shop.effects == [["1", "sweep"]])
