"""An event reaches a stand-in for each kind of chat, also after an outage."""

import pytest

from runlane.alerts.integrations.model import IntegrationKind
from tests.support.bus.delivery_harness import DeliveryHarness, cancelled
from tests.support.bus.receivers import receiver, reply

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("kind", "field"),
    [("slack", "text"), ("teams", "attachments"), ("discord", "embeds"), ("telegram", "text")],
)
async def test_chat_gets_its_message_after_an_outage(
    delivery_harness: DeliveryHarness, kind: str, field: str
) -> None:
    harness, token = delivery_harness, "123456:" + "a" * 35
    replies = iter([reply({}, 503), reply({"ok": True})])
    async with receiver(lambda _: next(replies)) as server:
        config, secrets = dict[str, object](), {"url": f"{server.url}/{token}"}
        if kind == "telegram":
            config, secrets = {"chat_id": 7, "api_url": server.url}, {"token": token}
        chat_id = await harness.add_integration(IntegrationKind(kind), config, secrets)
        await harness.enqueue(cancelled(harness.workspace_id))

        await harness.deliver(chat_id)
        assert await harness.states(chat_id) == ["pending/1/503"]
        await harness.make_due(chat_id)
        await harness.deliver(chat_id)

    assert await harness.states(chat_id) == ["delivered/2/200"]
    assert token in server.received[1].target
    assert "cancelled" in str(server.received[1].json[field]).lower()
