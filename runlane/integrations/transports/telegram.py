"""Telegram. Source: Telegram, Bot API, `sendMessage`.

The bot's token is part of the path, so the path is kept out of every error and log line.
"""

from collections.abc import Mapping
from datetime import datetime
from html import escape
from typing import Annotated, Final

import orjson
from httpx2 import AsyncClient
from pydantic import BaseModel, ConfigDict, Field, StringConstraints, ValidationError

from runlane.integrations.transports.config import BaseUrl, TransportConfig, check, parse_stored
from runlane.integrations.transports.egress_policy import EgressPolicy
from runlane.integrations.transports.formatting import MessageText, format_message
from runlane.integrations.transports.http_requests import (
    MAX_RETRY_AFTER_S,
    OutboundRequest,
    OutboundResponse,
    attempt_timeout,
    send_request,
)
from runlane.integrations.transports.transport import Endpoint, EndpointGone, OutboundMessage, SendResult

API_URL: Final = "https://api.telegram.org"
MAX_MESSAGE: Final = 4_096
"""UTF-16 units of a message; counted with its markup, so that it is never longer."""

_GONE: Final = frozenset({401, 403, 404})

_ChatName = Annotated[str, StringConstraints(pattern=r"^@[A-Za-z][A-Za-z0-9_]{3,63}$")]


class TelegramConfig(TransportConfig):
    """The chat, by its number or as `@channel`, and the thread in it."""

    chat_id: Annotated[int, Field(strict=True)] | _ChatName
    thread_id: Annotated[int, Field(strict=True, gt=0)] | None = None
    api_url: BaseUrl = API_URL


class TelegramSecrets(TransportConfig):
    """The bot's token."""

    token: Annotated[str, StringConstraints(pattern=r"^[0-9]{3,20}:[A-Za-z0-9_-]{20,100}$")]


class _Parameters(BaseModel):
    model_config = ConfigDict(extra="ignore")
    retry_after: Annotated[int, Field(ge=0)] | None = None


class _Reply(BaseModel):
    model_config = ConfigDict(extra="ignore")
    ok: bool
    error_code: Annotated[int, Field(ge=200, le=599)] = 200
    parameters: _Parameters = _Parameters()


class TelegramTransport:
    """Transport of kind `telegram`."""

    def __init__(self, reach: EgressPolicy) -> None:
        self._reach = reach

    def validate(self, config: Mapping[str, object], secrets: Mapping[str, str] | None) -> None:
        """As `Transport.validate`."""
        check(self._reach, (TelegramConfig, config), (TelegramSecrets, secrets))

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """As `Transport.send`. Telegram knows no repetition: if an answer is lost, two messages are seen."""
        config = parse_stored(TelegramConfig, endpoint.config, self._reach)
        token = parse_stored(TelegramSecrets, endpoint.secrets, self._reach).token
        async with attempt_timeout():
            response = await send_request(
                client,
                OutboundRequest(
                    method="POST",
                    url=f"{config.api_url}/bot{token}/sendMessage",
                    headers={"Content-Type": "application/json"},
                    body=orjson.dumps(_body(config, format_message(message))),
                    sensitive=(token, token.partition(":")[2]),
                ),
            )
        return _to_result(response, at)


def render(content: MessageText) -> str:
    """The notice as Telegram's HTML, in lines that are left out whole when there is no room for them.

    Values stand as code: nothing in them is a mention or a link.
    """
    lines = [
        f"<b>{escape(content.title)}</b>",
        *(f"<b>{escape(name)}:</b> <code>{escape(value)}</code>" for name, value in content.facts),
        f"<i>{escape(content.footer)}</i>",
    ]
    kept: list[str] = []
    remaining = MAX_MESSAGE - _utf16_length("\n…")
    for line in lines:
        remaining -= _utf16_length(line) + 1
        if remaining < 0:
            return "\n".join([*kept, "…"])
        kept.append(line)
    return "\n".join(kept)


def _utf16_length(text: str) -> int:
    return len(text.encode("utf-16-le")) // 2


def _body(config: TelegramConfig, content: MessageText) -> dict[str, object]:
    body: dict[str, object] = {
        "chat_id": config.chat_id,
        "text": render(content),
        "parse_mode": "HTML",
        # what a hostile host wrote must not be fetched for a preview
        "link_preview_options": {"is_disabled": True},
    }
    if config.thread_id is not None:
        body["message_thread_id"] = config.thread_id
    return body


def _to_result(response: OutboundResponse, at: datetime) -> SendResult:
    reply = _parse_reply(response)
    status = response.status if reply.ok else max(response.status, reply.error_code)
    if status in _GONE:
        raise EndpointGone(f"Telegram answered {status}", excerpt=response.excerpt)
    result = response.to_result(at, status=status)
    if reply.parameters.retry_after is None:
        return result
    return SendResult(
        result.status, float(min(reply.parameters.retry_after, MAX_RETRY_AFTER_S)), result.excerpt
    )


def _parse_reply(response: OutboundResponse) -> _Reply:
    try:
        return _Reply.model_validate_json(response.body)
    except ValidationError:
        # what is not Telegram's is no success, whatever its status says
        return _Reply(ok=False, error_code=502 if response.is_success else response.status)
