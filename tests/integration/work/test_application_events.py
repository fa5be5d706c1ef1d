"""Events that an application publishes through the API, and the tasks and definitions that subscribe."""

from asyncio import to_thread
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from pydantic import SecretStr

from runlane.db.connection import Pool
from runlane.work.applications import register_kinds
from runlane_sdk import Client, task
from runlane_sdk.effects import MAX_EVENT_BYTES
from runlane_sdk.errors import InvalidInput
from runlane_sdk.events import ApplicationEmitted
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.triggers import STEP

pytestmark = pytest.mark.integration

PAID = {"name": "invoice.paid", "data": {"sku": "a-1", "next_page_token": "page-2"}}


@task(on="emitted:invoice.paid")
def ship(event: ApplicationEmitted) -> None: ...


@task(on="emitted:invoice.paid", workspace="ours")
def book(event: ApplicationEmitted) -> None: ...


@pytest_asyncio.fixture
async def caller(api: ApiHarness) -> AsyncIterator[Caller]:
    async with api.caller("ours") as own:
        yield own


@pytest.mark.checks_route_event("POST /v1/events")
async def test_task_gets_its_event_once_and_unredacted(api: ApiHarness, caller: Caller) -> None:
    async with api.pool.acquire() as conn:
        await register_kinds(conn, [ship.kind], "worker")

    first, repeat = [
        await caller.http.post("/v1/events", json=PAID, headers={"Idempotency-Key": "a"}) for _ in range(2)
    ]
    await caller.http.post("/v1/events", json={"name": "invoice.sent"})

    assert (first.status_code, first.json()) == (202, repeat.json())
    (payload,) = [row["payload"] for row in await api.pool.fetch("SELECT payload FROM work_item_details")]
    event = ApplicationEmitted.model_validate(payload["event"])
    assert (str(event.event_id), event.data, event.item_id) == (first.json()["id"], PAID["data"], None)
    (stored,) = await api.pool.fetch(
        "SELECT data, attributes FROM outbox WHERE event_id = $1", event.event_id
    )
    assert (stored["data"]["data"], stored["attributes"]["actortype"]) == ({"sku": "a-1"}, "api_key")


async def test_task_for_one_workspace_ignores_the_events_of_another(api: ApiHarness, caller: Caller) -> None:
    async with api.pool.acquire() as conn:
        await register_kinds(conn, [book.kind], "worker")

    async with api.caller("theirs") as other:
        for each in (caller, other):
            assert (await each.http.post("/v1/events", json=PAID)).status_code == 202

    assert await api.pool.fetchval("SELECT array_agg(workspace_id) FROM work_items") == [caller.workspace_id]


async def test_invalid_events_are_refused(api: ApiHarness, caller: Caller) -> None:
    for body, code in (
        ({"name": "Invoice Paid"}, "request.invalid"),
        ({"name": "paid", "data": {"text": "\0"}}, "request.invalid"),
        ({"name": "paid", "data": {"text": "x" * MAX_EVENT_BYTES}}, "request.invalid"),
        ({"name": "ghp_" + "a1b2c3" * 6}, "event.name"),
    ):
        assert_problem(await caller.http.post("/v1/events", json=body), 422, code)

    assert not await api.pool.fetch("SELECT FROM outbox WHERE type = 'application.emitted'")


async def test_trigger_needs_a_scope_and_a_valid_name(caller: Caller) -> None:
    for on, message in (("emitted:a", "Add a `scope`"), ("emitted:A!", "emitted:NAME")):
        definition = {"name": "after-deploy", "on": on, "jobs": STEP}
        assert message in (await caller.http.put("/v1/definitions", json={"definition": definition})).text


async def test_sdk_emits_once_per_key_and_refuses_data_that_would_change(pool: Pool, client: Client) -> None:
    ids = [await to_thread(client.emit, "paid", {"n": 1}, key=key) for key in ("a", "a", None)]
    with pytest.raises(InvalidInput):
        await to_thread(client.emit, "paid", {"card": SecretStr("4242")})

    rows = await pool.fetch("SELECT event_id FROM outbox WHERE type = 'application.emitted' ORDER BY id")
    assert [row["event_id"] for row in rows] == [ids[0], ids[2]] == ids[1:]
