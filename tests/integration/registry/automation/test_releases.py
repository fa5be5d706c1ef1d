"""Which release of an application is current while its workers start, stop and crash."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from functools import partial
from random import Random
from typing import Any
from uuid import uuid4

import pytest
from httpx2 import Response

from api.health.workspace_problems import find_workspace_problems
from lanes.tasks.triggers import start_triggered
from runlane.core.errors import Invalid
from runlane.db.connection import Connection, open_pool, workspace_transaction
from runlane.registry.definitions import service as definitions
from runlane.registry.releases.queries import list_releases
from runlane.work.applications import register_kinds
from runlane.workspaces.api_keys import NewKey, create_key
from runlane_sdk import Workflow
from runlane_sdk._transport.protocol import WorkflowSpec
from runlane_sdk.kinds import OpenPayload, WorkKind
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.cli import Terminal
from tests.support.console.client import links_of, signed_in, text_of
from tests.support.factories import insert_workspace
from tests.support.registry.fake_workers import FakeWorker
from tests.support.registry.triggers import end_runs

pytestmark = pytest.mark.integration


def build(name: str, step_id: str, **options: Any) -> WorkflowSpec:
    flow = Workflow(name, **options)
    flow.wait(step_id, "1s")
    return flow.spec


def worker(revision: str, **workflows: WorkflowSpec | None) -> FakeWorker:
    """Return a new worker, given the workflow of each module."""
    return FakeWorker(uuid4().hex, "shop", revision, list(workflows), list(filter(None, workflows.values())))


def load(revision: str, **options: Any) -> FakeWorker:
    """Return a new worker with the workflow `report`, whose only step is named after the revision."""
    return worker(revision, reports=build("report", revision, **options))


async def apply(api: ApiHarness, *calls: Callable[[Connection], Awaitable[object]]) -> list[str]:
    """Return the steps of the saved definitions afterwards."""
    for call in calls:
        async with api.pool.acquire() as conn, conn.transaction():
            await call(conn)
    steps = "SELECT jsonb_object_keys(body -> 'jobs') FROM workflow_definitions WHERE deleted_at IS NULL"
    return [row[0] for row in await api.pool.fetch(f"{steps} AND workspace_id IS NOT NULL ORDER BY name")]


async def list_schedules(caller: Caller) -> list[Any]:
    return list((await caller.http.get("/v1/schedules")).json()["items"])


async def roll_back(caller: Caller, to: str | None = None) -> Response:
    return await caller.http.post("/v1/releases/rollback", json={"application": "shop", "to": to})


async def emit(caller: Caller, name: str = "due") -> None:
    (await caller.http.post("/v1/events", json={"name": name})).raise_for_status()


async def start_event_runs(api: ApiHarness) -> None:
    while await start_triggered(api.pool):
        pass


async def count_audited(api: ApiHarness, action: str) -> object:
    return await api.pool.fetchval("SELECT count(*) FROM outbox WHERE data ->> 'action' = $1", action)


async def list_problems(api: ApiHarness) -> list[str]:
    async with api.pool.acquire() as conn:
        return [each.describe() for each in await find_workspace_problems(conn)]


@pytest.mark.checks_route_event("POST /v1/releases/rollback")
async def test_only_a_new_release_or_a_rollback_changes_the_current_one(
    api: ApiHarness, caller: Caller
) -> None:
    old, new = load("old"), load("new")

    assert await apply(api, old.renew, new.check) == ["old"]
    assert_problem(await roll_back(caller), 409, "release.no_previous")
    assert await apply(api, new.renew, new.stop, old.renew, old.stop) == ["new"]
    async with api.pool.acquire() as conn, conn.transaction():
        (standing,) = await load("old").renew(conn)
    assert (standing.release, standing.current) == ("shop@old", "shop@new")
    assert (await roll_back(caller)).json()["release"] == "shop@old"
    assert await apply(api, new.renew, load("new").renew) == ["old"]
    audited = await api.pool.fetch("SELECT data FROM outbox WHERE data ->> 'action' ^@ 'release.'")
    assert sorted((data["action"], data["value"]) for (data,) in audited) == [
        ("release.deploy", "shop@new"),
        ("release.deploy", "shop@old"),
        ("release.rollback", "shop@old"),
    ]


async def test_api_role_reads_a_release_only_in_a_workspace_that_it_serves(
    api: ApiHarness, caller: Caller
) -> None:
    await apply(api, load("old").renew)

    async with await open_pool(api.settings.database_api_url, size=1, min_size=0) as pool:
        for workspace_id, count in ((caller.workspace_id, 1), (uuid4(), 0)):
            async with workspace_transaction(pool, workspace_id) as conn:
                assert len(await conn.fetch("SELECT workflows FROM workspace_releases")) == count


async def test_reverted_code_is_deployed_by_a_new_name_or_a_reload(api: ApiHarness, caller: Caller) -> None:
    await apply(api, load("old").renew, load("new").renew)

    assert await apply(api, replace(load("old"), revision="revert").renew) == ["old"]
    assert await apply(api, load("new").take_over) == ["new"]


async def test_reloading_worker_is_missed_only_if_it_falls_silent(api: ApiHarness, caller: Caller) -> None:
    async def warn_after(seconds: int) -> str | None:
        await api.pool.execute(
            "UPDATE release_workers SET live_until = live_until - $1::interval", timedelta(seconds=seconds)
        )
        warning: str | None = (await caller.http.post("/v1/runs", json={"definition": "report"})).json()[
            "warning"
        ]
        return warning

    old, new = load("old"), load("new")
    await apply(api, old.renew, new.take_over, old.stop)

    assert await warn_after(0) is None
    assert "No running worker" in str(await warn_after(3_000))


async def test_other_workflows_under_a_used_name_replace_only_the_current_revision(
    api: ApiHarness, caller: Caller
) -> None:
    def latest(step_id: str) -> FakeWorker:
        return replace(load(step_id), revision="latest")

    assert await apply(api, latest("a").renew, latest("b").renew, latest("a").renew) == ["b"]
    assert await apply(api, load("new").renew, latest("c").renew) == ["new"]


async def test_workers_of_different_modules_share_a_release(api: ApiHarness, caller: Caller) -> None:
    a1, a2, b1, b2, c1 = (build(step_id[0], step_id) for step_id in ("a1", "a2", "b1", "b2", "c1"))

    assert await apply(api, worker("1", a=a1).renew, worker("1", b=b1).renew) == ["a1", "b1"]
    assert await apply(api, worker("2", a=a2).renew) == ["a2", "b1"]
    assert await apply(api, worker("2", b=b2).renew) == ["a2", "b2"]
    assert await apply(api, worker("1", a=a1, b=b1, c=c1).renew) == ["a2", "b2"]
    assert await count_audited(api, "release.add") == 1
    assert await apply(api, worker("1", a=a1, b=b1, c=c1).renew) == ["a2", "b2"]
    assert await count_audited(api, "release.add") == 1
    assert await apply(api, worker("3", a=a2, b=b2).renew, worker("4", a=None).renew) == ["a2", "b2"]
    assert await apply(api, worker("4", b=b2).renew) == ["b2"]
    await roll_back(caller, "1")
    assert await apply(api) == ["a1", "b1", "c1"]


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 12))])
async def test_every_run_has_the_release_that_was_current(api: ApiHarness, caller: Caller, seed: int) -> None:
    """Only the new version has the workflow `extra`. Events wait until the action `drain`."""

    def start_worker(revision: str) -> FakeWorker:
        extra = build("extra", revision, on="emitted:extra") if revision == "new" else None
        workers.append(
            worker(revision, a=build("report", revision, on="emitted:due", cron="0 6 * * *"), b=extra)
        )
        return workers[-1]

    random = Random(seed)
    workers: list[FakeWorker] = []
    current = "old"
    waiting: list[str] = []
    expected: list[tuple[str, str]] = []
    await apply(api, start_worker("old").renew)
    (schedule,) = await list_schedules(caller)
    actions = ["old", "new", "beat", "stop", "crash", "switch", "call", "fire", "emit", "emit", "drain"] * 5
    for action in [*random.sample(actions, len(actions)), "drain", "switch", "drain"]:
        deployed = {each.revision for each in workers}
        if action in ("old", "new"):
            await apply(api, start_worker(action).renew)
            current = current if action in deployed else action
        elif action in ("beat", "stop"):
            chosen = random.choice(workers)
            await apply(api, chosen.renew if action == "beat" else chosen.stop)
        elif action == "crash":
            await api.pool.execute("UPDATE release_workers SET live_until = now() - interval '1 day'")
        elif action == "switch":
            current = min(deployed - {current}, default=current)
            (await roll_back(caller, current)).raise_for_status()
        elif action == "emit":
            await emit(caller)
            await emit(caller, "extra")
            waiting += ["report", "extra"] if current == "new" else ["report"]
        elif action == "drain":
            await start_event_runs(api)
            expected += [(name, current) for name in waiting if name == "report" or current == "new"]
            waiting = [name for name in waiting if name == "extra" and current == "old"]
        else:
            await end_runs(api)
            if action == "call":
                await caller.http.post("/v1/runs", json={"definition": "report"})
            else:
                await caller.http.post(f"/v1/schedules/{schedule['id']}/run")
            expected.append(("report", current))
        runs = await api.pool.fetch("SELECT name, release, definition -> 'jobs' FROM job_histories")
        assert sorted((name, *jobs) for name, _, jobs in runs) == sorted(expected)
        assert all(release == f"shop@{min(jobs)}" for _, release, jobs in runs)
    assert await api.pool.fetchval("SELECT count(*) FROM pending_triggers") == 0


@pytest.mark.parametrize("keeps_workflow", [False, True])
@pytest.mark.parametrize("is_discarded", [False, True])
async def test_events_of_a_removed_workflow_or_trigger_wait_for_a_person(
    api: ApiHarness, caller: Caller, keeps_workflow: bool, is_discarded: bool
) -> None:
    await apply(api, load("old", on=["emitted:due", "target.created"]).renew)
    await emit(caller)
    await api.add_target(caller)
    await api.pool.execute("UPDATE pending_triggers SET queued_at = now() - interval '1 minute'")

    await apply(api, (load("new") if keeps_workflow else worker("new", reports=None)).renew)
    await start_event_runs(api)

    (held,) = (await caller.http.get("/v1/held-events")).json()["items"]
    assert (held["name"], held["events"]) == ("report", 2)
    assert "Events for report are held" in str(await list_problems(api))
    if is_discarded:
        (await caller.http.delete(f"/v1/held-events/{held['definition_id']}")).raise_for_status()
    await roll_back(caller)
    await start_event_runs(api)
    assert await api.pool.fetchval("SELECT count(*) FROM job_histories") == (0 if is_discarded else 2)
    assert await list_problems(api) == []


async def test_release_without_a_worker_takes_runs_and_names_the_rollback(
    api: ApiHarness, caller: Caller
) -> None:
    flow = Workflow("report")
    flow.step(lambda: None, step_id="unknown_to_all_workers")
    old, new = load("old"), worker("new", reports=flow.spec)
    command = "`runlane workflow rollback shop --to shop@old`"
    await apply(api, old.renew, new.renew, new.stop)
    await api.pool.execute("UPDATE workspace_releases SET current_since = current_since - interval '1 hour'")

    started = await caller.http.post("/v1/runs", json={"definition": "report"})

    assert command in started.json()["warning"]
    listed = (await caller.http.get("/v1/releases")).json()["items"]
    assert [(each["is_current"], each["workers"], each["open_runs"]) for each in listed] == [
        (True, [], 1),
        (False, [old.worker], 0),
    ]
    assert await list_problems(api) == []  # It may only be restarting.
    await api.pool.execute("UPDATE release_workers SET live_until = now() - interval '1 minute'")
    await apply(api, old.renew)
    assert command in str(await list_problems(api))
    await apply(api, new.renew)
    assert await list_problems(api) == []


async def test_old_worker_leaves_the_tasks_of_the_current_release(api: ApiHarness, caller: Caller) -> None:
    old, new = load("old"), load("new")
    beat_old, beat_new = (
        partial(register_kinds, kinds=[WorkKind(name=each.revision, payload=OpenPayload)], worker=each.worker)
        for each in (old, new)
    )
    await apply(api, old.renew, new.renew, beat_new)
    await api.pool.execute("UPDATE work_kinds SET live_until = now() - interval '1 day'")

    await apply(api, beat_old)
    assert await api.pool.fetchval("SELECT count(*) FROM work_kinds") == 2
    await roll_back(caller)
    await apply(api, beat_old)
    assert await api.pool.fetchval("SELECT array_agg(name) FROM work_kinds") == ["old"]


@pytest.mark.checks_route_event("POST /v1/platform/releases/rollback")
async def test_rollback_changes_one_workspace_unless_an_operator_asks_for_all(
    api: ApiHarness, caller: Caller
) -> None:
    await apply(api, load("old").renew, load("new").renew)
    async with (
        api.caller("theirs") as other,
        api.caller_in(caller.workspace_id, ["runs:write", "work_items:write"]) as application,
    ):
        assert (await other.http.get("/v1/releases")).json()["items"] == []
        assert_problem(await roll_back(other), 404, "release.not_found")
        assert_problem(await roll_back(application), 403, "key.permission")
        assert_problem(await roll_back(caller, "older"), 404, "release.not_found")
        await apply(api, load("a", workspace="*").renew, load("b", workspace="*").renew)
        (await roll_back(other)).raise_for_status()
        assert sorted(await apply(api)) == ["a", "b"]
        await apply(api, load("c", workspace="*").renew)

    async with api.pool.acquire() as conn, conn.transaction():
        key = await create_key(conn, NewKey("ops", None, ["platform:admin"]), api.app.state.resources.pepper)
    async with api.client(key.plaintext) as operator:
        roll_back_all = partial(operator.post, "/v1/platform/releases/rollback")
        assert_problem(await roll_back_all(json={"application": "shop"}), 409, "release.no_previous")
        await roll_back_all(json={"application": "shop", "to": "a"})
    assert await apply(api) == ["a", "a"]
    assert await count_audited(api, "release.rollback") == 3


@pytest.mark.ci
@pytest.mark.checks_route_event("DELETE /v1/held-events/{definition_id}")
async def test_console_and_commands_show_releases_and_roll_back(
    api: ApiHarness, caller: Caller, terminal: Terminal
) -> None:
    old = load("old", on="emitted:due")
    await apply(api, old.renew)
    await terminal.run("run", "start", "report")
    await emit(caller)
    await apply(api, load("new").renew)

    assert "shop@old" in (await terminal.run("run", "show")).out
    listed = await terminal.run("workflow", "releases")
    assert "shop@old" in listed.out
    assert "Held events: 1" in listed.err
    async with signed_in(api, caller.workspace_id) as console:
        page = await console.open("/workflows")
        status = "Replaced, with open runs Its workers are no longer needed."  # No worker executes a wait.
        assert f"shop@old {status} {old.worker} 1" in text_of(page)
        for verb, answer in (("discard", "Discarded 1 event."), ("rollback", "New runs use shop@old.")):
            (link,) = links_of(page, f"a[href*={verb}]")
            assert answer in text_of(await console.submit(link))
    assert await count_audited(api, "events.discard") == 1
    assert await apply(api) == ["old"]
    await terminal.run("workflow", "rollback", "shop", "--to", "new")
    assert await apply(api) == ["new"]


async def test_plan_of_a_rollback_names_the_removed_workflows_and_a_missing_worker(
    api: ApiHarness, caller: Caller
) -> None:
    async def preview(to: str | None) -> str:
        body = {"application": "shop", "to": to}
        return str((await caller.http.post("/v1/releases/rollback/preview", json=body)).json()["summary"])

    old = load("old")
    others = {name: build(name, "new") for name in ("mail", "bill")}
    await apply(api, old.renew, worker("new", reports=build("report", "new"), **others).renew)

    assert (await preview(None)).endswith("which are removed: bill, mail.")
    assert (await preview("new")).endswith("will use shop@new. Open runs keep their steps.")
    await apply(api, old.stop)
    await api.pool.execute("UPDATE release_workers SET live_until = now() - interval '1 day'")
    assert "It has no worker" in await preview("shop@old")
    assert await apply(api) == ["new"] * 3


async def test_release_may_fill_the_quota_that_other_definitions_leave(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    def declare(revision: str, *names: str) -> FakeWorker:
        return FakeWorker(uuid4().hex, "shop", revision, ["shop"], [build(each, revision) for each in names])

    monkeypatch.setattr(definitions, "QUOTA", replace(definitions.QUOTA, maximum=3))
    theirs = [await insert_workspace(api.pool, "theirs")]
    elsewhere = replace(declare("theirs", "x", "y"), application="crm", scope=theirs)
    await caller.http.put("/v1/definitions", json={"definition": build("own", "saved").definition})

    await apply(api, elsewhere.renew, declare("old", "a", "b").renew)
    assert await apply(api, declare("new", "b", "c").renew) == ["new", "new", "saved", "theirs", "theirs"]
    with pytest.raises(Invalid, match="has 3 workflows, and its workspace has 1 other"):
        await apply(api, declare("large", "b", "c", "d").check)


async def test_old_release_is_listed_only_while_it_is_current_served_or_in_use(
    api: ApiHarness, caller: Caller
) -> None:
    for revision in ("current", "served", "used", "idle", *"abcde"):
        loaded = load(revision)
        await apply(api, loaded.renew, *([] if revision == "served" else [loaded.stop]))
        if revision == "used":
            await caller.http.post("/v1/runs", json={"definition": "report"})
    await roll_back(caller, "current")

    async with api.pool.acquire() as conn:
        recent, complete = [
            await list_releases(conn, caller.workspace_id, is_complete=each) for each in (False, True)
        ]

    assert [each.name.removeprefix("shop@") for each in recent] == [*"edcba", "used", "served", "current"]
    assert [each.name for each in complete if each not in recent] == ["shop@idle"]
    assert [each.name for each in recent if each.is_needed] == ["shop@served"]


async def test_first_release_adopts_workflows_that_have_no_release(api: ApiHarness, caller: Caller) -> None:
    options = {"cron": "0 6 * * *", "on": "emitted:due"}
    await apply(api, load("old", **options).renew, worker("old", mail=build("mail", "send")).renew)
    await api.pool.execute("DELETE FROM workspace_releases")
    migrated = """declaration = declaration || '{"digest": "unknown"}', release = NULL"""
    await api.pool.execute(f"UPDATE workflow_definitions SET {migrated}")  # noqa: S608
    (schedule,) = await list_schedules(caller)
    await caller.http.post(f"/v1/schedules/{schedule['id']}/pause")
    await emit(caller)

    assert await apply(api, load("new", **options).renew) == ["send", "new"]

    await start_event_runs(api)
    assert await api.pool.fetchval("SELECT array_agg(release) FROM job_histories") == ["shop@new"]
    assert [each["id"] for each in await list_schedules(caller) if each["paused_at"]] == [schedule["id"]]


async def test_moved_application_without_a_name_keeps_its_workflows(api: ApiHarness, caller: Caller) -> None:
    old = replace(load("old"), is_unnamed=True)
    early, moved = (replace(load(revision), application="store") for revision in ("early", "new"))
    elsewhere = replace(worker("old", mail=None), scope=[await insert_workspace(api.pool, "theirs")])
    assert await apply(api, old.renew, early.renew) == ["old"], "Its worker is still running."

    assert await apply(api, elsewhere.renew, old.stop, moved.renew) == ["new"]


async def test_two_applications_deploy_and_roll_back_separately(api: ApiHarness, caller: Caller) -> None:
    first, second = (
        replace(worker(revision, invoices=build("invoice", step_id)), application="billing")
        for revision, step_id in (("old", "first"), ("new", "second"))
    )
    assert await apply(api, load("old").renew, first.renew, load("new").renew, second.renew) == [
        "second",
        "new",
    ]

    (await roll_back(caller)).raise_for_status()

    assert await apply(api) == ["second", "old"]
    releases = (await caller.http.get("/v1/releases")).json()["items"]
    assert [each["name"] for each in releases if each["is_current"]] == ["billing@new", "shop@old"]


async def test_application_with_other_modules_takes_nothing_from_an_unnamed_one(
    api: ApiHarness, caller: Caller
) -> None:
    old = replace(load("old"), is_unnamed=True)
    other = replace(worker("new", billing=build("report", "new")), application="store")

    assert await apply(api, old.renew, old.stop, other.renew) == ["old"]


@pytest.mark.checks_route_event("POST /v1/releases/hand-over")
async def test_workflow_of_a_named_application_moves_only_by_a_hand_over(
    api: ApiHarness, caller: Caller
) -> None:
    old, new = load("old", cron="0 6 * * *"), replace(load("new", cron="0 7 * * *"), application="store")
    hand_over = partial(caller.http.post, "/v1/releases/hand-over")
    body = {"workflow": "report", "to": "store"}
    refusals = "SELECT string_agg(error, '') FROM parked_units"
    assert await apply(api, old.renew, old.stop) == ["old"]
    (schedule,) = await list_schedules(caller)
    assert_problem(await hand_over(json=body), 404, "release.not_found")

    assert await apply(api, new.renew) == ["old"]
    assert "api POST releases/hand-over -f workflow=report -f to=store" in await api.pool.fetchval(refusals)
    async with api.caller("theirs") as other:
        assert_problem(
            await other.http.post("/v1/releases/hand-over", json=body), 404, "definition.not_found"
        )

    assert (await hand_over(json=body)).json() == {"release": "store@new"}

    assert await apply(api) == ["new"]
    assert not await api.pool.fetchval(refusals)
    assert [each["id"] for each in await list_schedules(caller)] == [schedule["id"]]
    assert await count_audited(api, "release.hand_over") == 1
    assert await apply(api, new.stop, load("newer").renew) == ["new"]


async def test_definition_of_a_person_or_another_application_stays(api: ApiHarness, caller: Caller) -> None:
    own, other = load("own"), replace(load("other"), application="billing")
    assert await apply(api, own.renew, other.check, other.renew, own.stop, other.renew) == ["own"]

    definition = load("edited").workflows[0].definition
    await caller.http.put("/v1/definitions", json={"definition": definition})

    assert await apply(api, own.check, own.renew) == ["edited"]
    assert "saved by a person" in await api.pool.fetchval("SELECT error FROM parked_units")


@pytest.mark.parametrize("is_paused", [False, True])
async def test_schedule_follows_its_workflow_and_stays_paused(
    api: ApiHarness, caller: Caller, is_paused: bool
) -> None:
    first, second = load("a", cron="0 6 * * *"), load("b", cron="0 7 * * *")
    await apply(api, first.renew)
    (schedule,) = await list_schedules(caller)
    if is_paused:
        await caller.http.post(f"/v1/schedules/{schedule['id']}/pause")

    assert await apply(api, first.stop, worker("c", mail=None).renew) == ["a"]
    assert await apply(api, worker("d", reports=None).renew) == []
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
    spec = load("a").workflows[0].model_copy(update=options)

    with pytest.raises(Invalid, match="Workflow report cannot be registered"):
        await apply(api, worker("a", reports=spec).check)


async def test_deleted_schedule_is_restored_and_then_left_alone(api: ApiHarness, caller: Caller) -> None:
    loaded = load("a", cron="0 6 * * *")
    await apply(api, loaded.renew)
    (deleted,) = await list_schedules(caller)
    (await caller.http.delete(f"/v1/schedules/{deleted['id']}")).raise_for_status()

    await apply(api, loaded.renew)

    (restored,) = await list_schedules(caller)
    assert restored["spec"] == deleted["spec"]
    await caller.http.post(f"/v1/schedules/{restored['id']}/pause")
    paused = await list_schedules(caller)
    await apply(api, loaded.renew)
    assert await list_schedules(caller) == paused


async def test_form_for_held_events_is_not_found_in_another_workspace(
    api: ApiHarness, caller: Caller
) -> None:
    await apply(api, load("old").renew)
    definition_id = await api.pool.fetchval("SELECT id FROM workflow_definitions WHERE name = 'report'")
    path = f"/workflows/{definition_id}/discard-events"

    async with signed_in(api, caller.workspace_id) as console:
        assert "held events of “report”" in text_of(await console.open(path))
    async with api.caller("theirs") as theirs, signed_in(api, theirs.workspace_id, subject="eve") as console:
        assert (await console.http.get(path)).status_code == 404
