"""Comparison of what two runs recorded about an asset, service or finding.

A service's attributes are stored per tool, as `{"webprobe": {"title": ...}}`, because tools see different
things. A tool is compared with its own earlier result. Two different tools show a change only where they
contradict each other, so neither one's silence nor its additions count.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from runlane.scanning.catalog import PROBE_NAMES
from runlane.scanning.tools.products import VAGUE_VERSION, are_different_products

type Attributes = dict[str, Any]
"""The fields of an asset, service or finding that are compared between runs.

The keys are the field names of the entry's row class in `queries`, or tool IDs.
"""

_VERSION_NUMBERS: Final = re.compile(r"\d+(?:[.p]\d+)*")


def flatten(attributes: Attributes) -> Attributes:
    """Combine the tools' attributes into the fields of the entry's row class."""
    fields = _combine(attributes)
    if "technologies" in fields:
        fields["technologies"] = _labels(fields["technologies"])
    return fields


def describe_changes(before: Attributes, after: Attributes) -> str:
    """Describe the differences, such as `version: 9.2 → 9.6`. The result is empty if there are none."""
    old_views, new_views = _split_by_tool(before), _split_by_tool(after)
    changes: dict[str, tuple[object, object]] = {}
    compared: set[str] = set()
    for tool, old in old_views.items():
        new = new_views.get(tool, {})
        for name in old.keys() & new.keys():
            compared.add(name)
            if old[name] != new[name]:
                changes.setdefault(name, (old[name], new[name]))
    for name, values in _find_contradictions(_combine(before), _combine(after)).items():
        if name not in compared:
            changes[name] = values
    return "; ".join(f"{name}: {' → '.join(map(_format, changes[name]))}" for name in sorted(changes))


def _split_by_tool(attributes: Attributes) -> dict[str, Attributes]:
    """Return the attributes by tool, in order of preference. Those that all tools share have an empty key."""
    tools = [name for name, value in attributes.items() if isinstance(value, dict)]
    tools.sort(key=lambda tool: (tool not in PROBE_NAMES, tool))
    shared = {name: value for name, value in attributes.items() if name not in tools}
    return {"": shared, **{tool: attributes[tool] for tool in tools}}


def _combine(attributes: Attributes) -> Attributes:
    fields: Attributes = {}
    for view in _split_by_tool(attributes).values():
        for name, value in view.items():
            if name == "technologies":
                known = fields.get(name, {})
                fields[name] = {each: known.get(each) or value.get(each) for each in known | value}
            elif fields.get(name) is None and (
                name != "version" or fields.get("product") in (None, view.get("product"))
            ):
                fields[name] = value
    return fields


def _find_contradictions(old: Attributes, new: Attributes) -> dict[str, tuple[object, object]]:
    known = {name for name in old.keys() & new.keys() if old[name] and new[name]}
    names = [
        name
        for name in known & {"status", "server", "title"}
        if str(old[name]).split() != str(new[name]).split()
    ]
    if "product" in known and are_different_products(old["product"], new["product"]):
        names.append("product")
    elif (
        "version" in known and old["product"] == new["product"] and _conflict(old["version"], new["version"])
    ):
        names.append("version")
    found: dict[str, tuple[object, object]] = {name: (old[name], new[name]) for name in names}
    was, now = old.get("technologies", {}), new.get("technologies", {})
    if updated := [name for name in was if _conflict(was[name], now.get(name))]:
        found["technologies"] = ({name: was[name] for name in updated}, {name: now[name] for name in updated})
    return found


def _conflict(*versions: str | None) -> bool:
    """Return whether two versions differ in more than precision or a distribution's suffix."""
    matches = [
        _VERSION_NUMBERS.match(text) for text in versions if text and not re.search(VAGUE_VERSION, text)
    ]
    numbers = [re.split("[.p]", match[0]) for match in matches if match]
    return any(len(set(parts)) > 1 for parts in zip(*numbers, strict=False))


def _labels(technologies: Mapping[str, str | None]) -> list[str]:
    return sorted(f"{name} {version or ''}".strip() for name, version in technologies.items())


def _format(value: object) -> str:
    value = _labels(value) if isinstance(value, dict) else value
    return ", ".join(value) if value and isinstance(value, list) else str(value or "none")
