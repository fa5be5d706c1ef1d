"""Workflows that repeat, advanced one transaction at a time."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.maintenance import invariants
from runlane.registry.runs import sent_values, service
from runlane.registry.runs.advance import AdvanceRequest
from tests.support.api_harness import ApiHarness, assert_problem
from tests.support.registry.manual_runs import Flow, expire_runs
from tests.support.registry.run_changes import adopt_run, advance_run
from tests.support.registry.task_steps import advance_changed_steps, echo

pytestmark = pytest.mark.integration

MORE = {"more": echo()}
INBOX = {"inbox": {"run": "receive"}, "more": echo("inbox") | {"arguments": {"value": "inbox"}}}
KEYED: dict[str, Any] = {
    "inputs": {"id": "string", "n": {"type": "integer", "default": 0}},
    "key": {"input": "id"},
}


@pytest_asyncio.fixture(autouse=True)
async def _check_invariants(api: ApiHarness) -> AsyncIterator[None]:
    yield
    async with api.pool.acquire() as conn:
        violations = await invariants.check(conn, None, at_rest=False)
    assert not [each for each in violations if each.name.startswith(("I2", "I5"))]


async def _start(flow: Flow, jobs: dict[str, Any], repeat: object = "more", **fields: object) -> None:
    await flow.save("loop", jobs, repeat=repeat, **fields)
    await flow.start_saved("loop", **({"id": "a"} if "key" in fields else {}))


async def _chain(flow: Flow) -> list[Any]:
    return await flow.list_runs(chain=flow.id)


async def _statuses(flow: Flow) -> list[str]:
    return [run["status"] for run in await _chain(flow)]


async def _count_alerts(flow: Flow) -> int:
    await flow.advance()
    return int(
        await flow.runs.api.pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'workflow.run.held'")
    )


async def test_result_is_the_next_input_until_there_is_none(flow: Flow) -> None:
    await _start(flow, MORE, **KEYED)
    items = [*await flow.complete({"id": "other", "n": 1}), *await flow.complete(None)]

    first, second = await _chain(flow)
    assert (first["next_id"], second["previous_id"], second["iteration"]) == (second["id"], flow.id, 2)
    assert (second["input"]["n"], second["key"], second["status"]) == (1, "loop/a", "completed")
    assert await flow.key(items[0]) != await flow.key(items[1])
    assert [run["id"] for run in await flow.list_runs()] == [second["id"]]
    assert (await flow.runs.get(f"{flow.id}/latest"))["id"] == second["id"]


async def test_reuse_compares_the_first_input(flow: Flow) -> None:
    await _start(flow, MORE, reuse=True, **KEYED)
    await flow.complete({"id": "a", "n": 1})
    latest = (await _chain(flow))[-1]

    assert (await flow.runs.post("runs", definition="loop", input={"id": "a"}))["run_id"] == latest["id"]
    other = await flow.runs.caller.http.post(
        "/v1/runs", json={"definition": "loop", "input": latest["input"]}
    )
    assert_problem(other, 409, "run.input_differs")


async def test_next_run_takes_the_place_of_its_predecessor_in_a_full_workspace(flow: Flow) -> None:
    await _start(flow, MORE)
    await flow.runs.start({"gate": {"run": "approval"}})
    await flow.runs.api.pool.execute("UPDATE workspaces SET max_open_workflows = 1")

    await flow.complete({})

    assert await _statuses(flow) == ["completed", "running"]


async def test_failure_stops_a_chain_and_only_its_last_run_can_be_rerun(flow: Flow) -> None:
    await _start(flow, MORE, **KEYED)
    await flow.complete({"id": "other"})
    await flow.crash()
    assert await _statuses(flow) == ["completed", "failed"]
    assert_problem(await flow.post("rerun"), 409, "run.has_next")

    await flow.runs.post(f"runs/{(await _chain(flow))[-1]['id']}/rerun", failed=True)
    await flow.complete({"id": "a"})

    runs = await _chain(flow)
    assert [(run["iteration"], run["key"]) for run in runs] == [(number, "loop/a") for number in (1, 2, 2, 3)]


async def test_each_run_asks_for_its_own_approval(flow: Flow) -> None:
    await _start(flow, {"gate": {"run": "approval"}, "more": echo("gate")})
    await flow.advance()
    await flow.post("steps/gate/approve")
    await flow.complete({})
    await flow.advance()

    assert_problem(await flow.post("steps/gate/approve"), 409, "step.closed")
    assert not await flow.claim()


async def test_cancelling_the_first_run_cancels_the_current_one(flow: Flow) -> None:
    await _start(flow, MORE)
    await flow.complete({})
    await flow.advance()

    await flow.post("cancel")

    assert await _statuses(flow) == ["completed", "cancelled"]


@pytest.mark.parametrize(("result", "statuses"), [({}, ["completed", "cancelled"]), (None, ["completed"])])
async def test_cancellation_past_a_pivot_lets_the_run_complete_but_not_repeat(
    flow: Flow, result: object, statuses: list[str]
) -> None:
    await _start(flow, {"ship": echo() | {"pivot": True}, "more": echo("ship")})
    await flow.complete()
    (more,) = await flow.claim()

    assert (await flow.post("cancel")).json()["outcome"] == "pending"

    await flow.queue.complete(more.ref, result=result)
    assert await _statuses(flow) == statuses
    assert not await flow.claim()


async def test_pause_holds_the_next_run(flow: Flow) -> None:
    await _start(flow, MORE)
    await flow.complete({})
    (second,) = await flow.claim()
    await flow.post("pause")
    await flow.queue.complete(second.ref, result={})

    assert await _statuses(flow) == ["completed", "running"]
    assert (await _chain(flow))[-1]["status_text"].startswith("Paused.")

    await flow.post("resume")
    assert await _statuses(flow) == ["completed", "completed", "running"]


async def test_runaway_chain_pauses_and_alerts_and_resuming_allows_another_burst(flow: Flow) -> None:
    await _start(flow, MORE, {"step": "more", "burst": 2})
    assert [len(await flow.complete({})) for _ in range(3)] == [1, 1, 0]
    assert await _count_alerts(flow) == 1

    await flow.post("resume")

    assert [len(await flow.complete({})) for _ in range(3)] == [1, 1, 0]
    assert await _count_alerts(flow) == 2
    assert (await flow.post("cancel")).json()["outcome"] == "cancelled"
    assert await _statuses(flow) == ["completed"] * 4 + ["cancelled"]
    assert not await flow.runs.api.pool.fetchval("SELECT count(*) FROM pauses WHERE resumed_at IS NULL")


@pytest.mark.parametrize(("waited", "alerts"), [("1 min", 0), ("10 s", 1)])
async def test_only_a_minutes_wait_resets_the_burst(flow: Flow, waited: str, alerts: int) -> None:
    nap = {"run": "wait", "config": {"duration": "1m"}}
    await _start(flow, {"nap": nap, "more": echo("nap")}, {"step": "more", "burst": 1})
    await flow.advance()
    await flow.runs.api.pool.execute("UPDATE jobs SET due_at = now()")
    await flow.runs.api.pool.execute(
        "UPDATE run_steps SET opened_at = opened_at - $1::text::interval", waited
    )

    await flow.complete({})

    assert await _count_alerts(flow) == alerts


async def test_next_run_takes_the_current_version(flow: Flow) -> None:
    await _start(flow, MORE)
    (first,) = await flow.claim()
    await flow.save("loop", {"more": echo(value="new")}, repeat="more")
    await flow.queue.complete(first.ref, result={})

    (second,) = await flow.claim()

    assert await flow.arguments(second) == {"value": "new"}


async def test_input_that_no_longer_fits_holds_the_chain_until_a_version_takes_it(flow: Flow) -> None:
    await _start(flow, MORE, **KEYED)
    (first,) = await flow.claim()
    await flow.save("loop", MORE, repeat="more", inputs={"id": "string", "n": "string"}, key=KEYED["key"])
    await flow.queue.complete(first.ref, result={"id": "a", "n": 1})

    (held,) = await _chain(flow)
    assert (held["status"], held["blocked_reasons"][0]["code"]) == ("running", "next_run")
    assert "input.n" in held["status_text"]
    await flow.post("resume")
    assert await _count_alerts(flow) == 1

    await flow.save("loop", MORE, repeat="more", **KEYED)
    assert await _statuses(flow) == ["completed", "running"]


async def test_next_run_that_is_refused_while_it_is_stored_holds_the_chain(flow: Flow) -> None:
    await _start(flow, MORE)
    (first,) = await flow.claim()
    # The chain has no target for this scan, which shows only after the next run has been inserted.
    await flow.save("loop", MORE | {"ports": {"run": "portprobe"}}, repeat="more")
    await flow.queue.complete(first.ref, result={})

    (held,) = await _chain(flow)
    assert (held["status"], held["next_id"]) == ("running", None)
    assert "nothing to scan" in held["status_text"]

    await flow.save("loop", MORE, repeat="more")
    assert await _statuses(flow) == ["completed", "running"]


async def test_unread_value_that_no_longer_fits_holds_the_chain(flow: Flow) -> None:
    await _start(flow, INBOX)
    for key in ("a", "b"):
        await flow.post("steps/inbox/send", value=key, key=key)
    (first,) = await flow.claim()
    numbers = {"run": "receive", "config": {"schema": {"type": "integer"}}}
    await flow.save("loop", INBOX | {"inbox": numbers}, repeat="more")
    await flow.queue.complete(first.ref, result={})

    (held,) = await _chain(flow)
    assert "the unread value 'b'" in held["status_text"]


async def test_unread_value_passes_to_a_version_that_receives_anything(flow: Flow) -> None:
    await _start(flow, INBOX)
    for key in ("a", "b"):
        await flow.post("steps/inbox/send", value=key, key=key)
    (first,) = await flow.claim()
    await flow.save("loop", INBOX | {"inbox": {"run": "receive"}}, repeat="more")
    await flow.queue.complete(first.ref, result={})

    assert [await flow.arguments(item) for item in await flow.complete(None)] == [{"value": "b"}]


async def test_each_run_receives_the_oldest_value_and_leftovers_are_unread(flow: Flow) -> None:
    await _start(flow, INBOX, {"step": "more", "burst": 1})
    sent = [("x", "1"), ("x", "1"), ("x", "2"), ("y", "3")]
    answers = [(await flow.post("steps/inbox/send", value=value, key=key)).json() for value, key in sent]
    assert [each["changed"] for each in answers] == [True, False, True, True]

    items = [*await flow.complete({}), *await flow.complete(None)]

    assert [await flow.arguments(item) for item in items] == [{"value": "x"}] * 2
    assert (await _chain(flow))[-1]["unread_values"] == {"inbox": 1}
    unread = await flow.runs.get(f"{flow.id}/unread-values")
    assert [(each["key"], each["value"]) for each in unread["items"]] == [("3", "y")]
    assert (await flow.post("steps/inbox/send", value="x", key="1")).json()["changed"] is False
    assert_problem(await flow.post("steps/inbox/send", value="z", key="4"), 409, "step.closed")


async def test_value_is_refused_without_a_key_with_a_used_key_and_in_a_full_queue(
    flow: Flow, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sent_values, "MAX_UNREAD_VALUES", 1)
    await _start(flow, INBOX)
    await flow.post("steps/inbox/send", value=1, key="a")

    assert_problem(await flow.post("steps/inbox/send", value=1), 422, "step.key")
    assert_problem(await flow.post("steps/inbox/send", value=2, key="a"), 409, "step.received")
    assert_problem(await flow.post("steps/inbox/send", value=2, key="b"), 409, "step.queue_full")


async def test_value_for_a_step_that_is_skipped_waits_for_the_next_run(flow: Flow) -> None:
    inbox = {"run": "receive", "needs": ["slow"], "unless": "more"}
    await _start(flow, {"slow": {"run": "approval"}, "inbox": inbox, **MORE})
    await flow.post("steps/inbox/send", value=1, key="a")
    await flow.complete({})
    await flow.post("steps/slow/approve")

    assert [run["unread_values"] for run in await _chain(flow)] == [{"inbox": 1}] * 2


async def test_retention_keeps_unread_values_until_a_person_has_settled_them(flow: Flow) -> None:
    await _start(flow, INBOX)
    for key in "abc":
        await flow.post("steps/inbox/send", value=key, key=key)
    await flow.complete({})
    await flow.advance()

    async with flow.runs.api.pool.acquire() as conn:
        await expire_runs(conn, days=-1)
        assert await conn.fetchval("SELECT array_agg(key ORDER BY key) FROM sent_values") == ["b", "c"]
        last_id = (await flow.post("cancel")).json()["run_id"]
        await expire_runs(conn, days=-1)
        assert await conn.fetchval("SELECT count(*) FROM sent_values") == 2
        await flow.runs.post(f"runs/{last_id}/steps/inbox/settle", reason="Nobody needs them.")
        await expire_runs(conn, days=-1)
        assert not await conn.fetchval("SELECT count(*) FROM sent_values")


async def test_parent_waits_for_the_whole_chain_of_its_child(flow: Flow) -> None:
    await flow.save("loop", {"page": echo(), "more": echo("page")}, repeat="more")
    await flow.start(kid={"run": "child", "config": {"workflow": "loop", "result": "page"}})
    await flow.complete("first")
    await flow.save("loop", {"other": echo()})
    results: list[object] = [{}, "last", None]
    for result in results:
        await flow.complete(result)

    assert await flow.state() == ("completed", [])
    assert await flow.runs.results(flow.id) == {"kid": "last"}


@pytest.mark.parametrize("is_shipped", [False, True])
async def test_cancelling_a_parent_stops_a_chain_that_is_past_its_pivot(
    flow: Flow, *, is_shipped: bool
) -> None:
    await flow.save("loop", {"ship": echo() | {"pivot": True}, "more": echo("ship")}, repeat="more")
    await flow.start(
        charge={"run": "task:steps.charge", "config": {"cents": 500}},
        refund={"run": "task:steps.refund", "undoes": "charge", "handles_unknown": True},
        kid={"run": "child", "needs": ["charge"], "config": {"workflow": "loop"}},
    )
    await flow.complete("ch_1")
    if is_shipped:
        await flow.complete()
    (running,) = await flow.claim()

    assert (await flow.post("cancel")).json()["outcome"] == "cancelled"

    await flow.queue.complete(running.ref, result={})
    await flow.complete({})
    assert not await flow.claim()
    parent = await flow.runs.get(flow.id)
    assert (parent["status"], parent["held_undos"]) == ("failed", ["refund"])


async def test_parent_past_its_own_pivot_lets_its_childs_chain_go_on(flow: Flow) -> None:
    await flow.save("loop", MORE, repeat="more")
    kid = {"run": "child", "needs": ["ship"], "config": {"workflow": "loop"}}
    await flow.start(ship=echo() | {"pivot": True}, kid=kid)
    await flow.complete()
    await flow.advance()

    assert_problem(await flow.post("cancel"), 409, "run.finishing")

    await flow.complete({})
    await flow.complete(None)
    assert await flow.state() == ("completed", [])


async def test_only_the_end_of_a_chain_is_a_trigger_and_a_childs_only_if_it_is_named(flow: Flow) -> None:
    await flow.save("loop", MORE, repeat="more")
    await flow.save("any", {"gate": {"run": "approval"}}, on=["workflow.run.completed"])
    named = {"types": ["workflow.run.completed"], "definitions": "loop"}
    await flow.save("named", {"gate": {"run": "approval"}}, on=[named])
    await flow.start(kid={"run": "child", "config": {"workflow": "loop"}})
    results: list[object] = [{}, {}, None]
    for result in results:
        await flow.complete(result)
    await flow.advance()

    queued = await flow.runs.api.pool.fetch(
        """SELECT d.name, h.iteration FROM pending_triggers p JOIN job_histories h ON h.id = p.run_id
           JOIN workflow_definitions d ON d.id = p.definition_id ORDER BY d.name"""
    )
    assert list(map(tuple, queued)) == [("any", 1), ("named", 3)]


async def test_childs_chain_ends_when_the_timeout_of_its_step_has_passed(flow: Flow) -> None:
    await flow.save("loop", MORE, repeat="more")
    await flow.start(kid={"run": "child", "config": {"workflow": "loop", "timeout": "1h"}})
    (first,) = await flow.claim()
    await flow.runs.api.pool.execute("UPDATE job_histories SET expires_at = now() WHERE depth = 1")

    await flow.queue.complete(first.ref, result={})

    assert await flow.state() == ("failed", [])
    assert (
        await flow.runs.api.pool.fetchval("SELECT reason FROM jobs WHERE step_id = 'kid'")
        == "child_timed_out"
    )


async def _race_the_next_run(flow: Flow, request: Callable[[], Awaitable[Any]]) -> Any:
    """Make a request wait for the lock of the transaction that starts the next run, and return that run."""
    pool = flow.runs.api.pool
    async with pool.acquire() as conn:
        await advance_changed_steps(conn)
        async with conn.transaction():
            await adopt_run(conn, UUID(flow.id), service.RunOwner("test", datetime.now(UTC)))
            await advance_run(conn, AdvanceRequest(UUID(flow.id), "test"))
            assert await conn.fetchval("SELECT next_id FROM job_histories WHERE id = $1", flow.id)
            waiting = asyncio.ensure_future(request())
            await flow.runs.harness.until("SELECT count(*) > 0 FROM pg_locks WHERE NOT granted")
    assert (await waiting).is_success
    return await flow.runs.get(f"{flow.id}/latest")


@pytest.mark.parametrize("verb", ["cancel", "pause", "steps/inbox/send"])
async def test_request_that_races_the_next_run_reaches_it(flow: Flow, verb: str) -> None:
    await _start(flow, INBOX)
    await flow.post("steps/inbox/send", value=1, key="first")
    await flow.complete({})
    body: dict[str, Any] = {"value": 2, "key": "second"} if verb.endswith("send") else {}

    latest = await _race_the_next_run(flow, lambda: flow.post(verb, **body))

    paused = await flow.runs.api.pool.fetchval("SELECT run_id::text FROM pauses")
    assert latest["iteration"] == 2
    assert (latest["status"] == "cancelled", paused == latest["id"], bool(latest["unread_values"])) == (
        verb == "cancel",
        verb == "pause",
        verb.endswith("send"),
    )
