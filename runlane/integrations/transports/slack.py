"""Sending of messages to Slack and compatible services.

Values are sent as `plain_text`, so Slack does not interpret them as markup. The characters `&`, `<` and `>`
are escaped as well.

Source: Slack, "Incoming webhooks" and "Block Kit".
"""

from datetime import datetime
from typing import Final

import orjson
from httpx2 import AsyncClient

from runlane.integrations.transports.config import BaseTransport, EndpointUrl, TransportConfig
from runlane.integrations.transports.formatting import MessageText, format_message
from runlane.integrations.transports.http_requests import post_json
from runlane.integrations.transports.masking import find_sensitive_parts
from runlane.integrations.transports.transport import Endpoint, EndpointGone, OutboundMessage, SendResult

MAX_HEADER: Final = 150
MAX_FIELD: Final = 2_000
MAX_TEXT: Final = 3_000
"""Slack's length limits in characters, including escapes."""

_ESCAPES: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;"}
_GONE: Final = ("channel_is_archived", "no_service", "no_team", "invalid_token", "team_disabled")


class SlackConfig(TransportConfig):
    """The settings of a Slack integration, which are empty because the webhook URL determines the channel."""


class SlackSecrets(TransportConfig):
    """The incoming webhook's URL, which is itself the credential."""

    url: EndpointUrl


class SlackTransport(BaseTransport[SlackConfig, SlackSecrets]):
    config_model = SlackConfig
    secrets_model = SlackSecrets

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """Post a message. Slack does not deduplicate, so a retry after a lost response posts it twice."""
        _, secrets = self.parse_settings(endpoint)
        body = orjson.dumps(render(format_message(message)))
        response = await post_json(
            client, secrets.url, body, (secrets.url, *find_sensitive_parts(secrets.url))
        )
        error_code = response.body[:200].decode("utf-8", errors="replace").strip()
        if error_code in _GONE:
            raise EndpointGone(
                f"Slack responded with '{error_code}', so this webhook can no longer be used. "
                "Give the integration a new webhook URL."
            )
        return response.to_result(at)


def render(content: MessageText) -> dict[str, object]:
    """Build the JSON body of a Slack message: Block Kit blocks, plus plain text for clients without them."""
    fields = [_text(f"{name}\n{value}", MAX_FIELD) for name, value in content.facts]
    return {
        "text": escape(content.title, MAX_TEXT),
        "mrkdwn": False,
        # Links may come from a hostile scan target, so Slack must not fetch previews.
        "unfurl_links": False,
        "unfurl_media": False,
        "blocks": [
            {"type": "header", "text": _text(content.title, MAX_HEADER)},
            {"type": "section", "fields": fields},
            {"type": "context", "elements": [_text(content.footer, MAX_TEXT)]},
        ],
    }


def escape(text: str, limit: int) -> str:
    """Escape `&`, `<` and `>` for Slack, and truncate the result to `limit` characters.

    The text is never cut in the middle of an escape sequence such as `&amp;`.
    """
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
