"""Fifty teams, each with email, a chat and a tracker."""

from collections import Counter
from datetime import UTC, datetime

import pytest

from runlane.alerts.integrations import deliveries
from runlane.bridge.events import BusEvent
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.delivery_harness import detected
from tests.support.console.client import signed_in, text_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TEAMS = 50
SETTINGS: dict[str, dict[str, object]] = {
    "email": {"config": {"host": "127.0.0.1", "sender": "a@acme.test", "recipients": ["b@acme.test"]}},
    "slack": {"secrets": {"url": "https://hooks.example.com/a"}},
    "github": {"config": {"repository": "a/b"}, "secrets": {"token": "t"}},
}


async def test_each_team_gets_only_its_own_events_from_one_lookup(api: ApiHarness, caller: Caller) -> None:
    async def post(path: str, **body: object) -> None:
        response = await caller.http.post(f"/v1/{path}", json=body)
        assert response.is_success, response.text

    await post("targets", value="acme.test")
    for name in (f"team{number}" for number in range(TEAMS)):
        await post("projects", name=name, rules=[{"kind": "domain", "value": f"{name}.acme.test"}])
        for kind, settings in SETTINGS.items():
            await post(
                "integrations", kind=kind, name=f"{name} {kind}", scope={"projects": [name]}, **settings
            )
    hosts = await api.pool.fetch(
        """INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
           SELECT t.workspace_id, t.id, p.name || '.acme.test', now(), now() FROM targets t, projects p
           RETURNING id::text, split_part(value, '.', 1)"""
    )
    events, teams = [], {}
    for host_id, team in hosts * 2:
        event = detected(caller.workspace_id)
        events.append(
            BusEvent(event._replace(data={**event.data, "asset_id": host_id}), 1, datetime.now(UTC))
        )
        teams[event.id] = team

    statements = Counter[str]()
    async with api.pool.acquire() as conn, conn.transaction():
        assert await deliveries.choose_batch_size(conn, events) == len(events)
        with conn.query_logger(lambda record: statements.update([record.query])):
            await deliveries.enqueue_deliveries(conn, list(map(deliveries.OutboundEvent, events)))

    rows = await api.pool.fetch(
        "SELECT name, event_id FROM deliveries JOIN integrations i ON i.id = integration_id"
    )
    assert sorted(map(tuple, rows)) == sorted(
        (f"{team} {kind}", key) for key, team in teams.items() for kind in SETTINGS
    )
    assert {count for text, count in statements.items() if "runlane_in_scope" in text} == {1}

    await api.pool.execute(
        "UPDATE integrations SET failures = 1, failing_since = now() WHERE name ~ '^team(0|49) slack'"
    )
    async with signed_in(api, caller.workspace_id) as console:
        assert "2 integrations cannot deliver" in text_of(await console.open("/"))
