"""The check of what a user has written in JSON or YAML. It follows parsing, because escapes hide bad text."""

import json
from collections.abc import Callable
from typing import Any, Final

from runlane.core.errors import Invalid

MAX_NESTING: Final = 100
"""Far more than any document needs, and little enough for every recursive function that reads one."""
TOO_DEEP: Final = f"Lists and objects are nested more than {MAX_NESTING} levels deep. Flatten them."


def parse_json(text: str, parse_constant: Callable[[str], object] | None = None) -> Any:
    """Like `json.loads`, followed by `check_parsed`.

    Raises:
        ValueError: The text is not JSON.
        Invalid: It is JSON, but not acceptable.
    """
    try:
        value = json.loads(text, parse_constant=parse_constant)
    except RecursionError:
        raise Invalid(TOO_DEEP) from None
    check_parsed(value)
    return value


def check_parsed(document: object, *, allows_nul: bool = False) -> None:
    """Raise `Invalid` if a document is nested too deeply, or has a text that PostgreSQL cannot store."""
    from runlane_sdk._values.json_limits import is_unstorable  # Importing pydantic is slow.

    def check(value: object, path: tuple[object, ...]) -> None:
        if isinstance(value, str) and is_unstorable(value.replace("\0", "") if allows_nul else value):
            place = f"The text at {'.'.join(map(str, path))!a:.200}" if path else "The text"
            raise Invalid(f"{place} contains NUL or a lone surrogate, which cannot be stored. Remove it.")
        if isinstance(value, dict | list):
            if len(path) >= MAX_NESTING:
                raise Invalid(TOO_DEEP)
            for key, element in value.items() if isinstance(value, dict) else enumerate(value):
                check(key, (*path, key))
                check(element, (*path, key))

    check(document, ())
