"""A workflow runs on real workers, with its own version of the code, and whatever it waits for wakes it."""

from collections.abc import AsyncIterator
from copy import deepcopy
from dataclasses import replace
from typing import Any

import pytest

from runlane.registry.runs import task_functions
from runlane.work import queries
from runlane_sdk._transport.protocol import WorkflowSpec
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.fake_workers import FakeWorker
from tests.support.registry.manual_runs import Flow
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import Runs, echo, lanes
from tests.support.work import invoice_workflow
from tests.support.work.work_queue_harness import item
from tests.support.work.work_runner_harness import queue_worker

pytestmark = pytest.mark.integration


@pytest.fixture
async def deployed(api: ApiHarness, caller: Caller, run_harness: RunHarness) -> AsyncIterator[Runs]:
    """Temporal, the lanes, and a queue worker that has registered the workflow `invoice`."""
    harness = replace(run_harness, workspace_id=caller.workspace_id)
    async with lanes(harness), queue_worker(api.settings, work_apps=invoice_workflow.__name__, work_slots=1):
        await harness.until("SELECT true FROM worker_releases, work_kinds k WHERE k.name = 'invoice.bill'")
        yield Runs(api, caller, harness)


async def test_python_workflow_reads_every_page_on_a_real_worker(
    deployed: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (task_functions, queries):
        assert f" {queries.RESULTS_PER_PAGE}" in module._RESULTS
        monkeypatch.setattr(module, "_RESULTS", module._RESULTS.replace(f" {queries.RESULTS_PER_PAGE}", " 2"))
    monkeypatch.setattr("runlane.inventory.lists.task_functions._PAGE_SIZE", 2)
    monkeypatch.setattr("runlane.registry.jobs.admission.CHUNK_SIZE", 2)
    await deployed.add_hosts("lab.test", *"abcde")
    count = item(kind="invoice_count", payload="{}")
    (counter,) = await deployed.queue.add(replace(count, after=tuple(await deployed.queue.add(*[count] * 5))))

    run_id = (await deployed.post("runs", definition="invoice"))["run_id"]
    await deployed.until_started(run_id, "discount")
    await deployed.post(f"runs/{run_id}/steps/discount/send", value=50)

    assert (await deployed.finish(run_id))[0] == "completed"
    assert (await deployed.results(run_id))["bill"] == {"total": 1450, "jobs": 5, "hosts": 5}
    await deployed.harness.until("SELECT ended_at IS NOT NULL FROM work_items WHERE id = $1", counter)
    assert (
        await deployed.harness.value("SELECT result FROM work_item_details WHERE item_id = $1", counter) == 5
    )


async def test_worker_of_another_version_leaves_a_step_alone(deployed: Runs) -> None:
    definition = deepcopy(invoice_workflow.invoice.definition)
    definition["jobs"]["seats"]["signature"] = "of another version"
    definition["jobs"]["seats"]["config"] = {"discount": 30}

    newer = FakeWorker(
        "new", "runlane", "2", [invoice_workflow.__name__], [WorkflowSpec(definition=definition)]
    )
    async with deployed.api.pool.acquire() as conn, conn.transaction():
        await newer.renew(conn)

    await deployed.post("runs", definition="invoice")

    await deployed.harness.until(
        "SELECT true FROM work_item_details d WHERE result IS NOT NULL OR d::text ~ 'no such parameter'"
    )
    assert await deployed.harness.value("SELECT count(*) FROM work_items WHERE ended_at IS NOT NULL") == 0


async def test_function_of_a_step_runs_only_in_its_registered_workflow(deployed: Runs) -> None:
    copy = invoice_workflow.invoice.definition
    async with deployed.api.caller("theirs") as other:
        for caller in (deployed.caller, other):
            refused = [
                await caller.http.post("/v1/runs", json={"definition": copy}),
                await caller.http.put("/v1/definitions", json={"definition": copy}),
                await caller.http.post("/v1/work-items", json={"items": [{"kind": "invoice.seats"}]}),
            ]
            shared = await caller.http.post("/v1/work-items", json={"items": [{"kind": "invoice_count"}]})

            assert ["is a step's function" in each.text for each in refused] == [True] * 3
            assert shared.status_code == 201
            for path in ("/v1/queue-workers", "/v1/work-items/kinds"):
                listed = (await caller.http.get(path)).text
                assert "invoice_count" in listed
                assert ("invoice.seats" in listed) == (caller is deployed.caller)

    for name, is_refused in (("discount", True), ("price", True), ("currency", False)):
        body = {"definition": "invoice", "config": {"bill": {name: 0}}}
        checked = await deployed.caller.http.post("/v1/runs", json=body)
        assert (f"cannot override `{name}`" in checked.text) == is_refused
        assert checked.is_success != is_refused

    (unchecked,) = await deployed.queue.add(item(kind="invoice.seats", payload="{}"))  # As by SQL.
    await deployed.harness.until("SELECT ended_at IS NOT NULL FROM work_items WHERE id = $1", unchecked)
    error = "SELECT last_error FROM work_item_details WHERE item_id = $1"
    assert "runs only as a step" in await deployed.api.pool.fetchval(error, unchecked)


@pytest.mark.parametrize(
    ("tool", "action", "body"),
    [
        ("receive", "steps/gate/send", {"value": 1}),
        ("receive", "steps/gate/cancel", {}),
        ("receive", None, {}),
        ("approval", "steps/gate/approve", {}),
        ("approval", "cancel", {}),
        ("approval", None, {}),
    ],
)
async def test_waiting_run_is_woken_by_a_request_or_its_deadline(
    flow: Flow, tool: str, action: str | None, body: dict[str, Any]
) -> None:
    await flow.start(gate={"run": tool}, last=echo("gate", when="always"))
    assert await flow.claim() == []

    if action:
        (await flow.post(action, **body)).raise_for_status()
    else:
        await flow.runs.api.pool.execute("UPDATE jobs SET due_at = now()")

    assert len(await flow.claim()) == 1
