"""What people read about each event, in every channel."""

import json
import re
from datetime import UTC, datetime
from uuid import uuid4

import pytest
import pytest_asyncio

from api.console.app import load_routes
from api.console.routing import find_route
from runlane.alerts.integrations.model import CHAT_KINDS, TICKET_KINDS, IntegrationKind
from runlane.alerts.integrations.transports.registry import build_transports
from runlane.alerts.integrations.transports.transport import Endpoint, OutboundMessage
from runlane.alerts.messages.model import Message
from runlane.alerts.messages.service import describe_events
from runlane.alerts.notifications.model import may_notify
from runlane.bridge.events import LEAVES, Envelope
from runlane.bridge.events.policy import is_deliverable
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.delivery_harness import BROWSER_URL, build_event, detected, open_delivery_harness
from tests.support.bus.inboxes import notify
from tests.support.bus.receivers import LOOPBACK, receiver, reply, sender
from tests.support.bus.trackers import CONFIGS, TRACKERS
from tests.support.console.seed import seed_workspace
from tests.support.servers.smtp import serve_smtp

pytestmark = pytest.mark.integration

UUID_PATTERN = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
NAMES = re.compile(
    r"acme\.test|Weekly perimeter|edge-01|some-(name|value|kind|lane|host|problem|check”)|7 findings"
)
"""What identifies a subject for a reader: a name from the workspace or from `build_event`."""


@pytest_asyncio.fixture
async def ids(api: ApiHarness, caller: Caller) -> dict[str, str]:
    seeded = await seed_workspace(api, caller)
    return seeded | {"vulnerability_id": seeded["finding_id"], "asset_id": seeded["host_id"]}


async def send_all(kind: IntegrationKind, messages: list[Message]) -> list[str]:
    """Return what a channel's server receives for each message. A tracker opens a ticket for each."""
    respond = TRACKERS[kind]().respond if kind in TRACKERS else lambda _: reply({"ok": True})
    transport, received = build_transports(LOOPBACK)[kind], []
    async with receiver(respond) as server, serve_smtp() as mailbox, sender() as (client, _):
        url, token = server.url, {"token": f"token-of-{kind}"}
        settings: dict[str, tuple[dict[str, object], dict[str, str]]] = {
            "email": (mailbox.config, {}),
            "telegram": ({"chat_id": 1, "api_url": url}, {"token": "123:" + "a" * 20}),
            "github": ({"api_url": url}, token),
            "jira": ({"url": url}, token),
            "linear": ({"api_url": f"{url}/graphql"}, token),
        }
        config, secrets = settings.get(kind, ({}, {"url": url}))
        endpoint = Endpoint(kind, {**CONFIGS.get(kind, {}), **config}, secrets)
        for text in messages:
            outbound = OutboundMessage(uuid4(), "vulnerability.detected", {"resourceId": uuid4()}, text=text)
            assert (await transport.send(client, endpoint, outbound, datetime.now(UTC))).status == 200
            posted = [each.body.decode() for each in server.received[-2:] if each.method == "POST"]
            received.append(mailbox.messages[-1].get_content() if mailbox.messages else posted[-1])
    return received


@pytest.mark.slow
async def test_every_event_names_its_subject_in_every_channel(
    api: ApiHarness, caller: Caller, ids: dict[str, str]
) -> None:
    types = [name for name in LEAVES if is_deliverable(name) or may_notify(name)]
    async with api.pool.acquire() as conn:
        events = [build_event(caller.workspace_id, name, ids) for name in types]
        messages = await describe_events(conn, events, BROWSER_URL)

    load_routes()
    for name, message in zip(types, messages, strict=True):
        assert NAMES.search(message.title), name
        assert not re.search("unknown|a deleted", message.title), name
        assert not UUID_PATTERN.search(f"{message.title} {message.facts}"), name
        assert find_route(message.url.removeprefix(f"{BROWSER_URL}/console")), name
    for kind in CHAT_KINDS | TICKET_KINDS - {IntegrationKind.GITEA}:  # It shares GitHub's text.
        for message, body in zip(messages, await send_all(kind, messages), strict=True):
            for text in (message.title, message.url, *(value for _, value in message.facts)):
                assert text in body.replace("\\", ""), kind


@pytest.mark.slow
async def test_finding_has_location_evidence_fix_and_link_only_in_its_workspace(
    api: ApiHarness, caller: Caller, ids: dict[str, str]
) -> None:
    await api.pool.execute(
        """UPDATE vulnerabilities SET name = 'Redis without a password', port = 6379, url = NULL,
             evidence = E'+PONG password=hunter2\\n\\n> PING', remediation = 'Set requirepass.'
           WHERE id = $1""",
        ids["finding_id"],
    )
    event = build_event(caller.workspace_id, "vulnerability.detected", ids)
    data = {**event.data, "severity": "high", "url": None}
    async with (
        serve_smtp() as mailbox,
        open_delivery_harness(api.settings, api.pool, caller.workspace_id) as harness,
    ):
        integration_id = await harness.add_integration(IntegrationKind.EMAIL, mailbox.config, {})
        await harness.enqueue(Envelope(uuid4(), event.type, event.workspace_id, event.subject, data, {}))
        await harness.deliver(integration_id)
    async with api.pool.acquire() as conn:
        [foreign] = await describe_events(conn, [build_event(uuid4(), event.type, ids)])

    [email] = mailbox.messages
    assert email["Subject"] == "High: Redis without a password on shop.acme.test:6379"
    assert email.get_content().splitlines()[2:7:2] == [
        f"Open in Runlane: {BROWSER_URL}/console/findings/{ids['finding_id']}",
        "Evidence: +PONG password=***",
        "Fix: Set requirepass.",
    ]
    assert foreign.title == "Critical: some-check_id on some-host:7"  # Only the event's own data.


@pytest.mark.slow
async def test_ticket_has_the_due_date_and_the_whole_command(
    api: ApiHarness, caller: Caller, ids: dict[str, str]
) -> None:
    command = f"printf '```' |\n  curl -d @- https://shop.acme.test/{'a/' * 400}"
    await api.pool.execute(
        "UPDATE vulnerabilities SET reproduction = $2, due_on = NULL, dated_by = NULL WHERE id = $1",
        *(ids["finding_id"], command),
    )
    await api.pool.execute(
        """UPDATE projects SET days_to_fix = '{"critical": 7}'; DELETE FROM project_assets"""
    )
    event = build_event(caller.workspace_id, "vulnerability.detected", ids)
    async with open_delivery_harness(api.settings, api.pool, caller.workspace_id) as harness:
        tracker = await harness.add_integration(IntegrationKind.GITHUB, {"repository": "a/b"}, {"token": "t"})
        await harness.enqueue(
            Envelope(uuid4(), event.type, event.workspace_id, event.subject, dict(event.data), {})
        )
        [delivery] = (await harness.claim(tracker)).deliveries  # The projects lane has not run.

    due_on = str(await api.pool.fetchval("SELECT (now() AT TIME ZONE 'UTC')::date + 7"))
    for kind in TICKET_KINDS - {IntegrationKind.GITEA}:
        [body] = await send_all(kind, [delivery.text])
        assert due_on in body
        assert json.dumps(command)[1:-1] in body
        assert kind is IntegrationKind.JIRA or "````\\nprintf" in body
    assert "printf" not in (await send_all(IntegrationKind.SLACK, [delivery.text]))[0]


async def test_inbox_digest_names_its_most_severe_event(api: ApiHarness, caller: Caller) -> None:
    await notify(api.pool, [detected(caller.workspace_id, severity="medium") for _ in range(22)])
    await notify(api.pool, [detected(caller.workspace_id, severity="high")])
    await notify(api.pool, [detected(caller.workspace_id, severity="medium")])

    rows = (await caller.http.get("/v1/notifications")).json()["items"]
    assert rows[0]["text"] == "High: git-exposed on a deleted host (and 3 more)"
