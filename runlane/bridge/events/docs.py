"""The generator of `docs/generated/events.md`."""

import inspect
from collections.abc import Mapping
from typing import Final

from pydantic import JsonValue

from runlane.bridge.events.catalog import LEAVES
from runlane.bridge.events.leaf import Leaf
from runlane.bridge.events.payloads.base import EVENT_SCHEMA_VERSION, Payload
from runlane.bridge.events.policy import Lane, Severity, is_deliverable, is_subscribed
from runlane.core.errors import Defect

_HEAD: Final = """# Events

Generated from `runlane/bridge/events/catalog.py` by `runlane admin docs`. Do not edit.

Every event is a CloudEvents 1.0 entry of the stream `oasm:events`, with source `oasm://core-api` and schema
version {version}. Events call a host an *asset*, and a finding a *vulnerability*. The
[glossary](../concepts/glossary.md) defines Runlane's other terms.

The table has these columns:

- **persist** says whether the event is stored in the audit log.
- **severity** is the severity of the event's notifications. An event with severity `none` never creates a
  notification.
- **outbound** says whether Runlane sends the event to *integrations*, which are external destinations such as
  webhooks and chats. With "yes", an integration receives the event by default. With "on request", an
  integration receives the event only if the integration's [event filter](../guides/events/filters.md) asks
  for that event type. With "no", the event is never sent to an integration.
- **lanes** lists the consumers inside Runlane that handle the event. For example, the lane `audit` writes the
  audit log, and the lane `projection` updates the statistics.
- **payload** names the structure of the event's data, which is described under [Payloads](#payloads).
- **producer** is the Python module that publishes the event.
"""


def render_events() -> str:
    """Render a table of all event types, followed by the fields of each payload."""
    lines = [
        _HEAD.format(version=EVENT_SCHEMA_VERSION),
        "| event | persist | severity | outbound | lanes | payload | producer |",
        "|-|-|-|-|-|-|-|",
        *(_render_row(leaf) for leaf in LEAVES.values()),
        "",
        "## Payloads",
    ]
    for payload in dict.fromkeys(leaf.payload for leaf in LEAVES.values()):
        lines += ["", *_render_payload(payload)]
    return "\n".join(lines) + "\n"


def _render_row(leaf: Leaf[Payload]) -> str:
    lanes = ", ".join(lane for lane in Lane if is_subscribed(lane, leaf.name) and _sink_accepts(lane, leaf))
    persist = "yes" if leaf.policy.persist else "no"
    outbound = "yes" if leaf.is_outbound else "on request" if is_deliverable(leaf.name) else "no"
    return (
        f"| {leaf.name} | {persist} | {leaf.policy.severity} | {outbound} "
        f"| {lanes or '-'} | {leaf.payload.__name__} | `{leaf.producer}` |"
    )


def _sink_accepts(lane: Lane, leaf: Leaf[Payload]) -> bool:
    """Return whether a lane acts on an event type that it receives.

    For example, the audit lane ignores event types that are not stored in the audit log.
    """
    if lane is Lane.AUDIT:
        return leaf.policy.persist
    if lane is Lane.NOTIFICATIONS:
        return leaf.policy.severity is not Severity.NONE
    return is_deliverable(leaf.name) or lane is not Lane.INTEGRATIONS


def _render_payload(payload: type[Payload]) -> list[str]:
    schema = payload.model_json_schema(mode="serialization")
    fields = [f"- `{name}`: {_describe_type(field)}" for name, field in schema["properties"].items()]
    return [f"### {payload.__name__}", "", inspect.cleandoc(payload.__doc__ or ""), "", *fields]


def _describe_type(schema: Mapping[str, JsonValue]) -> str:
    match schema:
        case {"anyOf": [*options]}:
            return " or ".join(_describe_type(option) for option in options if isinstance(option, dict))
        case {"enum": [*values]}:
            return " \\| ".join(str(value) for value in values)
        case {"items": dict(items)}:
            return f"array of {_describe_type(items)}"
        case {"type": kind, "format": form}:
            return f"{kind} ({form})"
        case {"type": kind}:
            return str(kind)
        case _:
            raise Defect(
                f"Cannot generate documentation for the JSON schema {schema}. "
                "Add a case for it to `_describe_type`."
            )
