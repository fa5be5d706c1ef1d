"""Slack, and what takes the same incoming webhooks. Source: Slack, Incoming webhooks; Block Kit.

Values stand in objects of type `plain_text`, which no markup is read in; the three characters that Slack
reads everywhere are escaped besides.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Final

import orjson
from httpx2 import AsyncClient

from runlane.integrations.transports.config import EndpointUrl, TransportConfig, check, parse_stored
from runlane.integrations.transports.egress_policy import EgressPolicy
from runlane.integrations.transports.formatting import MessageText, format_message
from runlane.integrations.transports.http_requests import (
    OutboundRequest,
    OutboundResponse,
    attempt_timeout,
    send_request,
)
from runlane.integrations.transports.masking import find_sensitive_parts
from runlane.integrations.transports.transport import Endpoint, EndpointGone, OutboundMessage, SendResult

MAX_HEADER: Final = 150
MAX_FIELD: Final = 2_000
MAX_TEXT: Final = 3_000
"""Characters, escapes included, of a header, a field of a section, and any other text."""

_ESCAPES: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;"}
_GONE: Final = ("channel_is_archived", "no_service", "no_team", "invalid_token", "team_disabled")


class SlackConfig(TransportConfig):
    """Nothing: the address says the channel."""


class SlackSecrets(TransportConfig):
    """The address of the incoming webhook is the credential."""

    url: EndpointUrl


class SlackTransport:
    """Transport of kind `slack`."""

    def __init__(self, reach: EgressPolicy) -> None:
        self._reach = reach

    def validate(self, config: Mapping[str, object], secrets: Mapping[str, str] | None) -> None:
        """As `Transport.validate`."""
        check(self._reach, (SlackConfig, config), (SlackSecrets, secrets))

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """As `Transport.send`. Slack knows no repetition: if an answer is lost, two messages are seen."""
        url = parse_stored(SlackSecrets, endpoint.secrets, self._reach).url
        async with attempt_timeout():
            answer = await send_request(
                client,
                OutboundRequest(
                    method="POST",
                    url=url,
                    headers={"Content-Type": "application/json"},
                    body=orjson.dumps(render(format_message(message))),
                    sensitive=(url, *find_sensitive_parts(url)),
                ),
            )
        return _judged(answer, at)


def render(content: MessageText) -> dict[str, object]:
    """The body of a message: blocks, and a text for where blocks are not shown."""
    fields = [_text(f"{name}\n{value}", MAX_FIELD) for name, value in content.facts]
    return {
        "text": escape(content.title, MAX_TEXT),
        "mrkdwn": False,
        # what a hostile host wrote must not be fetched for a preview
        "unfurl_links": False,
        "unfurl_media": False,
        "blocks": [
            {"type": "header", "text": _text(content.title, MAX_HEADER)},
            {"type": "section", "fields": fields},
            {"type": "context", "elements": [_text(content.footer, MAX_TEXT)]},
        ],
    }


def escape(text: str, limit: int) -> str:
    """The text without Slack's control characters, cut to `limit`, never inside an escape."""
    escaped = [_ESCAPES.get(character, character) for character in text]
    if sum(map(len, escaped)) <= limit:
        return "".join(escaped)
    kept, remaining = [], limit - 1
    for piece in escaped:
        remaining -= len(piece)
        if remaining < 0:
            break
        kept.append(piece)
    return "".join(kept) + "…"


def _text(text: str, limit: int) -> dict[str, object]:
    return {"type": "plain_text", "text": escape(text, limit), "emoji": False}


def _judged(answer: OutboundResponse, at: datetime) -> SendResult:
    told = answer.body[:200].decode("utf-8", errors="replace").strip()
    if told in _GONE:
        raise EndpointGone(f"Slack: {told}")
    return answer.to_result(at)
