"""Secret references in tool options: `{secret_ref: name}` in place of a value.

References are resolved only on the host that runs the job.
"""

from collections.abc import Mapping
from typing import Final

REFERENCE: Final = "secret_ref"
MAX_SECRET_NAME: Final = 100


def is_reference(value: object) -> bool:
    """Return whether the value is a secret reference with no other keys."""
    if not isinstance(value, Mapping) or value.keys() != {REFERENCE}:
        return False
    name = value[REFERENCE]
    return isinstance(name, str) and 1 <= len(name) <= MAX_SECRET_NAME


def names_in(value: object) -> frozenset[str]:
    """Return the names of all secrets referenced at any depth."""
    found: set[str] = set()
    left = [value]
    while left:
        each = left.pop()
        if isinstance(each, Mapping):
            if is_reference(each):
                found.add(str(each[REFERENCE]))
            else:
                left += each.values()
        elif isinstance(each, list):
            left += each
    return frozenset(found)


def resolved(value: object, secrets: Mapping[str, str]) -> object:
    """Return a copy with each reference replaced by its secret. Unknown references are left in place.

    The recursion is bounded because options come from parsed JSON.
    """
    if isinstance(value, Mapping):
        if is_reference(value):
            return secrets.get(str(value[REFERENCE]), value)
        return {key: resolved(each, secrets) for key, each in value.items()}
    if isinstance(value, list):
        return [resolved(each, secrets) for each in value]
    return value
