"""Deliveries whose senders end, whose secrets are lost, and endpoints that want to be left alone."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from uuid import UUID

import orjson
import pytest
import structlog.testing
from httpx2 import AsyncClient
from temporalio.client import Client
from temporalio.service import RPCError
from temporalio.worker import Worker

from activities.deliveries import DeliveryActivities, SenderResources
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.db.connection import Pool
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.inventory import VulnerabilityChanged
from runlane.integrations.model import MAX_BREAKER_DELAY, MAX_LOSSES, RETRY_DELAYS, IntegrationKind
from runlane.integrations.transports.transport import Endpoint, OutboundMessage, SendResult
from runlane.settings import Settings
from runlane.worker import RUNNER
from tests.support.api_harness import ApiWorld, Caller
from tests.support.bus.delivery_harness import DeliveryWorld, cancelled, delivery_world, detected
from tests.support.bus.receivers import Received, Reply, receiver, reply, sender
from tests.support.bus.trackers import Jira
from tests.support.factories import insert_workspace
from tests.support.waiting import until
from workflows.delivery import DeliverWorkflow
from workflows.starters import start_deliveries

pytestmark = pytest.mark.integration

TOKEN = "XQ4f9sYc7hQ2LmZ8wpB3"


class Leaky:
    """A transport with a bug, whose error shows the address."""

    def validate(self, config: Mapping[str, object], secrets: Mapping[str, str] | None) -> None:
        """Passes."""

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """Breaks."""
        raise ValueError(f"cannot make anything of {endpoint.config['url']}")


def always(status: int, body: bytes = b"", **headers: str) -> Callable[[Received], Reply]:
    return lambda _request: Reply(status, body, {name.replace("_", "-"): it for name, it in headers.items()})


async def test_senders_that_end_before_they_have_an_answer_cost_a_delivery_no_attempt(
    ways: DeliveryWorld, pool: Pool
) -> None:
    statuses = [500]
    async with receiver(lambda _request: Reply(statuses[-1])) as served:
        hook = await ways.connect(served.url)
        await ways.hear(cancelled(ways.workspace_id))
        for _ in range(len(RETRY_DELAYS) + 1):  # as many as it has attempts
            await ways.take(hook)
            await ways.let_time_pass(hook)
        for _ in range(len(RETRY_DELAYS)):
            await ways.deliver(hook)
            await ways.let_time_pass(hook)
        assert await pool.fetchval("SELECT state FROM deliveries") == "pending"
        statuses.append(200)
        await ways.deliver(hook)

    row = await pool.fetchrow("SELECT state, attempts, losses, claimed_at FROM deliveries")
    assert row is not None
    assert tuple(row) == ("delivered", 2 * (len(RETRY_DELAYS) + 1), len(RETRY_DELAYS) + 1, None)


async def test_a_delivery_that_ends_each_of_its_senders_is_given_up_unsent(
    ways: DeliveryWorld, pool: Pool
) -> None:
    async with receiver(always(200)) as served:
        hook = await ways.connect(served.url)
        await ways.hear(cancelled(ways.workspace_id))
        for _ in range(MAX_LOSSES):
            await ways.take(hook)
            await ways.let_time_pass(hook)
        await ways.deliver(hook)

    assert not served.received
    row = await pool.fetchrow("SELECT state, losses, error FROM deliveries")
    assert row is not None
    assert (row["state"], row["losses"]) == ("failed", MAX_LOSSES)
    assert "The sender stopped" in row["error"]
    assert await pool.fetchval("SELECT outcome FROM delivery_attempts") == "lost"
    assert (await ways.told())[-1] == "integration.delivery.failed"
    assert (await ways.endpoint(hook))["failures"] == 0


async def test_a_delivery_that_was_accepted_does_not_end_the_pause_that_another_was_told(
    ways: DeliveryWorld, pool: Pool
) -> None:
    left = [Reply(429, b"", {"Retry-After": "3600"})]
    async with receiver(lambda _request: left.pop() if left else Reply(200)) as served:
        hook = await ways.connect(served.url)
        await ways.hear(*(cancelled(ways.workspace_id) for _ in range(4)))
        assert await ways.deliver(hook) == 4
        await ways.hear(cancelled(ways.workspace_id))
        assert await ways.deliver(hook) == 0

    assert sorted(await ways.states(hook)) == ["delivered/1/200"] * 3 + ["pending/0/-", "pending/1/429"]
    wait = "SELECT held_until > clock_timestamp() + interval '3500 seconds' FROM integrations"
    assert await pool.fetchval(wait)
    assert (await ways.endpoint(hook))["failures"] == 0


async def test_a_test_is_sent_to_an_endpoint_that_is_left_alone_and_nothing_else_is(
    api: ApiWorld, caller: Caller
) -> None:
    answers = [Reply(429, b"", {"Retry-After": "3600"})]
    async with (
        delivery_world(api.settings, api.pool, caller.workspace_id) as ways,
        receiver(lambda _request: answers.pop() if answers else Reply(200)) as served,
    ):
        hook = await ways.connect(served.url)
        await ways.hear(cancelled(ways.workspace_id))
        await ways.deliver(hook)
        await ways.hear(cancelled(ways.workspace_id))
        await api.pool.execute("DELETE FROM commands")
        await caller.http.post(f"/v1/integrations/{hook}/test")
        is_called = await api.pool.fetchval("SELECT due_at <= clock_timestamp() FROM commands")
        assert await ways.deliver(hook) == 1

    assert is_called
    assert [request.json["type"] for request in served.received] == ["job.cancelled", "integration.test"]
    assert await api.pool.fetchval("SELECT held_until > clock_timestamp() FROM integrations")


async def test_the_pause_of_an_endpoint_outlives_what_another_sender_had_under_way(
    ways: DeliveryWorld, pool: Pool
) -> None:
    async with receiver(always(200)) as served:
        hook = await ways.connect(served.url)
        await ways.hear(cancelled(ways.workspace_id))
        load = await ways.take(hook)
        await pool.execute("UPDATE integrations SET held_until = clock_timestamp() + interval '1 hour'")
        await ways.activities._send(load)
        await ways.hear(cancelled(ways.workspace_id))
        assert await ways.deliver(hook) == 0

    assert await ways.states(hook) == ["delivered/1/200", "pending/0/-"]


async def test_a_lost_key_fails_attempts_with_its_name_and_leaves_the_endpoint_alone(
    ways: DeliveryWorld, pool: Pool
) -> None:
    async with receiver(always(200)) as served, sender() as (client, _):
        outbound = SenderResources(
            client, ways.activities._resources.transports, Keyring(), jitter=lambda: 0.5
        )
        without = replace(ways, activities=DeliveryActivities(pool, outbound))
        hook = await ways.connect(served.url)
        await ways.hear(cancelled(ways.workspace_id))
        assert await without.deliver(hook) == 1
        assert await without.deliver(hook) == 0  # it does not go round and round
        paused = await pool.fetchval("SELECT held_until - clock_timestamp() FROM integrations")
        error = await pool.fetchval("SELECT error FROM deliveries")
        for _ in range(len(RETRY_DELAYS)):
            await ways.let_time_pass(hook)
            await without.deliver(hook)

        assert await ways.states(hook) == [f"failed/{len(RETRY_DELAYS) + 1}/-"]
        await ways.hear(cancelled(ways.workspace_id))  # and with its key all is well again
        await ways.let_time_pass(hook)
        await ways.deliver(hook)

    assert "Add it back to RUNLANE_SECRET_KEYS" in error
    assert paused > 0.9 * MAX_BREAKER_DELAY
    assert (await ways.states(hook))[1] == "delivered/1/200"
    assert "integration.delivery.failed" in await ways.told()


async def test_a_secret_that_was_changed_in_the_database_fails_attempts_and_shows_nothing(
    ways: DeliveryWorld, pool: Pool
) -> None:
    async with receiver(always(200)) as served:
        hook = await ways.connect(served.url)
        await pool.execute("UPDATE integration_secrets SET ciphertext = ciphertext || '\\x00'::bytea")
        await ways.hear(cancelled(ways.workspace_id))
        assert await ways.deliver(hook) == 1
        assert await ways.deliver(hook) == 0

    assert not served.received
    error = await pool.fetchval("SELECT error FROM deliveries")
    assert (
        error == "The integration's secrets cannot be read: "
        "A stored secret failed its integrity check. Set the secret again."
    )


async def test_nothing_that_is_kept_of_a_delivery_shows_the_address_of_its_endpoint(
    ways: DeliveryWorld, pool: Pool
) -> None:
    """Answers that echo it, connections that fail, and a transport whose error quotes it."""

    def echo(request: Received) -> Reply:
        return Reply(500, f"{request.target} knows {TOKEN}".encode())

    async with receiver(echo) as served, sender() as (client, _):
        url = f"{served.url}/services/{TOKEN}?key={TOKEN}"
        outbound = SenderResources(client, {IntegrationKind.WEBHOOK: Leaky()}, ways.keyring)
        broken = replace(ways, activities=DeliveryActivities(pool, outbound))
        hooks = [await ways.connect(url) for _ in range(3)]
        await pool.execute(
            "UPDATE integrations SET config = jsonb_build_object('url', $2::text) WHERE id = $1",
            hooks[2],
            f"http://127.0.0.1:1/{TOKEN}",
        )
        with structlog.testing.capture_logs() as lines:
            await ways.hear(cancelled(ways.workspace_id))
            for hook, each in zip(hooks, (ways, broken, ways), strict=True):
                assert await each.deliver(hook) == 1

    assert len(served.received) == 1
    kept = await pool.fetch(
        "SELECT to_jsonb(d)::text AS row FROM deliveries d UNION ALL"
        " SELECT to_jsonb(a)::text FROM delivery_attempts a UNION ALL SELECT to_jsonb(o)::text FROM outbox o"
    )
    assert len(kept) > 6
    assert TOKEN not in "".join(row["row"] for row in kept)
    assert [line["event"] for line in lines if line["log_level"] == "error"] == ["transport_crashed"]
    assert TOKEN not in str(lines)


async def test_what_a_chat_answers_is_kept_without_credentials_and_apart_from_its_error(
    ways: DeliveryWorld, pool: Pool
) -> None:
    secret = "xoxb-" + "1234567890-abcdefABCDEF"
    said = orjson.dumps({"ok": False, "error_code": 403, "description": f"kicked: {secret}"})
    async with receiver(always(403, said)) as served:
        chats = {
            IntegrationKind.SLACK: ({}, {"url": f"{served.url}/services/T0/B0/{TOKEN}"}),
            IntegrationKind.TELEGRAM: (
                {"chat_id": 7, "api_url": served.url},
                {"token": f"123456:{TOKEN}{TOKEN}"},
            ),
        }
        for kind, (config, secrets) in chats.items():
            chat = await ways.connect_as(kind, config, secrets)
            await ways.hear(cancelled(ways.workspace_id))
            await ways.deliver(chat)

    rows = await pool.fetch("SELECT error, excerpt FROM delivery_attempts ORDER BY ended_at")
    assert [row["error"] for row in rows] == ["HTTP 403", "Telegram responded with 403."]
    for row in rows:
        assert "kicked" in row["excerpt"]
        assert secret not in row["excerpt"]
        assert TOKEN not in row["excerpt"]
    everything = await pool.fetch(
        "SELECT to_jsonb(i)::text AS row FROM integrations i UNION ALL SELECT o.data::text FROM outbox o"
        " UNION ALL SELECT d.error FROM deliveries d WHERE d.error IS NOT NULL"
    )
    assert len(everything) > len(chats)
    for text in (TOKEN, "kicked"):
        assert text not in "".join(row["row"] for row in everything)


@pytest.mark.parametrize("address", ["https://tracker.test/\0", "https://tracker.test/" + "x" * 3_000])
async def test_a_ticket_whose_address_no_row_takes_is_made_once(ways: DeliveryWorld, address: str) -> None:
    def respond(request: Received) -> Reply:
        if request.method == "GET":
            return reply([])
        labels = [{"name": label} for label in request.json["labels"]]
        return reply({"number": 1, "state": "open", "labels": labels, "html_url": address}, 201)

    async with receiver(respond) as served:
        config = {"repository": "acme/app", "api_url": served.url}
        tracker = await ways.connect_as(IntegrationKind.GITHUB, config, {"token": TOKEN})
        await ways.hear(detected(ways.workspace_id))
        assert await ways.deliver(tracker) == 1

    assert await ways.states(tracker) == ["delivered/1/200"]
    assert await ways.told("integration.ticket.") == ["integration.ticket.created"]


async def test_a_workspace_whose_endpoints_are_all_dead_leaves_places_to_others(
    settings: Settings, pool: Pool, workspace_id: UUID
) -> None:
    other = await insert_workspace(pool, "other")
    async with (
        delivery_world(settings, pool, workspace_id, places=4) as ways,
        receiver(lambda _request: None) as dead,
        receiver(always(200)) as well,
    ):
        hooks = [await ways.connect(dead.url) for _ in range(6)]
        ours = await ways.connect(well.url, workspace_id=other)
        await ways.hear(cancelled(workspace_id), cancelled(other))
        stuck = [asyncio.create_task(ways.deliver(hook)) for hook in hooks]
        await until(lambda: len(dead.received) == 2)
        assert await ways.deliver(ours, owner=other) == 1
        assert len(dead.received) == 2
        for task in stuck:
            task.cancel()
        await asyncio.gather(*stuck, return_exceptions=True)

    assert await ways.states(ours) == ["delivered/1/200"]


async def test_turns_of_workflows_take_their_places_in_the_name_of_the_workspace(
    settings: Settings, pool: Pool, workspace_id: UUID
) -> None:
    temporal = await Client.connect(settings.temporal_address)
    other = await insert_workspace(pool, "other")
    core = Worker(temporal, task_queue=names.CORE_QUEUE, workflows=[DeliverWorkflow], workflow_runner=RUNNER)
    async with (
        delivery_world(settings, pool, workspace_id, places=2) as ways,
        receiver(lambda _request: None) as dead,
        receiver(always(200)) as well,
        core,
        Worker(temporal, task_queue=names.DELIVERY_QUEUE, activities=[ways.activities.deliver]),
    ):
        hooks = {await ways.connect(dead.url): workspace_id for _ in range(3)}
        hooks[await ways.connect(well.url, workspace_id=other)] = other
        await ways.hear(cancelled(workspace_id), cancelled(other))
        for hook, owner in hooks.items():
            if owner == other:
                await until(lambda: len(ways.activities._semaphore._waiting) == 2)
            await start_deliveries(temporal, f"{names.DELIVER_PREFIX}{hook}", str(owner))
        await until(lambda: len(well.received) == 1)
        assert len(dead.received) == 1
        for hook in hooks:
            with suppress(RPCError):  # the one that has answered has ended
                await temporal.get_workflow_handle(f"{names.DELIVER_PREFIX}{hook}").terminate()


def _like(event: Envelope, name: str) -> Envelope:
    """What came of a finding later."""
    leaf = {
        "reopened": EVENT_CATALOG.vulnerability.reopened,
        "resolved": EVENT_CATALOG.vulnerability.resolved,
    }
    said = {key: event.data[key] for key in ("vulnerability_id", "asset_id", "check_id", "severity")}
    payload = VulnerabilityChanged.model_validate(said)
    return envelope(leaf[name], payload, workspace_id=event.workspace_id, subject=event.subject, ordinal=name)


async def test_a_ticket_that_is_opened_again_or_closed_is_not_told_as_created(
    ways: DeliveryWorld, pool: Pool
) -> None:
    tracker = Jira()
    event = detected(ways.workspace_id)
    back, gone = (_like(event, name) for name in ("reopened", "resolved"))
    async with receiver(tracker.answer) as served:
        config = {"url": served.url, "email": "me@acme.test", "project": "SEC"}
        hook = await ways.connect_as(IntegrationKind.JIRA, config, {"token": "token-of-jira"})
        tracker.lost_after = "create"
        for each in (event, gone, back):
            await ways.hear(each)
            await ways.deliver(hook)
            await ways.let_time_pass(hook)
            await ways.deliver(hook)

    assert tracker.changes == ["create", "closed", "comment", "open"]
    assert [state.partition("/")[0] for state in await ways.states(hook)] == ["delivered"] * 3
    assert await ways.told("integration.ticket.") == ["integration.ticket.created"]
    told = await pool.fetchval("SELECT data FROM outbox WHERE type = 'integration.ticket.created'")
    assert told["reference"] == f"{served.url}/browse/SEC-1"
    assert told["vulnerability_id"] == event.data["vulnerability_id"]
