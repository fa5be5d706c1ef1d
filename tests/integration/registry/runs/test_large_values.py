"""Inputs, results, signals and the states of loops can have 8 MiB, and a large one is stored once."""

import asyncio
import json
from asyncio import to_thread
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from decimal import Decimal
from typing import Any
from uuid import UUID

import asyncpg
import pytest

from lanes.tasks.triggers import start_triggered
from runlane.maintenance import thin_runs
from runlane.work import large_values
from runlane.work.completion import complete_items
from runlane.work.large_values import Holder
from runlane.work.model import AttemptSuccess
from runlane_sdk import Client, RunHandle
from runlane_sdk._values.codec import MAX_VALUE_BYTES
from runlane_sdk._values.large_values import LARGE_KEY, Splitter
from runlane_sdk._values.untyped import dump_untyped
from tests.support.paths import ROOT
from tests.support.registry import large_workflows as app
from tests.support.registry.applications import ServerClient, register_application
from tests.support.registry.examples import serving
from tests.support.registry.manual_runs import Flow, expire_runs
from tests.support.registry.task_steps import echo, lanes
from tests.support.waiting import until

pytestmark = pytest.mark.integration

BIG = app.make_text("big", 300_000)
RECEIVE = {"run": "receive", "config": {"timeout": "1h"}}
_LARGEST_ROW = """
SELECT max(size) FROM (
  SELECT length(t::text) FROM job_histories t UNION ALL SELECT length(t::text) FROM jobs t
  UNION ALL SELECT length(t::text) FROM work_item_details t UNION ALL SELECT length(t::text) FROM run_steps t
  UNION ALL SELECT length(t::text) FROM sent_values t UNION ALL SELECT length(t::text) FROM run_search_texts t
  UNION ALL SELECT length(t::text) FROM outbox_batches t) sizes (size)
"""
_IS_BLOCKED = """
SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock')
"""


@pytest.fixture
async def client(flow: Flow) -> AsyncIterator[Client]:
    harness = flow.runs.harness
    program = await register_application(flow, app.__name__, ROOT)
    async with serving(harness, program), harness.workers(), lanes(harness):
        yield ServerClient(flow.runs.caller)


async def count_values(flow: Flow) -> int:
    return int(await flow.runs.api.pool.fetchval("SELECT count(*) FROM large_values"))


async def apply_retention(flow: Flow, days: int = -1) -> None:
    async with flow.runs.api.pool.acquire() as conn:
        for _generation in range(3):
            async with conn.transaction():
                await expire_runs(conn, days)
                await thin_runs.thin_runs(conn, await thin_runs.find_runs(conn, UUID(int=0), 100))


async def age_run(flow: Flow, run_id: str) -> None:
    statement = "UPDATE job_histories SET closed_at = closed_at - interval '9 days' WHERE id = $1"
    await flow.runs.api.pool.execute(statement, UUID(run_id))


async def download(flow: Flow, run_id: str, reference: Any) -> Any:
    return await flow.runs.caller.http.get(f"/v1/runs/{run_id}/values/{reference[LARGE_KEY]}")


async def test_large_values_pass_through_runs_and_expire_with_them(flow: Flow, client: Client) -> None:
    for play in app.QUICK.values():
        await to_thread(play, client)

    assert await flow.runs.api.pool.fetchval(_LARGEST_ROW) < 256 * 1024
    assert await count_values(flow)
    await apply_retention(flow)
    assert await count_values(flow) == 0


@pytest.mark.slow
@pytest.mark.timeout(2500)
@pytest.mark.parametrize("name", app.FULL)
async def test_application_with_much_data_completes(client: Client, name: str) -> None:
    await to_thread(app.FULL[name], client)


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_fan_out_does_not_copy_the_value_that_all_elements_read(
    flow: Flow, client: Client, record_property: Callable[[str, object], None]
) -> None:
    measure = "SELECT pg_database_size(current_database())"
    before = await flow.runs.api.pool.fetchval(measure)

    await to_thread(app.copy_objects, client, 1_000, 5_000_000)

    growth = await flow.runs.api.pool.fetchval(measure) - before
    record_property("growth_bytes", growth)
    assert growth < 50_000_000


async def test_step_loads_only_what_it_takes(
    flow: Flow, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    loads: list[object] = []
    load_text = large_values.load_text

    async def count_loads(conn: Any, workspace_id: UUID, digest: str) -> str:
        loads.append(digest) if await conn.fetchval("SELECT current_user ^@ 'runlane_worker'") else None
        return await load_text(conn, workspace_id, digest)

    monkeypatch.setattr(large_values, "load_text", count_loads)
    totals = []
    for count in (2, 10):
        batch = {"customer": f"c{count}", "documents": app.list_documents(count, 40_000)}
        for workflow in (app.indexing, app.checked_indexing):
            await to_thread((await to_thread(workflow.start, batch, client=client)).wait)
        totals.append(len(loads))

    # Whichever step comes first loads the whole input, but no further element adds a load.
    assert 0 < totals[1] - totals[0] <= totals[0] + 2


async def test_lists_and_search_leave_a_large_field_out(flow: Flow) -> None:
    await flow.save("keep", {"wait": RECEIVE})
    await flow.start_saved("keep", order=7, text=f"needle {BIG}")

    (listed,) = (await flow.runs.caller.http.get("/v1/runs")).json()["items"]
    stored = (await flow.runs.get(flow.id))["input"]

    assert listed["input_summary"] == "text: (300 kB), order: 7"
    assert [len(await flow.list_runs(search=word)) for word in ("order", "needle", "large")] == [1, 0, 0]
    assert (stored["order"], stored["text"]["bytes"]) == (7, 300_009)
    assert (await download(flow, flow.id, stored["text"])).json() == f"needle {BIG}"


async def test_value_is_downloaded_only_through_a_run_that_has_it(flow: Flow) -> None:
    await flow.save("keep", {"wait": RECEIVE})
    await flow.start_saved("keep", text=BIG)
    reference = (await flow.runs.get(flow.id))["input"]["text"]
    await flow.start_saved("keep", text=reference)

    refused = await download(flow, flow.id, reference)
    imitation = (await flow.runs.get(flow.id))["input"]["text"]

    assert (refused.status_code, refused.json()["code"]) == (404, "value.not_found")
    assert (await download(flow, flow.id, imitation)).json() == reference


async def test_value_stays_until_the_last_run_that_needs_it_has_expired(flow: Flow) -> None:
    await flow.save("keep", {"wait": RECEIVE})
    await flow.start_saved("keep")
    await flow.post("steps/wait/send", value=BIG)
    await flow.advance()
    first = flow.id
    await flow.start_saved("keep", text=BIG)
    assert await count_values(flow) == 1
    async with flow.runs.api.caller("theirs") as other:
        theirs = Flow(replace(flow.runs, caller=other))
        await theirs.start(wait=RECEIVE)
        await theirs.post("steps/wait/send", value=BIG)
        await theirs.advance()
    assert await count_values(flow) == 2

    for run_id in (first, theirs.id):
        await age_run(flow, run_id)
    await apply_retention(flow, days=1)

    assert await count_values(flow) == 1, "Each workspace holds only its own copy."
    assert (await flow.runs.get(first))["thinned_at"]
    assert (await download(flow, flow.id, (await flow.runs.get(flow.id))["input"]["text"])).json() == BIG


async def test_parent_holds_the_result_of_its_child(flow: Flow) -> None:
    await flow.save("inner", {"make": echo()})
    await flow.start(call={"run": "child", "config": {"workflow": "inner", "result": "make"}})
    (item,) = await flow.claim()
    splitter = Splitter()
    success = AttemptSuccess(item.ref, result=splitter.split([BIG]), large_values=splitter.texts)
    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        await complete_items(conn, [success])
    await flow.advance()

    (step,) = (await flow.runs.get(flow.id))["steps"]

    assert (await download(flow, flow.id, step["result"])).json() == [BIG]


async def test_rerun_holds_the_values_that_it_keeps(flow: Flow) -> None:
    await flow.start(wait=RECEIVE, use=echo("wait"))
    await flow.post("steps/wait/send", value=BIG)
    await flow.crash()
    await flow.rerun(failed=True)

    kept = (await flow.runs.get(flow.id))["steps"][0]["result"]

    assert (await download(flow, flow.id, kept)).json() == BIG


async def test_repeated_signal_is_recognized_in_any_order_of_its_keys(flow: Flow) -> None:
    await flow.start(wait=RECEIVE, other=RECEIVE)
    values = [[{"a": BIG, "b": 1}], [{"b": 1, "a": BIG}], [{"a": BIG, "b": 2}]]

    answers = [(await flow.post("steps/wait/send", value=each)).json() for each in values]

    assert [each.get("changed", each.get("code")) for each in answers] == [True, False, "step.received"]


async def test_one_byte_too_many_is_refused_with_a_remedy(flow: Flow) -> None:
    await flow.save("keep", {"wait": RECEIVE})
    text = "x" * (MAX_VALUE_BYTES - len('{"text":""}'))
    await flow.start_saved("keep", text=text)

    start = await flow.runs.caller.http.post(
        "/v1/runs", json={"definition": "keep", "input": {"text": f"{text}x"}}
    )
    send = await flow.post("steps/wait/send", value={"text": f"{text}x"})

    for refused in (start, send):
        assert refused.status_code == 422
        assert "8,388,609 bytes as JSON, and the limit is 8,388,608. Keep the data in your" in refused.text
    assert (await flow.post("steps/wait/send", value={"text": text})).is_success


@pytest.mark.parametrize(
    ("text", "status"),
    [("[" + "[]," * 2_000_000 + "0]", 413), (f'"{"[]," * 2_000_000}"', 202)],
    ids=["lists", "text"],
)
async def test_request_with_too_many_values_is_refused_before_it_is_parsed(
    flow: Flow, text: str, status: int
) -> None:
    await flow.save("keep", {"wait": RECEIVE})
    body = f'{{"definition": "keep", "input": {{"data": {text}}}}}'

    response = await flow.runs.caller.http.post(
        "/v1/runs", content=body, headers={"Content-Type": "application/json"}
    )

    assert response.status_code == status


async def test_limit_applies_by_a_field_within_a_large_value(flow: Flow) -> None:
    await register_application(flow, app.__name__, ROOT)
    await flow.save("keep", {"file": {"run": "task:file_order"}})
    for customer, text in (("ada", BIG), ("bo", BIG), ("ada", "")):
        await flow.start_saved("keep", order={"customer": customer, "text": text})
        await flow.advance()

    keys = [row[0] for row in await flow.runs.api.pool.fetch("SELECT limit_key FROM work_items ORDER BY id")]

    assert keys[0] == keys[2] != keys[1]


async def test_value_that_retention_is_deleting_is_stored_again(flow: Flow) -> None:
    pool = flow.runs.api.pool
    old, new = (Holder(flow.runs.caller.workspace_id, UUID(int=n)) for n in (1, 2))
    splitter = Splitter()
    splitter.split(BIG)

    async def store(holder: Holder) -> None:
        async with pool.acquire() as conn, conn.transaction():
            await large_values.store(conn, holder, splitter.texts)

    await store(old)
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM large_values FOR UPDATE")
        storing = asyncio.ensure_future(store(new))
        await until(lambda: pool.fetchval(_IS_BLOCKED))
        await large_values.release(conn, [old.id])
    await storing

    assert json.loads(await pool.fetchval("SELECT text FROM large_values")) == BIG
    assert await pool.fetchval("SELECT holder_id FROM large_value_holders") == new.id


async def test_no_other_text_can_be_stored_under_a_digest(flow: Flow) -> None:
    splitter = Splitter()
    digest = splitter.split(BIG)[LARGE_KEY]

    async with flow.runs.api.pool.acquire() as conn:
        with pytest.raises(asyncpg.CheckViolationError):
            await large_values.store(conn, Holder(flow.runs.caller.workspace_id, UUID(int=1)), {digest: "1"})


async def test_rerun_keeps_the_keys_of_elements_that_were_stored_with_tags(flow: Flow) -> None:
    await flow.start(list=echo(), each=echo("list") | {"for_each": "list"})
    await flow.complete(result=dump_untyped([Decimal("1.50")]))
    migrated = """UPDATE jobs SET spec = spec || '{"identity": "of-its-tags/1"}' WHERE step_id = 'each'"""
    await flow.advance()
    assert await flow.runs.api.pool.execute(migrated) == "UPDATE 1"
    key = await flow.key(await flow.crash())
    await flow.rerun(from_step="list")
    await flow.complete(result=["2", "1.50"])

    other, same = [await flow.key(item) for item in await flow.claim()]

    assert same == key != other


async def test_follow_up_can_have_the_largest_input(flow: Flow, client: Client) -> None:
    size = MAX_VALUE_BYTES - 100
    await to_thread((await to_thread(app.order_reading.using(client).enqueue, size)).result)

    async def find_run() -> Any:
        await start_triggered(flow.runs.harness.pool)
        return await flow.runs.api.pool.fetchval("SELECT id FROM job_histories")

    await until(find_run)
    run = RunHandle(await find_run(), client)

    assert (await to_thread(run.result, app.read))[2] == size
