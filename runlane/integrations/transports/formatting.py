"""Formatting of events as plain text for chat messages and tickets."""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from runlane.integrations.transports.transport import OutboundMessage

MAX_TITLE: Final = 150
MAX_NAME: Final = 60
MAX_VALUE: Final = 300
MAX_FACTS: Final = 10

_MAX_LISTED: Final = 5
_WORD_BOUNDARY: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|[._-]+")
_INVISIBLE: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff\ud800-\udfff]+"
)
"""Control, bidirectional and zero-width characters, which could disguise a value."""


@dataclass(frozen=True, slots=True)
class MessageText:
    """The content of a chat message or ticket: a title, `(label, value)` pairs and a footer.

    Each string is a single line of plain text with a limited length.
    """

    title: str
    facts: tuple[tuple[str, str], ...]
    footer: str


def format_message(message: OutboundMessage) -> MessageText:
    body = message.body
    count = "" if message.digest_count == 1 else f"{message.digest_count} × "
    failed = " (failure)" if body.get("outcome") == "failure" else ""
    return MessageText(
        title=sanitize_text(f"{count}{_humanize(message.type)}{failed}", MAX_TITLE),
        facts=tuple(_facts(body)),
        footer=sanitize_text(f"{message.type} · {body.get('occurredAt')} · {message.event_id}", MAX_VALUE),
    )


def sanitize_text(value: object, limit: int) -> str:
    """Convert a value to one line of at most `limit` characters, without invisible characters."""
    # Slice first, so that a huge value is not scanned in full.
    text = " ".join(_INVISIBLE.sub(" ", str(value)[: 4 * limit]).split())
    return text if len(text) <= limit else text[: limit - 1] + "…"


def _facts(body: Mapping[str, object]) -> Iterable[tuple[str, str]]:
    payload = body.get("payload")
    fields = payload if isinstance(payload, Mapping) else {}
    facts = [
        (sanitize_text(_humanize(str(name)), MAX_NAME), _format_value(value))
        for name, value in _flatten(fields)
    ]
    resource = sanitize_text(f"{body.get('resourceType')} {body.get('resourceId') or ''}", MAX_VALUE)
    return [*facts[: MAX_FACTS - 1], ("Resource", resource)]


def _flatten(fields: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    """Yield `(label, value)` for each non-empty field of an event, to show in a message.

    A nested field such as `{"job": {"id": 1}}` becomes `("job id", 1)`.
    """
    for name, value in fields.items():
        if isinstance(value, Mapping):
            yield from ((f"{name} {inner}", item) for inner, item in value.items() if item not in (None, ""))
        elif value not in (None, "", [], ()):
            yield name, value


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | tuple):
        listed = ", ".join(sanitize_text(item, MAX_VALUE) for item in value[:_MAX_LISTED])
        more = len(value) - _MAX_LISTED
        return sanitize_text(f"{listed} and {more} more" if more > 0 else listed, MAX_VALUE)
    return sanitize_text(value, MAX_VALUE)


def _humanize(name: str) -> str:
    words = _WORD_BOUNDARY.sub(" ", name).strip().lower()
    return words[:1].upper() + words[1:]
