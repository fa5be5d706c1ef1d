"""Messages for Discord. Source: Discord, "Execute Webhook" and "Embed Limits"."""

from typing import Final

from runlane.alerts.integrations.transports.formatting import LINK_TEXT, defuse, escape
from runlane.alerts.messages.model import Message

MAX_TITLE: Final = 256
GONE_ERRORS: Final = ("Unknown Webhook", "Invalid Webhook Token")

_ESCAPES: Final = {character: f"\\{character}" for character in "\\*_~`|<["}
_COLORS: Final = {"critical": 0x8B1A1A, "high": 0xD9480F, "medium": 0xE0A100}
_DEFAULT_COLOR: Final = 0x6B7280


def render(message: Message) -> dict[str, object]:
    """Build an embed whose values are code. Discord cannot escape a backtick there, so it becomes a quote."""
    fields = [
        {"name": label, "value": "`{}`".format(value.replace("`", "'"))} for label, value in message.facts
    ]
    embed = {
        "title": escape(defuse(message.title), _ESCAPES, MAX_TITLE),
        # Discord would reject the whole message for a `url` whose host has no dot.
        "description": f"[{LINK_TEXT}]({message.url})",
        "color": _COLORS.get(message.severity, _DEFAULT_COLOR),
        "fields": fields,
    }
    return {"embeds": [embed], "allowed_mentions": {"parse": []}}
