"""Definitions that take one of Runlane's events as their input get one run for each event."""

from dataclasses import dataclass
from typing import Any
from uuid import UUID

import pytest

from lanes.sinks.integrations import IntegrationsSink
from lanes.tasks.triggers import start_triggered
from runlane.bridge.events import BusEvent, Envelope
from runlane.inventory.trigger_queue import Discoverer, queue_discovery_triggers
from runlane.work.chains import MAX_EVENT_HOPS
from runlane_sdk import Workflow
from runlane_sdk.events import VulnerabilityDetected
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.importer import Importer
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo
from tests.support.registry.triggers import STEP, end_runs, save
from tests.support.scanner.scan_samples import json_lines, nuclei_result

pytestmark = pytest.mark.integration

GATE = {"gate": {"run": "approval"}}
DETECTED = "vulnerability.detected"
_EVENTS = """
SELECT event_id, type, workspace_id, subject, data, attributes, created_at
FROM outbox WHERE type = $1 ORDER BY id
"""


@dataclass(frozen=True)
class Estate:
    api: ApiHarness
    caller: Caller

    async def save(self, name: str = "fix", on: object = DETECTED, **keys: object) -> None:
        await save(self.caller, name, **{"on": on, "inputs": {"host": "string"}, "jobs": GATE, **keys})

    async def detect(self, *labels: str) -> None:
        results = (nuclei_result(f"http://{label}.lab.test:81/") for label in labels)
        await Importer(self.api, self.caller).run(json_lines(*results))

    async def read(self, event_type: str = DETECTED) -> list[BusEvent]:
        rows = await self.api.pool.fetch(_EVENTS, event_type)
        return [BusEvent(Envelope(*tuple(row)[:6]), 1, row["created_at"]) for row in rows]

    async def deliver(self, event_type: str = DETECTED) -> list[Any]:
        """Hand the events of a type to the lane, and return the name and input of each triggered run."""
        sink = IntegrationsSink()
        async with self.api.pool.acquire() as conn, conn.transaction():
            await sink.handle(conn, await sink.select_relevant(conn, await self.read(event_type)))
        while await start_triggered(self.api.pool):
            pass
        runs = "SELECT name, input FROM job_histories WHERE trigger = 'event' ORDER BY name, input ->> 'host'"
        return list(map(tuple, await self.api.pool.fetch(runs)))


@pytest.fixture
async def estate(api: ApiHarness, caller: Caller) -> Estate:
    await api.add_target(caller, "lab.test")
    return Estate(api, caller)


async def test_each_finding_since_the_first_version_gets_one_run_of_each_matching_definition(
    estate: Estate,
) -> None:
    await estate.detect("earlier")
    await estate.save(on=[DETECTED, {"types": [DETECTED, "vulnerability.reopened"]}])
    await estate.save("only-b", {"types": DETECTED, "scope": {"hosts": ["b.lab.test"]}})
    await estate.save("severe", {"types": DETECTED, "min_severity": "critical"})
    async with estate.api.caller("theirs") as other:
        await save(other, "theirs", on=DETECTED, inputs={"host": "string"}, jobs=GATE)
    await estate.detect("a", "b")
    await estate.save(on=[DETECTED, {"types": [DETECTED, "vulnerability.resolved"]}])

    assert await estate.deliver() == [
        ("fix", {"host": "a.lab.test"}),
        ("fix", {"host": "b.lab.test"}),
        ("only-b", {"host": "b.lab.test"}),
    ]


async def test_python_workflow_gets_the_whole_event(estate: Estate) -> None:
    flow = Workflow("whole", VulnerabilityDetected, on=DETECTED, key="vulnerability_id")
    flow.approval("gate")
    await save(estate.caller, **flow.definition)
    await estate.detect("a")

    ((_, values),) = await estate.deliver()

    (event,) = await estate.read()
    assert VulnerabilityDetected(**values).event_id == event.envelope.id
    assert await estate.api.pool.fetchval("SELECT key FROM job_histories WHERE closed_at IS NULL")


@pytest.mark.parametrize("event_type", [DETECTED, "vulnerability.reopened"])
async def test_only_definitions_without_input_collect_events(estate: Estate, event_type: str) -> None:
    await estate.save(on=event_type)
    scan_id = await save(estate.caller, "scan", on=event_type)
    await estate.detect("a", "b")
    events = [each.envelope._replace(type=event_type) for each in await estate.read()]

    async with estate.api.pool.acquire() as conn:
        await queue_discovery_triggers(conn, Discoverer(estate.caller.workspace_id, None), events)

    queued = await estate.api.pool.fetch("SELECT definition_id FROM pending_triggers WHERE host IS NOT NULL")
    assert [row[0] for row in queued] == [UUID(scan_id)] * 2


async def test_scan_steps_cover_only_the_host_of_the_event(estate: Estate) -> None:
    await estate.detect("other")
    await estate.save(on={"types": DETECTED, "scope": {"targets": ["lab.test"]}}, jobs=STEP)
    await estate.detect("a")

    await estate.deliver()

    hosts = "SELECT array_agg(host) FROM run_hosts JOIN job_histories h ON h.id = run_id WHERE name = 'fix'"
    assert await estate.api.pool.fetchval(hosts) == ["a.lab.test"]


@pytest.mark.parametrize(("hops", "runs"), [(MAX_EVENT_HOPS - 1, 1), (MAX_EVENT_HOPS, 0)])
async def test_event_continues_the_chain_of_its_run(estate: Estate, hops: int, runs: int) -> None:
    await estate.save()
    await estate.detect("a")
    await estate.api.pool.execute("UPDATE job_histories SET hops = $1", hops)

    assert len(await estate.deliver()) == runs
    assert len(await estate.read("workflow.trigger.stopped")) == 1 - runs


async def test_end_of_a_named_definition_starts_one_run(estate: Estate) -> None:
    on = {"types": "workflow.run.completed", "definitions": "first"}
    await estate.save(on=on, inputs={"name": "string"})
    for name in ("first", "second"):
        await estate.caller.http.post("/v1/runs", json={"definition": {"name": name, "jobs": GATE}})
    await end_runs(estate.api)

    assert await estate.deliver("workflow.run.completed") == [("fix", {"name": "first"})]


async def test_chain_ends_once_and_a_child_only_for_a_definition_that_names_it(
    flow: Flow, api: ApiHarness, caller: Caller
) -> None:
    estate, completed = Estate(api, caller), "workflow.run.completed"
    await flow.save("loop", {"more": echo()}, repeat="more")
    await estate.save("any", on=completed, inputs={"name": "string"})
    await estate.save("named", on={"types": completed, "definitions": "loop"}, inputs={"name": "string"})
    await flow.save("outer", {"kid": {"run": "child", "config": {"workflow": "loop"}}})
    await flow.start_saved("outer")
    results: list[object] = [{}, {}, None]
    for result in results:
        await flow.complete(result)
    await flow.advance()

    assert await estate.deliver(completed) == [("any", {"name": "outer"}), ("named", {"name": "loop"})]
