"""Integrations through the API and CLI, including one end-to-end delivery."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from uuid import UUID

import pytest
from standardwebhooks import Webhook
from temporalio.client import Client
from temporalio.worker import Worker

from lanes.sinks.integrations import IntegrationsSink
from runlane.alerts.integrations import secrets
from runlane.alerts.integrations.replay import BackfillFilter, backfill
from runlane.alerts.integrations.secrets import MAX_RETIRED_KEYS, IntegrationRef, decrypt_secrets
from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.db.connection import Pool
from runlane.processes.command_relay import run_command_relay
from runlane.processes.temporal_workers import RUNNER, run_deliveries
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, assert_problem, open_api, served
from tests.support.bus.delivery_harness import (
    UNREACHABLE_URL,
    DeliveryHarness,
    cancelled,
    detected,
    open_delivery_harness,
)
from tests.support.bus.event_bus import lane, produce, relay, running
from tests.support.bus.inboxes import sequence_events
from tests.support.bus.receivers import Received, Receiver, Reply, receiver
from tests.support.cli import Terminal
from tests.support.factories import insert_workspace
from tests.support.waiting import until
from workflows.delivery import DeliverWorkflow

pytestmark = pytest.mark.integration

PATH = "/v1/integrations"
SECRET = "the-value-of-a-header"
HOOK = {
    "kind": "webhook",
    "name": "siem",
    "config": {"url": "https://hooks.example.com/in"},
    "secrets": {"header.X-Token": SECRET},
    "types": ["job.*"],
}


async def create_webhook(caller: Caller, **changes: object) -> dict[str, object]:
    """Create a webhook and return the response body."""
    response = await caller.http.post(PATH, json={**HOOK, **changes})
    assert response.status_code == 201, response.text
    created: dict[str, object] = response.json()
    return created


@asynccontextmanager
async def open_deliveries(api: ApiHarness, caller: Caller) -> AsyncIterator[DeliveryHarness]:
    """Open a delivery harness for the caller's workspace."""
    async with open_delivery_harness(api.settings, api.pool, caller.workspace_id) as opened:
        yield opened


def ok(_request: Received) -> Reply:
    return Reply(200, b"thanks")


def server_error(_request: Received) -> Reply:
    return Reply(500)


async def test_every_change_to_an_integration_emits_an_event(caller: Caller, pool: Pool) -> None:
    created = await create_webhook(caller)
    path = f"{PATH}/{created['id']}"
    twice = await caller.http.post(PATH, json=HOOK)
    shown = await caller.http.get(path)
    tag = {"If-Match": shown.headers["ETag"]}
    edited = await caller.http.patch(path, json={"types": [], "name": "other"}, headers=tag)
    stale = await caller.http.patch(path, json={"name": "third"}, headers=tag)
    for action in ("disable", "disable", "enable", "enable"):
        assert (await caller.http.post(f"{path}/{action}", json={})).status_code == 200
    gone = await caller.http.delete(path, params={"reason": "no longer"})
    again = await caller.http.delete(path)

    assert str(created["signing_key"]).startswith("whsec_")
    assert_problem(twice, 409, "integration.duplicate")
    assert edited.json()["name"] == "other"
    assert_problem(stale, 412, "etag.stale")
    assert gone.status_code == 200
    assert_problem(again, 404, "integration.not_found")
    assert (await caller.http.get(PATH)).json()["items"] == []
    audited = await pool.fetch(
        "SELECT type, data->'changes' AS changes FROM outbox WHERE type ~ '^integ' ORDER BY id"
    )
    assert [tuple(row) for row in audited] == [
        ("integration.connected", None),
        ("integration.settings.updated", ["name", "filter"]),
        ("integration.settings.updated", ["status"]),
        ("integration.settings.updated", ["status"]),
        ("integration.disconnected", None),
    ]


async def test_secrets_cannot_be_read_or_redirected_to_another_url(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    created = await create_webhook(caller)
    path = f"{PATH}/{created['id']}"
    shown = await caller.http.get(path)
    listed = await caller.http.get(PATH)
    tag = {"If-Match": shown.headers["ETag"]}
    elsewhere = {"config": {"url": "https://elsewhere.example.com/"}}
    moved = await caller.http.patch(path, json=elsewhere, headers=tag)
    whole = await caller.http.patch(path, json={**elsewhere, "secrets": {}}, headers=tag)

    assert_problem(moved, 422, "integration.secrets")
    assert whole.status_code == 200, whole.text
    assert SECRET not in shown.text + listed.text + json.dumps(created) + moved.text
    assert str(created["signing_key"]) not in shown.text + listed.text + whole.text
    stored = await pool.fetch("SELECT string_agg(t::text, '') AS all FROM integrations t")
    assert SECRET not in stored[0]["all"]
    async with pool.acquire() as conn:
        keyring = Keyring.from_passphrases(api.settings.secret_key_texts)
        left = await decrypt_secrets(conn, _ref(caller, created), keyring)
    assert left.secrets == {}
    assert left.signing_keys == (created["signing_key"],)


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"config": {"url": "https://127.0.0.1/"}}, "integration.config"),
        ({"config": {"url": "http://example.com/"}}, "integration.config"),
        ({"config": {}}, "integration.config"),
        ({"types": ["no.such"]}, "filter.no_match"),
        ({"types": ["notification.*"]}, "filter.no_match"),
        ({"min_severity": "none"}, "request.invalid"),
        ({"kind": "pigeon"}, "request.invalid"),
        ({"secrets": {"header.Host": "x"}}, "integration.config"),
        ({"secrets": {"signing": "x"}}, "integration.config"),
    ],
)
async def test_invalid_integration_is_rejected(caller: Caller, changes: dict[str, object], code: str) -> None:
    response = await caller.http.post(PATH, json={**HOOK, **changes})

    assert_problem(response, 422, code)
    assert SECRET not in response.text


async def test_retired_signing_keys_stay_valid_until_they_expire(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    created = await create_webhook(caller)
    ref, keyring = _ref(caller, created), Keyring.from_passphrases(api.settings.secret_key_texts)
    path = f"{PATH}/{created['id']}/rotate"
    rotated = [(await caller.http.post(path)).json()["signing_key"] for _ in range(2)]
    edited = await caller.http.patch(
        f"{PATH}/{created['id']}", json={"secrets": {}}, headers={"If-Match": '"3"'}
    )
    async with pool.acquire() as conn:
        all_of_them = (await decrypt_secrets(conn, ref, keyring)).signing_keys
        await conn.execute("UPDATE integration_secrets SET expires_at = now() WHERE expires_at IS NOT NULL")
        later = (await decrypt_secrets(conn, ref, keyring)).signing_keys
    more = [await caller.http.post(path) for _ in range(MAX_RETIRED_KEYS + 1)]

    assert edited.status_code == 200
    assert all_of_them == (rotated[1], rotated[0], created["signing_key"])
    assert later == (rotated[1],)
    assert [response.status_code for response in more[:-1]] == [200] * MAX_RETIRED_KEYS
    assert_problem(more[-1], 409, "integration.too_many_keys")


async def test_key_rotation_reencrypts_integration_secrets(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    created = await create_webhook(caller)
    newer = Keyring.from_passphrases(["newer " * 8, *api.settings.secret_key_texts])
    async with pool.acquire() as conn, conn.transaction():
        rotated = [await secrets.reencrypt_secrets(conn, newer) for _ in range(2)]
        opened = await decrypt_secrets(conn, _ref(caller, created), Keyring.from_passphrases(["newer " * 8]))

    assert rotated == [2, 0]
    assert opened.secrets == {"header.X-Token": SECRET}


async def test_deliveries_can_be_inspected_and_replayed(api: ApiHarness, caller: Caller) -> None:
    async with open_deliveries(api, caller) as harness, receiver(ok) as target:
        hook = await harness.add_webhook(target.url)
        await harness.enqueue(*(cancelled(caller.workspace_id) for _ in range(3)))
        await harness.deliver(hook)
        rows = (await caller.http.get(f"{PATH}/{hook}/deliveries")).json()["items"]
        path = f"/v1/deliveries/{rows[0]['id']}"
        again = [(await caller.http.post(f"{path}/replay", json={})).json()["id"] for _ in range(2)]
        since = {"since": rows[-1]["created_at"]}
        bulk = [(await caller.http.post(f"{PATH}/{hook}/replay", json=since)).json() for _ in range(2)]
        await harness.deliver(hook)
        shown = (await caller.http.get(path)).json()
        async with api.caller_in(caller.workspace_id, ["integrations:read"]) as reader:
            seen = (await reader.http.get(path)).json()
            refused = await reader.http.post(f"{path}/replay", json={})

    assert [row["state"] for row in rows] == ["delivered"] * 3
    assert again[0] == again[1]
    assert bulk == [{"deliveries": 2, "has_more": False}, {"deliveries": 0, "has_more": False}]
    sent = [request.headers["webhook-id"] for request in target.received]
    assert sorted(sent[:3]) == sorted(sent[3:])
    assert shown["attempt_history"][0]["excerpt"] == "thanks"
    assert shown["body"]["type"] == "job.cancelled"
    assert seen["attempt_history"][0]["excerpt"] is None
    assert_problem(refused, 403, "key.permission")
    audited = await harness.list_events("operator.")
    assert len(audited) == 2


async def test_delivery_links_to_the_last_redelivery_of_its_own_event_and_webhook(
    api: ApiHarness, caller: Caller
) -> None:
    async def list_successors(hook: object) -> dict[str, str | None]:
        rows = (await caller.http.get(f"{PATH}/{hook}/deliveries")).json()["items"]
        return {row["id"]: row["successor_id"] for row in rows}

    async with open_deliveries(api, caller) as harness:
        hook, other = [await harness.add_webhook(UNREACHABLE_URL) for _ in range(2)]
        await harness.enqueue(*(cancelled(caller.workspace_id) for _ in range(2)))
    replayed, untouched = await list_successors(hook)

    copies = []
    for _ in range(2):
        await api.pool.execute("UPDATE deliveries SET state = 'failed', ended_at = now()")
        copies.append((await caller.http.post(f"/v1/deliveries/{replayed}/replay", json={})).json()["id"])

    first, last = copies
    assert await list_successors(hook) == {replayed: last, first: last, last: None, untouched: None}
    assert list((await list_successors(other)).values()) == [None, None]


async def test_read_only_key_sees_masked_urls(api: ApiHarness, caller: Caller) -> None:
    token = "XQ4f9sYc7hQ2LmZ8wpB3"
    url = f"https://hooks.example.com:8443/in/{token}"
    created = await create_webhook(caller, config={"url": url}, types=[])
    async with api.caller_in(caller.workspace_id, ["integrations:read", "events:read"]) as reader:
        seen = [await reader.http.get(f"{PATH}/{created['id']}"), await reader.http.get(PATH)]
        events = await reader.http.get("/v1/events")
    full = await caller.http.get(f"{PATH}/{created['id']}")

    assert seen[0].json()["config"] == {"url": "https://hooks.example.com:8443/***wpB3"}
    assert seen[1].json()["items"][0]["config"] == seen[0].json()["config"]
    assert full.json()["config"] == {"url": url}
    assert token not in "".join(response.text for response in (*seen, events))


async def test_replay_includes_a_delivery_whose_id_predates_its_creation_time(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    async with open_deliveries(api, caller) as harness, receiver(ok) as target:
        hook = await harness.add_webhook(target.url)
        await harness.enqueue(cancelled(caller.workspace_id))
        await harness.deliver(hook)
        made_at = await pool.fetchval(
            "UPDATE deliveries SET created_at = date_trunc('milliseconds', created_at) + interval '1 ms'"
            " RETURNING created_at"
        )
        again = await caller.http.post(f"{PATH}/{hook}/replay", json={"since": made_at.isoformat()})

    assert again.json() == {"deliveries": 1, "has_more": False}


@pytest.mark.checks_route_event("POST /v1/integrations/{integration_id}/backfill")
async def test_backfill_delivers_each_past_event_once(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    other_tenant = await insert_workspace(pool, "theirs")
    old = [cancelled(caller.workspace_id) for _ in range(3)]
    findings = [detected(caller.workspace_id, None, severity) for severity in ("low", "critical")]
    await sequence_events(pool, [*old, *findings, cancelled(other_tenant)])
    since = {"since": (await pool.fetchval("SELECT now() - interval '1 hour'")).isoformat()}
    async with open_deliveries(api, caller) as harness, receiver(ok) as target:
        hook = await harness.add_webhook(target.url, events=["job.*", "vulnerability.*"])
        high_only = await harness.add_webhook(target.url, min_severity="high")
        # not backfilled, because the integration already exists
        await sequence_events(pool, [cancelled(caller.workspace_id)])
        responses = [
            await caller.http.post(f"{PATH}/{hook}/backfill", json=since | more)
            for more in ({"types": ["vulnerability.detected"]}, {}, {})
        ]
        responses.append(await caller.http.post(f"{PATH}/{high_only}/backfill", json=since))
        while await harness.deliver(hook) or await harness.deliver(high_only):
            pass
        refused = [
            await caller.http.post(f"{PATH}/{hook}/backfill", json=body)
            for body in ({"since": "2999-01-01T00:00:00Z"}, since | {"types": ["notification.*"]})
        ]
        async with api.caller_in(caller.workspace_id, ["integrations:read"]) as reader:
            forbidden = await reader.http.post(f"{PATH}/{hook}/backfill", json=since)

    assert [response.json() for response in responses] == [
        {"deliveries": 2, "has_more": False},
        {"deliveries": 3, "has_more": False},
        {"deliveries": 0, "has_more": False},
        {"deliveries": 1, "has_more": False},
    ]
    delivered = [request.headers["webhook-id"] for request in target.received]
    assert sorted(delivered) == sorted(str(item.id) for item in (*old, *findings, findings[1]))
    assert_problem(refused[0], 422, "integration.time")
    assert_problem(refused[1], 422, "filter.no_match")
    assert_problem(forbidden, 403, "key.permission")
    assert len(await harness.list_events("operator.")) == 3


async def test_large_backfill_continues_across_calls(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    old = [cancelled(caller.workspace_id) for _ in range(25)]
    await sequence_events(pool, old)
    past = BackfillFilter(await pool.fetchval("SELECT now() - interval '1 hour'"), limit=10)
    async with open_deliveries(api, caller) as harness:
        hook = await harness.add_webhook(UNREACHABLE_URL)
        found = []
        for _ in range(4):
            async with pool.acquire() as conn, conn.transaction():
                found.append(await backfill(conn, harness.ref(hook), past, AuditContext()))

    assert [(item.deliveries, item.has_more) for item in found] == [
        (10, True), (10, True), (5, False), (0, False),
    ]  # fmt: skip
    rows = await pool.fetch("SELECT event_id FROM deliveries ORDER BY sequence, id")
    assert [row["event_id"] for row in rows] == [item.id for item in old]


async def test_test_delivery_is_attempted_once_and_emits_no_event(api: ApiHarness, caller: Caller) -> None:
    async with open_deliveries(api, caller) as harness, receiver(server_error) as target:
        hook = await harness.add_webhook(target.url)
        sent = await caller.http.post(f"{PATH}/{hook}/test")
        await harness.deliver(hook)
        shown = (await caller.http.get(f"/v1/deliveries/{sent.json()['id']}")).json()
        await caller.http.post(f"{PATH}/{hook}/disable", json={})
        refused = await caller.http.post(f"{PATH}/{hook}/test")

    assert sent.status_code == 202
    assert (shown["state"], shown["status"], shown["attempts"]) == ("failed", 500, 1)
    assert target.received[0].json["type"] == "integration.test"
    assert_problem(refused, 409, "integration.disabled")
    assert await harness.list_events() == ["integration.connected", "integration.settings.updated"]


@pytest.mark.each_redis
@pytest.mark.slow
async def test_event_is_delivered_end_to_end_and_listed_by_the_cli(
    settings: Settings, pool: Pool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second event arrives after the workflow has ended, so it must start a new one."""
    monkeypatch.setattr("runlane.alerts.integrations.due_watcher.IDLE_TIMEOUT_S", 0)
    inside = settings.model_copy(update={"outbound_allowed_networks": "127.0.0.0/8"})
    temporal = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    core = Worker(temporal, task_queue=names.CORE_QUEUE, workflows=[DeliverWorkflow], workflow_runner=RUNNER)
    async with open_api(inside, pool) as api, api.caller("ours") as caller, served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        async with (
            core,
            running(lambda stop: run_deliveries(inside, stop)),
            running(lambda stop: run_command_relay(inside, temporal, stop)),
            running(relay(inside)),
            running(lane(inside, IntegrationsSink())),
            receiver(ok) as target,
        ):
            added = await terminal.run(
                "integration",
                "create",
                "webhook",
                "siem",
                "--set",
                f"url=http://127.0.0.1:{target.port}",
                "--json",
            )
            assert added.code == 0, added.err
            await until(lambda: _has_lane(pool))
            for number in (1, 2):
                await produce(pool, [cancelled(caller.workspace_id)])
                await until(partial(_reached, target, number))
            tested = await terminal.run("integration", "test", "siem")
        listed = await terminal.api("GET integrations/@last/deliveries")
        removed = await terminal.run("integration", "delete", "siem")

    key = json.loads(added.out)["signing_key"]
    for request in target.received:
        assert Webhook(key).verify(request.body, dict(request.headers))
    assert (tested.code, removed.code) == (0, 0), tested.err + removed.err
    states = [(row["type"], row["state"]) for row in json.loads(listed.out)["items"]]
    assert states.count(("job.cancelled", "delivered")) == 2
    assert ("integration.test", "delivered") in states


async def _has_lane(pool: Pool) -> bool:
    query = "SELECT heartbeat_at IS NOT NULL FROM lane_checkpoints WHERE lane = 'integrations'"
    return bool(await pool.fetchval(query))


def _reached(target: Receiver, number: int) -> bool:
    return [request.json["type"] for request in target.received].count("job.cancelled") == number


def _ref(caller: Caller, created: dict[str, object]) -> IntegrationRef:
    return IntegrationRef(caller.workspace_id, UUID(str(created["id"])))


async def test_preset_sets_the_filter_that_suits_the_kind(caller: Caller) -> None:
    github = {"kind": "github", "name": "g", "config": {"repository": "a/b"}, "secrets": {"token": "t"}}
    new = ["vulnerability.detected", "vulnerability.reopened"]

    hook = await create_webhook(caller, types=[], preset="urgent-findings")
    tracker = await create_webhook(caller, **github, types=[], preset="new-findings", min_severity="low")
    refused = await caller.http.post(PATH, json={**github, "preset": "failures"})

    assert (hook["types"], hook["min_severity"]) == ([*new, "vulnerability.claimed"], "high")
    closing = ["vulnerability.resolved", "vulnerability.closed", "vulnerability.status.updated"]
    closing += ["vulnerability.cleared", "vulnerability.claimed"]
    assert (tracker["types"], tracker["min_severity"]) == ([*new, *closing], "low")
    assert "cannot use the preset 'failures'. Use urgent-findings" in refused.json()["detail"]
