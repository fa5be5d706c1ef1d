"""An application's function from the JSON of a stored value to the type that its code has now."""

import json
from collections.abc import Callable, Collection
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from runlane_sdk._values.round_trip import store
from runlane_sdk._values.untyped import as_plain_json
from runlane_sdk._values.values import ValueType
from runlane_sdk.errors import InvalidInput


@dataclass(frozen=True, slots=True)
class Converter:
    """Converts a workflow's input, or the result of one of its steps."""

    function: Callable[[Any], object]
    type: ValueType

    def convert(self, stored: Any, iterated: Collection[str | None] = ()) -> tuple[Any, str | None]:
        """Return the output as `dump_result` does, or raise `InvalidInput` (`step.conversion`).

        `iterated` has the fields that fan-outs go through. None stands for the value itself.
        """
        try:
            value = self.function(deepcopy(stored))
            output, snapshot = self.type.dump_result(value)
            restored = self.type.restore_result(store(output), snapshot)
        except Exception as error:  # The application's code can raise anything.
            problem = error.detail if isinstance(error, InvalidInput) else f"{type(error).__name__}: {error}"
            raise self._build_error(problem) from error
        for key in iterated:
            before, after = (
                each if key is None else each.get(key) for each in (stored, as_plain_json(output))
            )
            # A job finds its element by its position, and a set has no order of its own.
            is_set = isinstance(restored if key is None else getattr(restored, key, None), set | frozenset)
            is_aligned = isinstance(after, list) and len(after) == len(before or ()) and not is_set
            if not (is_aligned or has_same_text(before, after)):
                raise self._build_error(
                    f"A fan-out goes through {key or 'it'}, so return a list with one entry for each element."
                )
        return output, snapshot

    def restore(self, stored: object) -> Any:
        """Return the object that a step would get for this JSON."""
        output, snapshot = self.convert(stored)
        return self.type.restore_result(store(output), snapshot)

    def _build_error(self, problem: str) -> InvalidInput:
        name = getattr(self.function, "__name__", "function")
        return InvalidInput(f"The conversion {name} has failed. {problem:.500}", code="step.conversion")


def has_same_text(first: object, second: object) -> bool:
    return json.dumps(first, sort_keys=True) == json.dumps(second, sort_keys=True)
