"""Runs do not overlap under a limit or a key, and queued runs obey the current limit."""

from asyncio import to_thread
from dataclasses import replace
from functools import partial
from uuid import UUID

import pytest

from runlane.registry.definitions.model import parse_definition
from runlane.work.leases import confirm_stops
from runlane_sdk import Client
from runlane_sdk.testing import runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.paths import ROOT
from tests.support.registry import payout_workflow
from tests.support.registry.applications import ServerClient, register_application
from tests.support.registry.examples import serving
from tests.support.registry.manual_runs import Flow
from tests.support.registry.shops import call
from tests.support.registry.task_steps import echo, lanes
from tests.support.waiting import until

pytestmark = pytest.mark.integration

WORK = {"work": echo()}
GUARDS = {"limit": {"concurrency": 1}, "key": {"key": "ada"}}
_END_LEASES = "UPDATE work_items SET stopping_until = now() WHERE stopping_until IS NOT NULL"


async def cancel_at_work(flow, jobs, **fields):
    """Cancel a run whose worker has yet to stop its step, and return that step's item."""
    flow.stops_at_once = False
    await flow.save("helper", WORK)
    await flow.save("export", jobs, **fields)
    await flow.start_saved("export")
    (item,) = await flow.claim()
    (await flow.post("cancel")).raise_for_status()
    assert await flow.state() == ("cancelled", [])
    return item


@pytest.mark.parametrize("guard", GUARDS)
@pytest.mark.parametrize("jobs", [WORK, {"work": call("helper")}], ids=["step", "child"])
@pytest.mark.parametrize("ending", ["stopped", "lease over"])
async def test_next_run_waits_until_a_cancelled_attempt_has_ended(flow, guard, jobs, ending):
    item = await cancel_at_work(flow, jobs, **GUARDS[guard])
    assert ("is_limited" in item.provenance) == (guard == "limit")

    await flow.start_saved("export")

    assert (await flow.claim(), await flow.state()) == ([], ("accepted", []))
    assert "Waiting for" in (await flow.runs.get(flow.id))["status_text"]
    async with flow.runs.api.pool.acquire() as conn:
        await (confirm_stops(conn, [item.ref]) if ending == "stopped" else conn.execute(_END_LEASES))
    assert len(await flow.claim()) == 1


@pytest.mark.parametrize("guard", GUARDS)
async def test_rerun_waits_too(flow, guard):
    await cancel_at_work(flow, WORK, **GUARDS[guard])

    await flow.rerun(failed=True)

    assert await flow.claim() == []
    flow.stops_at_once = True
    assert len(await flow.claim()) == 1


@pytest.mark.parametrize("guard", GUARDS)
async def test_next_iteration_waits_for_a_child_that_was_called_off(server, guard):
    server.flow.stops_at_once = False
    await server.save("helper", {"jobs": WORK})
    jobs = {"bell": echo(), "help": call("helper") | {"unless": "bell"}, "again": echo("bell")}
    await server.save("spin", {"jobs": jobs, "repeat": "again"}, **GUARDS[guard])
    run_id = await server.start("spin")
    await server.claim()

    await server.do("bell")
    await server.do("again", result={})

    assert (await server.claim(), await server.read_statuses(run_id)) == ([], ["running"])
    server.flow.stops_at_once = True
    server.flow.replace_workflow(run_id)  # In place of its timer.
    assert {task.step_id for task in await server.claim()} == {"bell", "work"}


async def test_reruns_obey_a_limit_that_was_added_later(shop):
    await shop.save("export", {"jobs": WORK})
    runs = [await shop.start("export") for _ in range(3)]
    for run_id in runs:
        await shop.do("work", "fail", run_id=run_id)
    await shop.claim()

    await shop.save("export", {"jobs": WORK}, concurrency=1)
    reruns = [await shop.rerun(run_id, failed=True) for run_id in runs]

    assert await list_working(shop, reruns) == [0]


async def test_signal_is_accepted_while_its_new_run_waits(server):
    server.flow.stops_at_once = False
    await server.save("tally", {"key": "all", "jobs": {"click": {"run": "receive"}, "add": echo("click")}})
    body = {"start": {"definition": "tally"}, "signal": {"step_id": "click", "value": 1, "key": "a"}}
    first = await server.request("runs/signal-with-start", **body)
    await server.claim()
    await server.post(first["run_id"], "cancel")

    body["signal"]["key"] = "b"
    assert (await server.request("runs/signal-with-start", **body))["is_started"]

    assert await server.claim() == []
    server.flow.stops_at_once = True
    assert len(await server.find("add")) == 1


@pytest.mark.parametrize("guards", [GUARDS["key"], GUARDS["key"] | GUARDS["limit"]], ids=["key", "both"])
async def test_cancelled_attempt_holds_up_no_other_workspace(flow, guards):
    await cancel_at_work(flow, WORK, **guards)

    async with flow.runs.api.caller("theirs") as other:
        theirs = Flow(replace(flow.runs, caller=other))
        theirs.stops_at_once = False
        await theirs.save("export", WORK, **guards)
        await theirs.start_saved("export")

        assert await theirs.state() == ("running", [])


async def test_cancelled_attempt_holds_up_no_other_key(flow):
    await cancel_at_work(flow, WORK, key="ada")
    await flow.save("other", WORK, key="ben")

    await flow.start_saved("other")

    assert len(await flow.claim()) == 1


async def queue_exports(shop, customers, **limit):
    await shop.save("export", {"jobs": WORK}, **limit)
    runs = [await shop.start("export", customer=each, bank=each.upper() < "C") for each in customers]
    await shop.claim()
    return runs


async def list_working(shop, runs):
    return sorted(runs.index(task.run_id) for task in await shop.find("work"))


async def test_lowered_limit_reaches_the_backlog_and_interrupts_nothing(shop):
    runs = await queue_exports(shop, "aaaaaa", concurrency=3)

    await shop.save("export", {"jobs": WORK}, concurrency=1)

    seen = []
    for run_id in runs:
        seen.append(await list_working(shop, runs))
        await shop.do("work", run_id=run_id)
    assert seen == [[0, 1, 2], [1, 2], [2], [3], [4], [5]]


@pytest.mark.parametrize(
    ("limit", "working"),
    [
        ({"concurrency": 3}, [0, 1, 2]),
        ({}, [0, 1, 2, 3, 4]),
        ({"concurrency": 1, "per": "customer"}, [0, 2, 3]),
        ({"concurrency": 1, "per": "bank"}, [0, 3]),
    ],
)
async def test_backlog_begins_when_the_limit_is_raised_dropped_or_split(shop, limit, working):
    runs = await queue_exports(shop, "aabcc", concurrency=1)

    await shop.save("export", {"jobs": WORK}, **limit)

    assert await list_working(shop, runs) == working


async def test_runs_that_have_begun_count_when_queues_are_merged(shop):
    runs = await queue_exports(shop, "abab", concurrency=1, per="customer")

    await shop.save("export", {"jobs": WORK}, concurrency=1)
    runs.append(await shop.start("export", customer="c"))

    seen = []
    for run_id in runs:
        seen.append(await list_working(shop, runs))
        await shop.do("work", run_id=run_id)
    assert seen == [[0, 1], [1], [2], [3], [4]]


def has_prepared(client, run_id):
    return {step.step_id: step.status for step in client.get_run(run_id).steps}["prepare"] == "completed"


def start_payout(client, account):
    """Start a run with a raw input, which only a worker can validate."""
    return client.post("/v1/runs", {"definition": "payout", "input": {"account": account}})["run_id"]


async def test_inputs_that_validate_to_the_same_value_share_a_limit(flow):
    harness = flow.runs.harness
    program = await register_application(flow, payout_workflow.__name__, ROOT)
    client = ServerClient(flow.runs.caller)
    is_queued = "SELECT is_queued AND validation ? 'values' FROM job_histories WHERE id = $1"

    async with serving(harness, program), harness.workers(), lanes(harness):
        first, other = [await to_thread(start_payout, client, name) for name in ("Ada", "BEN")]
        for run_id in (first, other):
            await until(partial(to_thread, has_prepared, client, run_id))
        second = await to_thread(start_payout, client, "ADA")
        await until(lambda: harness.pool.fetchval(is_queued, second))
        assert not await to_thread(has_prepared, client, second)

        await flow.runs.post(f"runs/{first}/cancel")
        await until(partial(to_thread, has_prepared, client, second))
        rerun = (await flow.runs.post(f"runs/{first}/rerun", failed=True))["run_id"]

    keys = "SELECT count(DISTINCT concurrency_key) FROM job_histories WHERE id = ANY ($1)"
    assert await harness.pool.fetchval(keys, [second, rerun]) == 1


@pytest.mark.usefixtures("runlane_queue")
def test_fixture_shares_that_limit_too():
    client = Client()
    first, second, other = (start_payout(client, name) for name in ("Ada", "ADA", "BEN"))
    assert [has_prepared(client, each) for each in (first, second, other)] == [True, False, True]

    client.post(f"/v1/runs/{first}/cancel", {})

    assert has_prepared(client, second)


ID = UUID(int=0xABC)


@pytest.mark.parametrize(
    ("rules", "same", "other"),
    [
        ({"type": "string", "format": "uuid"}, [str(ID), str(ID).upper(), ID.hex], str(UUID(int=1))),
        ({"anyOf": [{"type": "string", "format": "uuid"}, {"type": "null"}]}, [str(ID), ID.hex], None),
        ({"type": "integer"}, [100, 100.0], 10),
        ({"anyOf": [{"type": "number"}, {"type": "string"}]}, ["1.50", "1.5", 1.5], "15"),
        ({"type": "string", "format": "date-time"}, ["2030-01-01T01:00+01:00", "2030-01-01T00:00Z"], ""),
        ({"type": "string", "default": "eu"}, ["eu", ...], "EU"),
        ({"type": "string"}, ["a b"], "a c"),
    ],
)
def test_values_that_mean_the_same_share_a_limit(rules, same, other):
    schema = {"properties": {"account": {"$ref": "#/$defs/a"}}, "$defs": {"a": {"properties": {"id": rules}}}}
    document = {"name": "e", "input_schema": schema, "concurrency": 1, "per": "account.id", "jobs": WORK}
    build = parse_definition(document).build_concurrency_key

    keys = {build({"account": {} if each is ... else {"id": each}}) for each in same}

    assert len(keys) == 1
    assert build({"account": {"id": other}}) not in keys
