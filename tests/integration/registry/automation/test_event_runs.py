"""One run per event: at limits, with keys, with bad data, in loops and through a restart."""

import asyncio
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import pytest

from lanes.tasks.triggers import start_triggered
from runlane.bridge.events.payloads.work import ApplicationEmitted
from runlane.core import names
from runlane.settings import Settings
from runlane.work import application_events
from runlane.work.applications import register_kinds
from runlane.work.chains import MAX_EVENT_HOPS
from tests.support.api_harness import ApiHarness, Caller
from tests.support.cli import Terminal
from tests.support.paths import ROOT
from tests.support.registry.task_steps import KINDS, echo
from tests.support.registry.triggers import end_runs, save
from tests.support.waiting import until

pytestmark = pytest.mark.integration

GATE = {"gate": {"run": "approval"}}

START_RUNS = """
import asyncio, sys
from lanes.tasks.triggers import run_triggers
from runlane.db.connection import open_pool

async def main():
    await run_triggers(await open_pool(sys.argv[1], size=1, name="test"), asyncio.Event())

asyncio.run(main())
"""


@dataclass(frozen=True)
class Shop:
    api: ApiHarness
    caller: Caller

    async def save(self, name: str = "orders", on: object = "emitted:placed", **keys: object) -> str:
        return await save(self.caller, name, **{"on": on, "jobs": GATE, **keys})

    async def emit(self, *data: Mapping[str, object], name: str = "placed") -> None:
        for each in data:
            (await self.caller.http.post("/v1/events", json={"name": name, "data": each})).raise_for_status()

    async def start_runs(self) -> list[Any]:
        """Start the runs that can start, and return the inputs of all open runs, oldest first."""
        await self.api.pool.execute("UPDATE commands SET due_at = now() WHERE kind = 'event_runs'")
        while await start_triggered(self.api.pool):
            pass
        rows = await self.api.pool.fetch(
            "SELECT input FROM job_histories WHERE closed_at IS NULL ORDER BY id"
        )
        return [row["input"] for row in rows]

    async def get(self, path: str) -> Any:
        return (await self.caller.http.get(f"/v1/{path}")).json()

    async def list_stops(self) -> list[tuple[str, str, int]]:
        rows = await self.api.pool.fetch("SELECT data FROM outbox WHERE type = 'workflow.trigger.stopped'")
        return [(data["name"], data["reason"], data["events"]) for (data,) in rows]


@pytest.fixture
def shop(api: ApiHarness, caller: Caller) -> Shop:
    return Shop(api, caller)


async def test_each_event_starts_one_run_of_each_subscriber_with_its_unchanged_data(shop: Shop) -> None:
    await shop.save(on=["emitted:placed", {"types": ["emitted:placed", "emitted:paid"]}])
    await shop.save("mail", on={"types": ["emitted:paid", "emitted:sent"]})
    orders = [{"page_token": "2"}, {"page_token": "2"}, {}]
    await shop.emit(*orders)
    await shop.emit({"n": 1}, name="unheard")
    async with shop.api.caller("theirs") as other:
        await other.http.post("/v1/events", json={"name": "placed"})
    assert await shop.start_runs() == orders

    await shop.emit({"n": 2}, name="paid")

    assert await shop.start_runs() == [*orders, {"n": 2}, {"n": 2}]


async def test_run_scans_the_scopes_of_the_triggers_that_name_its_event(shop: Shop) -> None:
    a, b, c = [await shop.api.add_target(shop.caller, f"{name}.lab.test") for name in "abc"]
    named = (("placed", a), ("placed", b), ("paid", c))
    on = [{"types": f"emitted:{name}", "scope": {"targets": target}} for name, target in named]
    await save(shop.caller, "scan", on=on)
    await shop.emit({}, {})

    await shop.start_runs()

    runs = [await shop.get(f"runs/{each['id']}") for each in (await shop.get("runs"))["items"]]
    assert [set(run["targets"]) for run in runs] == [{a, b}] * 2


async def test_events_of_one_key_take_turns_in_order_and_let_other_keys_pass(shop: Shop) -> None:
    definition_id = await shop.save(key={"input": "who"})
    ada = [{"who": "ada", "n": n} for n in range(30)]
    await shop.emit(*ada, {"who": "bo"})

    assert await shop.start_runs() == [ada[0], {"who": "bo"}]
    assert (await shop.get(f"definitions/{definition_id}"))["waiting_events"] == 29
    for expected in ada[1:3]:
        await end_runs(shop.api)
        await shop.emit({"who": "ada"})
        assert await shop.start_runs() == [expected]


@pytest.mark.parametrize("has_ended", [False, True])
async def test_reused_key_runs_once_and_keeps_an_event_with_other_data(shop: Shop, has_ended: bool) -> None:
    definition_id = await shop.save(key={"input": "n"}, reuse=True)
    await shop.emit({"n": 7}, {"n": 7})
    await shop.start_runs()
    (first,) = (await shop.get("runs"))["items"]
    if has_ended:
        await end_runs(shop.api)

    await shop.emit({"n": 7, "gift": True}, {"n": 7}, {"n": 8})
    await shop.start_runs()

    other, refused, _ = [await shop.get(f"runs/{each['id']}") for each in (await shop.get("runs"))["items"]]
    assert (await shop.get(f"definitions/{definition_id}"))["waiting_events"] == 0
    assert other["input"] == {"n": 8}
    assert (refused["status"], refused["input"], refused["key"]) == ("failed", {"n": 7, "gift": True}, None)
    assert first["id"] in refused["status_text"]
    rerun = await shop.caller.http.post(f"/v1/runs/{refused['id']}/rerun")
    assert rerun.json()["code"] == "run.input_differs"


@pytest.mark.parametrize(
    ("option", "query", "is_reused"),
    [(None, "", False), (True, "", True), (True, "?reuse=false", False), (False, "?reuse=true", True)],
)
async def test_request_obeys_or_overrides_reuse(
    shop: Shop, option: bool | None, query: str, is_reused: bool
) -> None:
    async def request(**values: object) -> Any:
        await end_runs(shop.api)
        body = {"definition": "orders", "input": values}
        return (await shop.caller.http.post(f"/v1/runs{query}", json=body)).json()

    await shop.save(key={"input": "n"}, reuse=option)
    first = await request(n=7)

    same = await request(n=7)
    other = await request(n=7, gift=True)

    assert (same["run_id"] == first["run_id"], same["is_reused"]) == (is_reused, is_reused)
    assert other.get("code") == ("run.input_differs" if is_reused else None)


async def test_command_schedule_and_target_event_obey_reuse(shop: Shop, terminal: Terminal) -> None:
    await shop.save(on="target.created", key="once", reuse=True)
    first = await terminal.run("run", "start", "orders")
    await end_runs(shop.api)
    schedule = await shop.caller.http.post(
        "/v1/schedules", json={"name": "s", "every_s": 3600, "definition": "orders"}
    )

    again = await terminal.run("run", "start", "orders")
    fired = await shop.caller.http.post(f"/v1/schedules/{schedule.json()['id']}/run")
    await shop.api.add_target(shop.caller)
    await shop.api.pool.execute("UPDATE pending_triggers SET queued_at = queued_at - interval '1 hour'")

    assert await shop.start_runs() == []
    assert again.out == first.out
    assert "none was started" in again.err
    assert fired.json()["reason"].startswith("run.already_started")
    assert await shop.list_stops() == [("orders", "run.already_started", 1)]
    await terminal.run("run", "start", "orders", "--no-reuse")
    assert await shop.start_runs() == [{}]


async def test_events_wait_at_the_limit(shop: Shop) -> None:
    await shop.api.pool.execute("UPDATE workspaces SET max_open_workflows = 2")
    await shop.save()
    await shop.emit(*({"n": n} for n in range(3)))

    assert await shop.start_runs() == [{"n": 0}, {"n": 1}]
    await end_runs(shop.api)
    assert await shop.start_runs() == [{"n": 2}]


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"inputs": {"id": "integer"}}, "[input.id: This is required] [input.di: No such field"),
        ({"key": {"input": "id"}}, "made from the input 'id'"),
        ({"jobs": {"a": {"run": "task:shop.unknown"}}}, "shop.unknown"),
    ],
)
async def test_event_whose_run_is_refused_leaves_a_failed_run_that_says_why(
    shop: Shop, keys: dict[str, Any], words: str
) -> None:
    await shop.save(**keys)
    await shop.emit({"di": 7})

    assert await shop.start_runs() == []

    (listed,) = (await shop.get("runs"))["items"]
    run = await shop.get(f"runs/{listed['id']}")
    assert (run["status"], run["input"], run["steps"][0]["status"]) == ("failed", {"di": 7}, "cancelled")
    assert words in run["summary"]["causes"][0]["text"]
    event = await shop.api.pool.fetchval("SELECT data FROM outbox WHERE type = 'workflow.run.failed'")
    assert words in event["reason"]


async def test_refused_run_can_be_rerun_once_its_task_is_known(shop: Shop) -> None:
    target = await shop.api.add_target(shop.caller)
    await shop.save(on={"types": "emitted:placed", "scope": {"targets": target}}, jobs={"a": echo()})
    await shop.emit({"n": 1})
    assert await shop.start_runs() == []
    async with shop.api.pool.acquire() as conn:
        await register_kinds(conn, KINDS, "worker")

    (failed,) = (await shop.get("runs"))["items"]
    rerun = await shop.caller.http.post(f"/v1/runs/{failed['id']}/rerun", json={"failed": True})

    run = await shop.get(f"runs/{rerun.json()['run_id']}")
    assert (run["input"], run["targets"], run["steps"][0]["status"]) == ({"n": 1}, [target], "running")


async def test_empty_scope_fails_a_scan_but_not_a_run_that_needs_no_target(shop: Shop) -> None:
    target = await shop.api.add_target(shop.caller)
    on = {"types": "emitted:placed", "scope": {"targets": target}}
    await shop.save(on=on)
    await save(shop.caller, "scan", on=on)
    (await shop.caller.http.delete(f"/v1/targets/{target}")).raise_for_status()
    await shop.emit({})

    await shop.start_runs()

    runs = (await shop.get("runs"))["items"]
    assert {run["name"]: run["status"] for run in runs} == {"orders": "accepted", "scan": "failed"}


@pytest.mark.parametrize("on", ["emitted:paid", "request", None])
async def test_events_that_lose_their_subscriber_are_dropped_and_reported(shop: Shop, on: str | None) -> None:
    definition_id = await shop.save()
    await shop.emit({}, {})
    await (shop.save(on=on) if on else shop.caller.http.delete(f"/v1/definitions/{definition_id}"))

    assert await shop.start_runs() == []
    assert await shop.list_stops() == [("orders", "unsubscribed", 2)]


async def test_end_of_a_run_without_targets_triggers_a_bounded_chain(shop: Shop) -> None:
    await shop.save(on=["emitted:placed", "workflow.run.completed"])
    await save(shop.caller, "scan", on="workflow.run.completed")
    await shop.emit({})

    while await shop.start_runs():
        await end_runs(shop.api)

    assert [run["name"] for run in (await shop.get("runs"))["items"]] == ["orders"] * MAX_EVENT_HOPS
    assert await shop.list_stops() == [("orders", "hop_limit", 1)]


@pytest.mark.slow
async def test_thousand_events_start_exactly_thousand_runs_through_a_kill(
    shop: Shop, settings: Settings
) -> None:
    pool, orders = shop.api.pool, [{"n": n} for n in range(1_000)]
    await shop.save()
    async with pool.acquire() as conn, conn.transaction():
        payloads = [ApplicationEmitted(name="placed", data=dict(each)) for each in orders]
        subject = names.application_subject(uuid4())
        await application_events.publish(conn, shop.caller.workspace_id, subject, payloads)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", START_RUNS, settings.database_system_url, cwd=ROOT
    )
    try:
        await until(lambda: pool.fetchval("SELECT count(*) > 0 FROM job_histories"))
    finally:
        process.kill()
        await process.wait()
    assert await pool.fetchval("SELECT count(*) FROM job_histories") < len(orders)

    async def is_done() -> bool:
        await asyncio.gather(start_triggered(pool), start_triggered(pool))
        return not await pool.fetchval("SELECT count(*) FROM pending_triggers")

    while not await is_done():
        assert not await pool.fetchval("SELECT count(error) FROM commands")

    assert await shop.start_runs() == orders
    assert await pool.fetchval("SELECT count(*) FROM commands WHERE kind = 'start_run'") == len(orders)
