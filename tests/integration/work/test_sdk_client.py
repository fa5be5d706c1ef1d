"""The SDK's client against the real API."""

import json
import os
import subprocess
import sys
from asyncio import to_thread
from contextlib import nullcontext
from dataclasses import dataclass, fields
from datetime import date, timedelta
from typing import Any

import pytest

from runlane.db.connection import Pool
from runlane.inventory.lists import queries as inventory
from runlane.work.applications import register_kinds
from runlane_sdk import ApiError, Client, Scope, WorkFailed, task
from runlane_sdk.models import Finding
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.guides import list_blocks
from tests.support.paths import ROOT
from tests.support.work.work_queue_harness import QueueHarness

pytestmark = pytest.mark.integration


@dataclass
class Rendered:
    day: date


@task(name="render_doc")
def render_doc(doc_id: str) -> Rendered:
    return Rendered(date.fromisoformat(doc_id))


@task(priority=7)
def remind(day: date) -> None: ...


async def test_result_is_typed_and_survives_archiving(client: Client, pool: Pool, caller: Caller) -> None:
    queue = QueueHarness(pool, caller.workspace_id)
    first = await to_thread(lambda: render_doc.using(client).enqueue("a"))
    second = await to_thread(lambda: render_doc.using(client, after=[first]).enqueue("b"))
    with pytest.raises(TimeoutError):
        await to_thread(first.result, 0.01)

    await queue.fail(await queue.claim_one())
    with pytest.raises(WorkFailed, match="failed: it broke"):
        await to_thread(first.result)
    with pytest.raises(
        WorkFailed, match=f"blocked by its dependency render_doc {first.id}, whose status is failed"
    ):
        await to_thread(second.result)

    await to_thread(client.retry_item, first.id)
    await queue.complete(await queue.claim_one(), result={"day": "2026-01-02"})
    await to_thread(client.cancel_item, second.id)
    assert await queue.archive() == 2
    assert await to_thread(first.result) == Rendered(date(2026, 1, 2))
    with pytest.raises(WorkFailed, match="was cancelled"):
        await to_thread(second.result)


async def test_running_api_accepts_a_kind_once_it_is_registered(client: Client, pool: Pool) -> None:
    configured = remind.using(client, key="once", delay=timedelta(days=1))
    with pytest.raises(ApiError, match="--app") as unknown:
        await to_thread(lambda: configured.enqueue(date.min))
    assert (unknown.value.status, unknown.value.code) == (422, "kind.unknown")

    async with pool.acquire() as conn:
        await register_kinds(conn, [remind.kind])

    first, again = [await to_thread(lambda: configured.enqueue(date.min)) for _ in range(2)]
    assert first == again
    assert await pool.fetchval("SELECT priority FROM work_items WHERE run_after > now()") == 7
    with pytest.raises(ApiError, match="day: Input should match format: date"):
        await to_thread(client.enqueue, remind.kind.name, {"day": "tomorrow"})


async def test_run_is_started_listed_and_cancelled(client: Client) -> None:
    with pytest.raises(ApiError, match="not found"):
        await to_thread(client.start_run, scope=Scope(targets=["shop.example.com"]))
    await to_thread(client.post, "/v1/targets", {"value": "shop.example.com"})

    run = await to_thread(client.start_run, scope=Scope(targets=["shop.example.com"]), name="ours")
    await to_thread(client.cancel_run, run.id)

    assert (await to_thread(client.wait_for_run, run.id, 60)).status == "cancelled"
    assert await to_thread(lambda: [each.name for each in client.runs(since=run.created_at)]) == ["ours"]
    assert await to_thread(lambda: list(client.findings(run=run.id, severity=["high", "critical"]))) == []
    assert Finding.model_fields.keys() <= {field.name for field in fields(inventory.Finding)}


FORKING_PRODUCER = """
import json, multiprocessing, sys
from runlane_sdk import Client, task

@task(name="render_doc")
def render_doc(doc_id: str) -> None: ...

def enqueue(process):
    barrier.wait()
    return [(f"{process}-{n}", str(render_doc.enqueue(f"{process}-{n}").id)) for n in range(15)]

if sys.argv[1] == "own":
    render_doc = render_doc.using(Client())
context = multiprocessing.get_context("fork")
barrier = context.Barrier(4)
handles = [("before", str(render_doc.enqueue("before").id))]
with context.Pool(4) as pool:
    handles += sum(pool.map(enqueue, range(4)), [])
print(json.dumps(dict(handles, after=str(render_doc.enqueue("after").id))))
"""


@pytest.mark.slow
@pytest.mark.parametrize("which", ["default", "own"])
async def test_forked_processes_get_the_handles_of_their_own_calls(
    api: ApiHarness, caller: Caller, pool: Pool, which: str
) -> None:
    async with served(api.app) as url:
        env = os.environ | {"RUNLANE_API_URL": url, "RUNLANE_API_KEY": caller.key}
        output = await to_thread(
            subprocess.check_output, [sys.executable, "-c", FORKING_PRODUCER, which], env=env
        )

    rows = await pool.fetch("SELECT payload ->> 'doc_id' AS doc, item_id::text FROM work_item_details")
    assert len(rows) == 62
    assert json.loads(output) == {row["doc"]: row["item_id"] for row in rows}


async def test_readme_example_runs(
    client: Client, api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    await api.add_target(caller, "shop.example.test")
    monkeypatch.setattr("runlane_sdk.Client", lambda: nullcontext(client))
    # No worker would end the scan, and a stream has no end.
    monkeypatch.setattr(client, "wait_for_run", client.get_run)
    monkeypatch.setattr(client, "stream_events", client.events)
    variables: dict[str, Any] = {}

    await to_thread(exec, list_blocks((ROOT / "sdk/README.md").read_text())[-1], variables)

    assert variables["run"].name == "Scan of shop.example.test"


async def test_long_list_is_enqueued_in_several_requests(
    client: Client, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane_sdk.client.MAX_ITEMS_PER_REQUEST", 2)
    async with pool.acquire() as conn:
        await register_kinds(conn, [remind.kind])

    await to_thread(client.enqueue_many, remind.kind.name, [{"day": "2027-01-01"}] * 5)

    assert await pool.fetchval("SELECT count(*) FROM work_items") == 5
