"""The webhook transport: signatures, response limits and redaction."""

import logging
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import orjson
import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from runlane.alerts.integrations.model import IntegrationKind
from runlane.alerts.integrations.transports import http_requests
from runlane.alerts.integrations.transports.http_requests import (
    OutboundRequest,
    parse_retry_after,
    send_request,
)
from runlane.alerts.integrations.transports.transport import (
    MAX_RESPONSE_BYTES,
    Endpoint,
    EndpointUnreachable,
    OutboundMessage,
    SendResult,
)
from runlane.alerts.integrations.transports.webhook import WebhookTransport
from runlane.alerts.integrations.transports.webhook_signing import (
    MalformedKey,
    decode_signing_key,
    generate_signing_key,
    sign_webhook,
)
from runlane.clients.egress_policy import DeliveryRejected, EgressPolicy
from runlane.core.errors import Invalid
from tests.support.bus.receivers import LOOPBACK, Received, Reply, receiver, sender

EVENT = UUID("0192d3a0-0000-7000-8000-000000000002")
OLD, NEW = generate_signing_key(), generate_signing_key()
API_KEY = "a-key-of-the-receiver"
BODY = {"type": "job.failed", "payload": {"text": "ä \u2028 </script>"}, "resourceId": None}


def message(body: Mapping[str, object] = BODY) -> OutboundMessage:
    return OutboundMessage(EVENT, "job.failed", body, sequence=7)


def webhook(url: str, *signing: str, **headers: str) -> Endpoint:
    secrets = {f"header.{name.replace('_', '-')}": value for name, value in headers.items()}
    return Endpoint(IntegrationKind.WEBHOOK, {"url": url}, secrets, signing or (NEW,))


async def send_to(endpoint: Endpoint) -> SendResult:
    async with sender() as (client, _):
        return await WebhookTransport(LOOPBACK).send(client, endpoint, message(), datetime.now(UTC))


def ok(_request: Received) -> Reply:
    return Reply(200, b"ok")


async def test_signature_verifies_with_both_keys_during_rotation() -> None:
    async with receiver(ok) as server:
        result = await send_to(webhook(f"{server.url}/hook?x=1", NEW, OLD, X_Api_Key=API_KEY))

    [request] = server.received
    assert result.status == 200
    assert (request.method, request.target) == ("POST", "/hook?x=1")
    for key in (NEW, OLD):
        assert Webhook(key).verify(request.body, dict(request.headers)) == BODY
    with pytest.raises(WebhookVerificationError):
        Webhook(generate_signing_key()).verify(request.body, dict(request.headers))
    with pytest.raises(WebhookVerificationError):
        Webhook(NEW).verify(request.body + b" ", dict(request.headers))
    assert request.headers["webhook-id"] == str(EVENT)
    assert request.headers["content-type"] == "application/json"
    assert request.headers["x-api-key"] == API_KEY
    assert request.headers["runlane-sequence"] == "7"


async def test_retry_has_the_same_id_and_body_but_a_new_timestamp() -> None:
    async with receiver(ok) as server, sender() as (client, _):
        for hour in (8, 9):
            at = datetime(2026, 12, 1, hour, tzinfo=UTC)
            await WebhookTransport(LOOPBACK).send(client, webhook(server.url), message(), at)

    first, second = server.received
    assert first.headers["webhook-id"] == second.headers["webhook-id"]
    assert first.body == second.body == orjson.dumps(BODY)
    assert int(second.headers["webhook-timestamp"]) - int(first.headers["webhook-timestamp"]) == 3_600


def test_signature_matches_the_standard_webhooks_test_vector() -> None:
    key = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
    at = datetime.fromtimestamp(1_614_265_330, UTC)

    headers = sign_webhook([key], "msg_p5jXN8AQM9LWM0D4loKWxJek", at, b'{"test": 2432232314}')

    assert headers["webhook-signature"] == "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="


@pytest.mark.parametrize(
    "key",
    ["", "whsec_", "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "whsec_c2hvcnQ=", "whsec_!!!!", f"whsec_{'A' * 88}"],
)
def test_malformed_signing_key_is_rejected_without_revealing_it(key: str) -> None:
    with pytest.raises(MalformedKey) as refused:
        decode_signing_key(key)

    assert not key.removeprefix("whsec_") or key.removeprefix("whsec_") not in str(refused.value)


async def test_a_webhook_without_a_key_is_not_sent() -> None:
    async with receiver(ok) as server:
        with pytest.raises(DeliveryRejected, match="no signing key"):
            await send_to(Endpoint(IntegrationKind.WEBHOOK, {"url": server.url}))

    assert not server.received


def test_validation_reports_all_errors() -> None:
    secrets = {
        "header.Host": "a",
        "header.Webhook-Id": "b",
        "header.Content-Length": "1",
        "header.Transfer-Encoding": "chunked",
        "header.X-Split": "a\r\nX-Planted: hunter2",
        "token": "c",
    }

    with pytest.raises(Invalid) as refused:
        WebhookTransport(EgressPolicy()).validate({"url": "https://me:hunter2@127.1/", "extra": 1}, secrets)

    assert refused.value.code == "integration.config"
    assert refused.value.fields.keys() == {
        "config.url",
        "config.extra",
        *(f"secrets.{name}" for name in secrets),
    }
    assert "hunter2" not in f"{refused.value!r} {refused.value.fields} {refused.value.__cause__!r}"


def test_duplicate_header_names_are_rejected() -> None:
    secrets = {"header.X-A": "1", "header.x-a": "2"}

    with pytest.raises(Invalid, match="secrets"):
        WebhookTransport(EgressPolicy()).validate({"url": "https://example.com/"}, secrets)


def test_validation_allows_keeping_the_stored_secrets() -> None:
    WebhookTransport(EgressPolicy()).validate({"url": "https://example.com/"}, None)


async def test_response_excerpt_is_truncated_and_redacted() -> None:
    def echoing(request: Received) -> Reply:
        output = f"{request.target} {request.headers} {NEW} \x1b[2J\x00".encode()
        return Reply(500, output + b"x" * 100_000)

    async with receiver(echoing) as server:
        result = await send_to(webhook(f"{server.url}/hooks/T0PS3CR3T?key=abcdef", X_Api_Key=API_KEY))

    assert result.status == 500
    assert len(result.excerpt) <= 2_048
    for secret in (API_KEY, NEW, "T0PS3CR3T", "abcdef", "\x1b", "\x00"):
        assert secret not in result.excerpt


async def test_oversized_response_is_read_only_up_to_the_limit() -> None:
    def endless(_request: Received) -> Reply:
        return Reply(200, b"x" * (4 * MAX_RESPONSE_BYTES), {"Content-Length": "1000000000"})

    async with receiver(endless) as server:
        result = await send_to(webhook(server.url))

    assert result.status == 200


@pytest.mark.parametrize("status", [200, 410, 429])
@pytest.mark.parametrize(
    "framing", [{"Content-Length": "999"}, {"Transfer-Encoding": "chunked"}], ids=["stalled", "broken"]
)
async def test_status_decides_even_if_the_body_is_incomplete(
    monkeypatch: pytest.MonkeyPatch, status: int, framing: dict[str, str]
) -> None:
    monkeypatch.setattr(http_requests, "EXCERPT_TIMEOUT_S", 0.05)

    async with receiver(lambda _request: Reply(status, b"partial\r\n", framing)) as server:
        result = await send_to(webhook(server.url))

    assert result.status == status


async def test_response_with_too_many_chunks_is_truncated() -> None:
    parts = b"".join(b"1\r\n%b\r\n" % b"x" for _ in range(MAX_RESPONSE_BYTES))

    def dripping(_request: Received) -> Reply:
        return Reply(200, parts + b"0\r\n\r\n", {"Transfer-Encoding": "chunked"})

    async with receiver(dripping) as server, sender() as (client, _):
        response = await send_request(client, OutboundRequest("POST", server.url))

    assert response.is_truncated
    assert len(response.body) < MAX_RESPONSE_BYTES // 8


async def test_unresponsive_endpoint_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_requests, "ATTEMPT_TIMEOUT_S", 0.2)

    async with receiver(lambda _request: None) as server:
        with pytest.raises(EndpointUnreachable, match=r"No response within 0\.2 s"):
            await send_to(webhook(server.url))


async def test_logs_and_errors_omit_the_path_and_headers(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)

    async with receiver(ok) as server:
        await send_to(webhook(f"{server.url}/hooks/T0PS3CR3T", X_Api_Key=API_KEY))
    with pytest.raises(EndpointUnreachable) as failed:
        await send_to(webhook(f"{server.url}/hooks/T0PS3CR3T", X_Api_Key=API_KEY))

    output = f"{caplog.text} {_chain(failed.value)}"
    assert "receiver.test" in output
    assert API_KEY not in output
    assert "T0PS3CR3T" not in output


def _chain(error: BaseException | None) -> str:
    return "" if error is None else f"{error!r} {_chain(error.__cause__ or error.__context__)}"


NOW = datetime(2026, 12, 1, 8, 0, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("120", 120.0),
        (" 0 ", 0.0),
        ("Tue, 01 Dec 2026 08:01:30 GMT", 90.0),
        ("Tue, 01 Dec 2026 07:00:00 GMT", 0.0),
        ("Tuesday, 01-Dec-26 08:00:10 GMT", 10.0),
        ("Tue Dec  1 08:00:20 2026", 20.0),
        ("999999999", 86_400.0),
        ("9999999999", 86_400.0),
        ("9" * 5_000, 86_400.0),
        ("0000000000120", 120.0),
        ("-5", None),
        ("1.5", None),
        ("٣", None),
        ("soon", None),
        ("", None),
        ("Tue, 01 Dec 99999 08:00:00 GMT", None),
    ],
)
def test_retry_after_accepts_seconds_and_dates(text: str, seconds: float | None) -> None:
    assert parse_retry_after(text, NOW) == seconds


async def test_result_includes_retry_after() -> None:
    async with receiver(lambda _request: Reply(429, b"", {"Retry-After": "7"})) as server:
        result = await send_to(webhook(server.url))

    assert (result.status, result.retry_after_s) == (429, 7.0)


def test_endpoint_repr_omits_secrets() -> None:
    shown: Any = repr(webhook("https://example.com/", NEW, X_Api_Key=API_KEY))

    assert NEW not in shown
    assert API_KEY not in shown
