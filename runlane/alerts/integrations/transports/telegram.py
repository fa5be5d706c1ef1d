"""Sending of messages to Telegram. Source: Telegram Bot API, `sendMessage`.

The bot token is part of the URL path, so the path must stay out of errors and logs.
"""

from datetime import datetime
from html import escape
from typing import Annotated, Final

import orjson
from httpx2 import AsyncClient
from pydantic import AliasPath, BaseModel, Field, StringConstraints, ValidationError

from runlane.alerts.integrations.transports.config import BaseTransport, BaseUrl, TransportConfig
from runlane.alerts.integrations.transports.formatting import LINK_TEXT
from runlane.alerts.integrations.transports.http_requests import (
    MAX_RETRY_AFTER_S,
    OutboundResponse,
    post_json,
)
from runlane.alerts.integrations.transports.transport import (
    Endpoint,
    EndpointGone,
    OutboundMessage,
    SendResult,
)
from runlane.alerts.messages.model import Message

API_URL: Final = "https://api.telegram.org"
MAX_MESSAGE: Final = 4_096
"""The message limit in UTF-16 code units. Markup is counted too, to stay on the safe side."""

_OK_PREFIX: Final = b'{"ok":true'
_GONE: Final = frozenset({401, 403, 404})

_ChatName = Annotated[str, StringConstraints(pattern=r"^@[A-Za-z][A-Za-z0-9_]{3,63}$")]


class TelegramConfig(TransportConfig):
    """The Telegram chat to post to, as a numeric id or `@channel`, and optionally a thread in it."""

    chat_id: Annotated[int, Field(strict=True)] | _ChatName
    thread_id: Annotated[int, Field(strict=True, gt=0)] | None = None
    api_url: BaseUrl = API_URL


class TelegramSecrets(TransportConfig):
    token: Annotated[str, StringConstraints(pattern=r"^[0-9]{3,20}:[A-Za-z0-9_-]{20,100}$")]


class _Reply(BaseModel):
    ok: bool
    error_code: Annotated[int, Field(ge=200, le=599)] = 200
    retry_after: int | None = Field(
        default=None, ge=0, validation_alias=AliasPath("parameters", "retry_after")
    )


class TelegramTransport(BaseTransport[TelegramConfig, TelegramSecrets]):
    config_model = TelegramConfig
    secrets_model = TelegramSecrets

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """Post a message. Telegram does not deduplicate, so a retry after a lost response posts it twice."""
        config, secrets = self.parse_settings(endpoint)
        url = f"{config.api_url}/bot{secrets.token}/sendMessage"
        body = orjson.dumps(_body(config, message.text))
        response = await post_json(client, url, body, (secrets.token, secrets.token.partition(":")[2]))
        return _to_result(response, at)


def render(content: Message) -> str:
    """Render a message as Telegram HTML, dropping whole lines that do not fit.

    Values are formatted as code, so they cannot become mentions or links.
    """
    lines = [
        f"<code>{escape(content.title)}</code>",
        f'<a href="{escape(content.url)}">{LINK_TEXT}</a>',
        *(f"<b>{escape(name)}:</b> <code>{escape(value)}</code>" for name, value in content.facts),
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


def _body(config: TelegramConfig, content: Message) -> dict[str, object]:
    body: dict[str, object] = {
        "chat_id": config.chat_id,
        "text": render(content),
        "parse_mode": "HTML",
        # Links may come from a hostile scan target, so Telegram must not fetch previews.
        "link_preview_options": {"is_disabled": True},
    }
    if config.thread_id is not None:
        body["message_thread_id"] = config.thread_id
    return body


def _to_result(response: OutboundResponse, at: datetime) -> SendResult:
    reply = _parse_reply(response)
    status = response.status if reply.ok else max(response.status, reply.error_code)
    if status in _GONE:
        raise EndpointGone(
            f"Telegram responded with {status}. Check the integration's bot token and chat ID.",
            excerpt=response.excerpt,
        )
    result = response.to_result(at, status=status)
    if reply.retry_after is None:
        return result
    return SendResult(result.status, float(min(reply.retry_after, MAX_RETRY_AFTER_S)), result.excerpt)


def _parse_reply(response: OutboundResponse) -> _Reply:
    try:
        return _Reply.model_validate_json(response.body)
    except ValidationError:
        start = response.body.replace(b" ", b"")[: len(_OK_PREFIX)]
        if response.is_success and response.is_truncated and _OK_PREFIX.startswith(start):
            return _Reply(ok=True)
        # A body that is not from Telegram is a failure, even with a 2xx status.
        return _Reply(ok=False, error_code=502 if response.is_success else response.status)
