"""Messages for Slack and compatible services. Source: Slack, "Incoming webhooks" and "Block Kit"."""

from typing import Final

from runlane.alerts.integrations.transports.formatting import LINK_TEXT, defuse, escape
from runlane.alerts.messages.model import Message

MAX_HEADER: Final = 150
MAX_TEXT: Final = 3_000
"""Slack's length limits in characters, including escapes."""

ESCAPES: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;"}
GONE_ERRORS: Final = ("channel_is_archived", "no_service", "no_team", "invalid_token", "team_disabled")


def render(message: Message) -> dict[str, object]:
    """Build blocks in which only the console link is markup, and a text for clients without blocks."""
    texts = [_plain(f"{label}: {value}", MAX_TEXT) for label, value in message.facts]
    texts.append({"type": "mrkdwn", "text": f"<{message.url}|{LINK_TEXT}>"})
    return {
        "text": escape(f"{defuse(message.title)}\n{message.url}", ESCAPES, MAX_TEXT),
        "mrkdwn": False,
        # Links may come from a hostile scan target, so Slack must not fetch previews.
        "unfurl_links": False,
        "unfurl_media": False,
        "blocks": [
            {"type": "header", "text": _plain(message.title, MAX_HEADER)},
            *({"type": "section", "text": text} for text in texts),
        ],
    }


def _plain(text: str, limit: int) -> dict[str, object]:
    return {"type": "plain_text", "text": escape(text, ESCAPES, limit), "emoji": False}
