"""Chat transports: message format, length limits, escaping and error responses."""

import logging
from datetime import UTC, datetime
from uuid import UUID

import pytest

from runlane.alerts.integrations.model import IntegrationKind
from runlane.alerts.integrations.transports.registry import build_transports
from runlane.alerts.integrations.transports.telegram import TelegramTransport
from runlane.alerts.integrations.transports.transport import (
    Endpoint,
    EndpointGone,
    EndpointUnreachable,
    OutboundMessage,
    SendResult,
)
from runlane.alerts.messages.model import Message, sanitize_text
from runlane.clients.egress_policy import EgressPolicy
from runlane.core.errors import Invalid
from tests.support.bus.receivers import LOOPBACK, Receiver, Reply, receiver, reply, sender

EVENT = UUID("0192d3a0-0000-7000-8000-000000000002")
AT = datetime(2026, 12, 1, 8, 0, tzinfo=UTC)
LINK = "https://runlane.test/console/findings/1"
TOKEN = "123456789:AAE-abcdefghijklmnopqrstuvwxyz0123456"
ENDLESS = b'{"ok": false, "error_code": 429, "parameters": {"retry_after": 1%s}}' % (b"0" * 30)
HOSTILE = "<!channel> <https://evil.test|click> *b* _i_ `c` @admin & </code><b>\u202e"


def message(title: str = "High: Expired", evidence: str = "a<b") -> OutboundMessage:
    text = Message(title, facts=(("Evidence", evidence),), url=LINK)
    return OutboundMessage(EVENT, "vulnerability.detected", {}, text=text)


async def to_chat(
    server: Receiver, outbound: OutboundMessage, kind: IntegrationKind = IntegrationKind.SLACK
) -> SendResult:
    endpoint = Endpoint(kind, {}, {"url": f"{server.url}/services/T000/B000/XXXX"})
    async with sender() as (client, _):
        return await build_transports(LOOPBACK)[kind].send(client, endpoint, outbound, AT)


async def to_telegram(server: Receiver, outbound: OutboundMessage, **config: object) -> SendResult:
    config = {"chat_id": -100123, "api_url": server.url, **config}
    async with sender() as (client, _):
        endpoint = Endpoint(IntegrationKind.TELEGRAM, config, {"token": TOKEN})
        return await TelegramTransport(LOOPBACK).send(client, endpoint, outbound, AT)


class TestSlack:
    async def test_message_uses_plain_text_blocks(self) -> None:
        async with receiver(lambda _: Reply(200, b"ok")) as server:
            sent = await to_chat(server, message())

        [request] = server.received
        assert sent.status == 200
        assert request.target == "/services/T000/B000/XXXX"
        assert request.json == {
            "text": f"High: Expired\n{LINK}",
            "mrkdwn": False,
            "unfurl_links": False,
            "unfurl_media": False,
            "blocks": [
                {"type": "header", "text": plain("High: Expired")},
                {"type": "section", "text": plain("Evidence: a&lt;b")},
                {"type": "section", "text": {"type": "mrkdwn", "text": f"<{LINK}|Open in Runlane>"}},
            ],
        }

    async def test_untrusted_text_is_escaped(self) -> None:
        async with receiver(lambda _: Reply(200, b"ok")) as server:
            await to_chat(server, message(HOSTILE, HOSTILE))

        [request] = server.received
        assert request.body.count(b"<") == request.body.count(b">") == 1
        assert "&lt;!channel&gt;" in request.json["blocks"][1]["text"]["text"]
        assert "@admin" not in request.json["text"]

    @pytest.mark.parametrize(
        ("status", "body"), [(404, b"no_service"), (410, b"channel_is_archived"), (403, b"invalid_token")]
    )
    async def test_removed_webhook_raises_endpoint_gone(self, status: int, body: bytes) -> None:
        async with receiver(lambda _: Reply(status, body)) as server:
            with pytest.raises(EndpointGone) as raised:
                await to_chat(server, message())

        assert "XXXX" not in str(raised.value)

    @pytest.mark.parametrize(("status", "body"), [(400, b"invalid_blocks"), (403, b"action_prohibited")])
    async def test_client_error_returns_status_and_excerpt(self, status: int, body: bytes) -> None:
        async with receiver(lambda _: Reply(status, body)) as server:
            sent = await to_chat(server, message())

        assert (sent.status, sent.excerpt) == (status, body.decode())

    async def test_rate_limit_returns_retry_after(self) -> None:
        async with receiver(lambda _: Reply(429, b"rate_limited", {"Retry-After": "30"})) as server:
            sent = await to_chat(server, message())

        assert (sent.status, sent.retry_after_s) == (429, 30.0)

    def test_validation_errors_do_not_reveal_the_webhook_url(self) -> None:
        with pytest.raises(Invalid) as refused:
            build_transports(EgressPolicy())[IntegrationKind.SLACK].validate(
                {"channel": "#a"}, {"url": "http://10.0.0.1/T0PS3CR3T"}
            )

        assert refused.value.fields.keys() == {"config.channel", "secrets.url"}
        assert "T0PS3CR3T" not in f"{refused.value!r} {refused.value.fields}"


class TestTelegram:
    async def test_message_is_html_without_link_previews(self) -> None:
        async with receiver(lambda _: reply({"ok": True, "result": {"message_id": 5}})) as server:
            sent = await to_telegram(server, message(), thread_id=9)

        [request] = server.received
        assert sent.status == 200
        assert request.target == f"/bot{TOKEN}/sendMessage"
        assert request.json == {
            "chat_id": -100123,
            "message_thread_id": 9,
            "text": f'<code>High: Expired</code>\n<a href="{LINK}">Open in Runlane</a>\n'
            "<b>Evidence:</b> <code>a&lt;b</code>",
            "parse_mode": "HTML",
            "link_preview_options": {"is_disabled": True},
        }

    @pytest.mark.parametrize(("status", "description"), [(401, "Unauthorized"), (403, "bot was kicked")])
    async def test_inaccessible_chat_raises_endpoint_gone_with_a_separate_excerpt(
        self, status: int, description: str
    ) -> None:
        response = reply({"ok": False, "error_code": status, "description": description}, status)
        async with receiver(lambda _: response) as server:
            with pytest.raises(EndpointGone) as raised:
                await to_telegram(server, message())

        assert description in raised.value.excerpt
        assert description not in str(raised.value)

    @pytest.mark.parametrize(
        ("response", "status", "wait_s"),
        [
            (reply({"ok": False, "error_code": 429, "parameters": {"retry_after": 12}}, 429), 429, 12.0),
            (Reply(429, ENDLESS), 429, 86_400.0),
            (reply({"ok": False, "error_code": 500}, 500), 500, None),
            (reply({"ok": False, "error_code": 400, "description": "chat not found"}), 400, None),
            (reply({"ok": False, "error_code": 10**12}), 502, None),
            (reply({"ok": False, "error_code": -1}, 500), 500, None),
            (Reply(429, ENDLESS.replace(b"0" * 30, b"0" * 400)), 429, 86_400.0),
            (Reply(200, b"<html>a portal</html>"), 502, None),
            (Reply(503, b""), 503, None),
        ],
    )
    async def test_other_responses_map_to_an_http_status(
        self, response: Reply, status: int, wait_s: float | None
    ) -> None:
        async with receiver(lambda _: response) as server:
            sent = await to_telegram(server, message())

        assert (sent.status, sent.retry_after_s) == (status, wait_s)

    async def test_token_never_appears_in_errors_excerpts_or_logs(
        self, caplog: pytest.LogCaptureFixture
    ) -> None:
        caplog.set_level(logging.DEBUG)
        async with receiver(lambda request: Reply(500, request.target.encode())) as server:
            sent = await to_telegram(server, message())
        with pytest.raises(EndpointUnreachable) as failed:
            await to_telegram(server, message())

        secret = TOKEN.partition(":")[2]
        assert secret not in f"{sent} {failed.value!r} {failed.value.__cause__!r} {caplog.text}"
        assert "sendMessage" in sent.excerpt

    def test_validation_reports_all_errors(self) -> None:
        config = {"chat_id": "#a", "thread_id": 0, "api_url": "https://127.1", "more": 1}

        with pytest.raises(Invalid) as refused:
            TelegramTransport(EgressPolicy()).validate(config, {"token": "hunter2/../"})

        fields = {path.split(".")[1] for path in refused.value.fields}
        assert fields == {"chat_id", "thread_id", "api_url", "more", "token"}
        assert "hunter2" not in f"{refused.value!r} {refused.value.fields}"


async def test_discord_message_has_no_mentions_or_markup() -> None:
    async with receiver(lambda _: Reply(204)) as server:
        await to_chat(server, message("*a* @everyone", "`[x](https://evil.test)"), IntegrationKind.DISCORD)

    body = server.received[0].json
    assert body["allowed_mentions"] == {"parse": []}
    assert body["embeds"][0]["title"] == "\\*a\\* @\u200beveryone"
    assert body["embeds"][0]["fields"] == [{"name": "Evidence", "value": "`'[x](https://evil.test)`"}]


async def test_deleted_discord_webhook_raises_endpoint_gone() -> None:
    async with receiver(lambda _: reply({"message": "Unknown Webhook", "code": 10015}, 404)) as server:
        with pytest.raises(EndpointGone):
            await to_chat(server, message(), IntegrationKind.DISCORD)


async def test_teams_card_has_untrusted_text_only_in_text_runs() -> None:
    async with receiver(lambda _: Reply(202)) as server:
        await to_chat(server, message(HOSTILE, HOSTILE), IntegrationKind.TEAMS)

    card = server.received[0].json["attachments"][0]["content"]
    runs = [(run["type"], run["text"]) for block in card.pop("body") for run in block["inlines"]]
    assert runs == [("TextRun", HOSTILE), ("TextRun", "Evidence: "), ("TextRun", HOSTILE)]
    assert "evil" not in str(card)


def test_invisible_characters_do_not_disguise_a_value() -> None:
    assert sanitize_text("a\u202eb\r\n\x1b[2Jc\u200b", 100) == "a b [2Jc"


def plain(text: str) -> dict[str, object]:
    return {"type": "plain_text", "text": text, "emoji": False}
