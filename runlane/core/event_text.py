"""An event's name and one-line summary, for lists in the console and the CLI."""

import json
from collections.abc import Mapping
from typing import Final

_EMITTED: Final = "application.emitted"

_SUMMARIZED: Final = (
    "name",
    "step_id",
    "check_id",
    "host",
    "value",
    "url",
    "port",
    "severity",
    "lane",
    "cause",
    "question",
    "reason",
    "error",
    "description",
)
"""The payload fields that mean something to a reader, in the order in which they are shown."""


def name_event(event_type: str, data: Mapping[str, object]) -> str:
    """Return `emitted:NAME` for an application's event, the action of an audited one, or else the type."""
    if event_type == _EMITTED:
        return f"emitted:{data.get('name')}"
    return str(data.get("action") or event_type)


def summarize_event(event_type: str, data: Mapping[str, object]) -> str:
    """Return an application's own data as JSON, or the main values of any other event."""
    if event_type == _EMITTED:
        return json.dumps(data.get("data"), ensure_ascii=False)
    fields = ("kind", *_SUMMARIZED) if event_type.startswith("work_item.") else _SUMMARIZED
    return ", ".join(str(data[name]) for name in fields if data.get(name))
