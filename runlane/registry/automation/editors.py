"""The editors whose choices stand in a schedule. They count as suppliers of its runs' input."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

_WHOLE_PARTS: Final = ("definition", "scope", "exclude", "exact")
"""The fields of a run template that decide what runs, apart from `input` and `config`."""

_REMOVED: Final = "removed"
"""The part for all removed values. Removing a value chooses its default."""


def record_edit(
    editors: Mapping[str, Sequence[str]], before: Mapping[str, Any], after: Mapping[str, Any], name: str
) -> dict[str, list[str]]:
    """Return the editors of each part, such as `input.amount`, once `name` has edited a run template.

    Replacing a number or a text takes it over. A list or an object keeps its earlier editors as well,
    because some of their choices may remain in it.
    """
    old = _split(before)
    new = _split(after)
    result = {part: list(names) for part, names in editors.items() if part in new or part == _REMOVED}
    for part, value in new.items():
        if part not in old or old[part] != value:
            earlier = result.get(part, []) if isinstance(value, list | dict) else []
            result[part] = sorted({*earlier, name})
    if old.keys() - new.keys():
        result[_REMOVED] = sorted({*result.get(_REMOVED, ()), name})
    return result


def _split(template: Mapping[str, Any]) -> dict[str, object]:
    parts: dict[str, object] = {name: template.get(name) or None for name in _WHOLE_PARTS}
    parts |= {f"input.{name}": value for name, value in template.get("input", {}).items()}
    for step_id, options in template.get("config", {}).items():
        parts |= {f"config.{step_id}.{name}": value for name, value in options.items()}
    return parts
