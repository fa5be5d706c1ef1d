"""Messages for Microsoft Teams. Source: Teams, "Create an Incoming Webhook"; Adaptive Cards 1.2."""

from runlane.alerts.integrations.transports.formatting import LINK_TEXT
from runlane.alerts.messages.model import Message


def render(message: Message) -> dict[str, object]:
    """Build a card of text runs, which unlike text blocks and fact sets do not interpret Markdown."""
    lines = [
        [_run(message.title, weight="Bolder", size="Medium")],
        *([_run(f"{label}: ", weight="Bolder"), _run(value)] for label, value in message.facts),
    ]
    card = {
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [{"type": "RichTextBlock", "inlines": runs} for runs in lines],
        "actions": [{"type": "Action.OpenUrl", "title": LINK_TEXT, "url": message.url}],
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
    return {"type": "message", "attachments": [attachment]}


def _run(text: str, **style: str) -> dict[str, str]:
    return {"type": "TextRun", "text": text, **style}
