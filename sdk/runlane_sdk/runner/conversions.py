"""Chooses the version of each stored value that a step gets, and converts a value that has none to read.

The oldest version that the code can read wins. So a rollback gets the original, and a retry or a compensation
gets the output that an earlier attempt has used.

Source: `docs/guides/workflows/deploy.md`, "Convert stored values".
"""

from collections.abc import Callable, Mapping
from typing import Any

from runlane_sdk._engine.arguments import INPUT, get_input_key
from runlane_sdk._transport.protocol import UNREADABLE
from runlane_sdk._values.conversions import has_same_text
from runlane_sdk._values.untyped import as_plain_json
from runlane_sdk.errors import InvalidInput
from runlane_sdk.steps import Convertible, ValueVersion
from runlane_sdk.workflows import Workflow


def select_version(
    stored: Convertible,
    workflow: Workflow[Any],
    steps: Mapping[str, Mapping[str, Any]],
    restore: Callable[[str, ValueVersion], object],
) -> ValueVersion | None:
    """Return the converted version to use, or None for the original. A new one has no `id`.

    Args:
        steps: The steps of the run's definition.
        restore: Takes a source and a version, and raises `ValueError` or `InvalidInput` if it is unreadable.

    Raises:
        InvalidInput: `work.unreadable`.
    """
    for version in filter(None, (stored.original, *stored.outputs)):
        try:
            restore(stored.source, version)
        except (ValueError, InvalidInput):
            continue
        return version if version.id else None
    if not (converter := workflow.find_converter(stored.source)):
        if stored.original:  # The step finds out whether the part that it takes is readable.
            return None
        detail = f"This version cannot read {describe_source(stored.source)}, nor what was converted from it."
        raise InvalidInput(detail, code=UNREADABLE)
    try:
        value, snapshot = converter.convert(stored.latest, _list_iterated(stored.source, steps))
    except InvalidInput as error:
        detail = f"Cannot convert {describe_source(stored.source)}. {error.detail}"
        raise InvalidInput(detail, code=UNREADABLE) from None
    is_changed = not has_same_text(stored.latest, as_plain_json(value))
    return ValueVersion(value=value, snapshot=snapshot, is_changed=is_changed)


def describe_source(source: str) -> str:
    return "the run's input" if source == INPUT else f"the result of step {source!r}"


def _list_iterated(source: str, steps: Mapping[str, Mapping[str, Any]]) -> set[str | None]:
    lists = {step["for_each"] for step in steps.values() if "for_each" in step and "undoes" not in step}
    if source == INPUT:
        return set(filter(None, map(get_input_key, lists)))
    return {None} if source in lists and "for_each" not in steps[source] else set()
