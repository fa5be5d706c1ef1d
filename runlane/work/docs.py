"""Generator of the reference page for the built-in work kinds, and of the SDK's event classes."""

import inspect
from typing import Any, cast

from runlane.bridge.events.catalog import LEAVES
from runlane.bridge.events.policy import starts_tasks
from runlane.core.durations import describe_duration
from runlane.work.kinds import BUILT_IN_KINDS, AttemptLimits
from runlane_sdk.kinds import Payload, WorkKind


def render_kinds() -> str:
    """Render the priority, limits and payload fields of each kind of work item as Markdown."""
    defaults = AttemptLimits()
    parts = [
        "<!-- Generated from runlane/work/kinds.py and payloads.py by `runlane admin docs`. Do not edit. -->",
        "# Work kinds",
        "A *work item* is one piece of background work in Runlane's queue. The item's *kind* decides "
        "which function, called the *handler*, runs the item, and the item's *payload* holds the "
        "arguments. This page lists the built-in kinds. An application can add kinds of its own or "
        "replace the handler of a built-in kind, as [Write a task](../guides/tasks.md) describes.",
        "Most built-in kinds maintain the *advisory store*, which holds documents about known "
        "vulnerabilities and the facts that Runlane extracts from those documents.",
        "Within a queue, items with a higher priority number run first. The *lease* is how long a worker "
        "owns an item unless the worker renews the lease. A value marked *by default* comes from the "
        "[settings](settings.md), where you can change it.",
        "\n".join(["| kind | queue | priority | lease | attempt timeout | attempts |", "|-|-|-|-|-|-|"])
        + "".join(f"\n{_render_row(kind, defaults)}" for kind in BUILT_IN_KINDS),
        "## Payloads",
        *(_render_payload(kind) for kind in BUILT_IN_KINDS),
    ]
    return "\n\n".join(parts) + "\n"


def _render_row(kind: WorkKind[Payload], defaults: AttemptLimits) -> str:
    limits = defaults.for_kind(kind)
    suffix = " by default" if kind.timeout is None else ""
    attempts = limits.max_attempts if kind.max_attempts else f"{limits.max_attempts} by default"
    return (
        f"| `{kind.name}` | {kind.queue} | {kind.priority} | {describe_duration(kind.lease.total_seconds())} "
        f"| {describe_duration(limits.timeout.total_seconds())}{suffix} | {attempts} |"
    )


def _render_payload(kind: WorkKind[Payload]) -> str:
    properties = cast("dict[str, dict[str, object]]", kind.payload.model_json_schema()["properties"])
    fields = [f"- `{name}`: {_describe_type(schema)}" for name, schema in properties.items()]
    return f"`{kind.name}`. {inspect.getdoc(kind.payload)}\n\n" + ("\n".join(fields) or "No fields.")


def _describe_type(schema: dict[str, object]) -> str:
    if choices := schema.get("enum"):
        return " or ".join(f"`{choice}`" for choice in cast("list[str]", choices))
    if isinstance(options := schema.get("anyOf"), list):
        return f"{_describe_type(options[0])} (optional)"
    if schema["type"] == "array":
        return f"{schema['minItems']} to {schema['maxItems']} ids"
    return f"text of at most {schema['maxLength']} characters" if "maxLength" in schema else "an id"


def render_event_classes() -> str:
    """Render `runlane_sdk.events`, which has a class for each event type that tasks can subscribe to."""
    parts = [
        "# Generated from the event catalog by `runlane admin docs`. Do not edit.\n"
        '"""The payloads that `on=` passes. docs/generated/events.md describes the fields."""\n\n'
        "from typing import Any\nfrom uuid import UUID\n\nfrom runlane_sdk.models import EventPayload"
    ]
    names = sorted(filter(starts_tasks, LEAVES))
    classes = {name: name.title().replace(".", "").replace("_", "") for name in names}
    for name in names:
        lines = [f"class {classes[name]}(EventPayload):"]
        for field, schema in LEAVES[name].payload.model_json_schema()["properties"].items():
            hint = _python_type(schema)
            lines.append(f"    {field}: {hint}{' = None' if hint.endswith('None') else ''}")
        parts.append("\n".join(lines))
    entries = "".join(f'    "{name}": {classes[name]},\n' for name in names)
    parts.append(f"EVENT_CLASSES: dict[str, type[EventPayload]] = {{\n{entries}}}")
    return "\n\n\n".join(parts) + "\n"


def _python_type(schema: dict[str, Any]) -> str:
    if "anyOf" in schema:
        return " | ".join(dict.fromkeys(map(_python_type, schema["anyOf"])))
    if "items" in schema:
        return f"list[{_python_type(schema['items'])}]"
    names = {"string": "str", "integer": "int", "number": "float", "boolean": "bool", "null": "None"}
    return "UUID" if schema.get("format") == "uuid" else names.get(schema.get("type", ""), "Any")
