"""Which version of a workflow is saved while its workers start and stop."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from runlane.core.errors import Invalid
from runlane.db.connection import Connection
from runlane.registry.automation.registrations import Registrar
from runlane_sdk import Workflow
from tests.support.api_harness import ApiHarness, Caller

pytestmark = pytest.mark.integration


def load(worker: str, step_id: str, application: str = "shop", **options: Any) -> Registrar:
    flow = Workflow("report", **options)
    flow.wait(step_id, "1s")
    return Registrar(worker, application, ["reports"], [flow.spec])


async def apply(api: ApiHarness, *calls: Callable[[Connection], Awaitable[None]]) -> list[str]:
    """Return the steps of the saved definition afterwards."""
    for call in calls:
        async with api.pool.acquire() as conn, conn.transaction():
            await call(conn)
    steps = "SELECT jsonb_object_keys(body -> 'jobs') FROM workflow_definitions WHERE deleted_at IS NULL"
    return [row[0] for row in await api.pool.fetch(f"{steps} AND workspace_id IS NOT NULL")]


async def list_schedules(caller: Caller) -> list[Any]:
    return list((await caller.http.get("/v1/schedules")).json()["items"])


async def test_newest_live_version_is_saved_or_else_the_last(api: ApiHarness, caller: Caller) -> None:
    old, restarted, new = load("a", "old"), load("b", "old"), load("c", "new")

    assert await apply(api, old.check) == ["old"]
    assert await apply(api, old.renew, new.check) == ["old"]
    assert await apply(api, new.renew, old.stop, restarted.check, restarted.renew) == ["new"]
    assert await apply(api, new.stop) == ["old"]
    assert await apply(api, new.renew) == ["new"]
    await api.pool.execute("UPDATE workflow_registrations SET live_until = now()")
    assert await apply(api, restarted.renew, restarted.stop) == ["old"]
    audited = "SELECT count(*) FROM outbox WHERE data ->> 'reason' LIKE '%application shop%'"
    assert await api.pool.fetchval(audited) == 5


async def test_definition_of_a_person_or_another_application_stays(api: ApiHarness, caller: Caller) -> None:
    own, other = load("a", "own"), load("b", "other", "billing")
    assert await apply(api, own.renew, other.check, other.renew) == ["own"]

    definition = load("", "edited").workflows[0].definition
    await caller.http.put("/v1/definitions", json={"definition": definition})

    assert await apply(api, own.check, own.renew) == ["edited"]
    assert "saved by a person" in await api.pool.fetchval("SELECT error FROM parked_units")


@pytest.mark.parametrize("is_paused", [False, True])
async def test_schedule_follows_its_workflow_and_stays_paused(
    api: ApiHarness, caller: Caller, is_paused: bool
) -> None:
    first, second = load("a", "a", cron="0 6 * * *"), load("b", "a", cron="0 7 * * *")
    await apply(api, first.renew)
    (schedule,) = await list_schedules(caller)
    if is_paused:
        await caller.http.post(f"/v1/schedules/{schedule['id']}/pause")

    assert await apply(api, first.stop, Registrar("c", "shop", ["mail"], []).renew) == ["a"]
    assert await apply(api, Registrar("d", "shop", ["reports"], []).renew) == []
    assert not any(each["next_firings"] for each in await list_schedules(caller))

    await apply(api, second.renew)
    (schedule,) = await list_schedules(caller)
    assert (schedule["spec"]["cron"], bool(schedule["paused_at"])) == ("0 7 * * *", is_paused)


@pytest.mark.parametrize(
    "options", [{"cron": "often"}, {"definition": {"name": "report", "jobs": {"a": {"run": "portprob"}}}}]
)
async def test_invalid_workflow_keeps_its_worker_from_starting(
    api: ApiHarness, caller: Caller, options: dict[str, Any]
) -> None:
    spec = load("a", "a").workflows[0].model_copy(update=options)

    with pytest.raises(Invalid, match="Workflow report cannot be registered"):
        await apply(api, Registrar("a", "shop", ["reports"], [spec]).check)


async def test_deleted_schedule_is_restored_and_then_left_alone(api: ApiHarness, caller: Caller) -> None:
    worker = load("a", "a", cron="0 6 * * *")
    await apply(api, worker.renew)
    (deleted,) = await list_schedules(caller)
    (await caller.http.delete(f"/v1/schedules/{deleted['id']}")).raise_for_status()

    await apply(api, worker.renew)

    (restored,) = await list_schedules(caller)
    assert restored["spec"] == deleted["spec"]
    await caller.http.post(f"/v1/schedules/{restored['id']}/pause")
    paused = await list_schedules(caller)
    await apply(api, worker.renew)
    assert await list_schedules(caller) == paused
